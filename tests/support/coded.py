"""The dense reference with the codec of a strategy."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import numpy as np
from numpy.typing import ArrayLike

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Handling
from flwr_gossip.server_free.compression import Codec, compress, decompress
from flwr_gossip.server_free.compression.small_replies import hides_update
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.support.rng import random_words
from support.reference import Code, Train, Vector, choco, dense, with_algorithm

__all__ = ["reference"]


def reference(
    plan: Plan,
    x0: ArrayLike,
    train: Train,
    num_rounds: int,
    missing: Collection[tuple[int, int, int]],
    *,
    codec: str,
    seed: int,
    tensors: Callable[[Vector], Model],
    changes: Mapping[int, str] | None = None,
) -> Vector:
    """Return Z of the dense reference; ``tensors`` converts a vector into a model.

    ``changes`` has other codecs by the first round in which they are used.
    """
    if codec == "none" and not changes:
        return with_algorithm(plan, x0, train, num_rounds, missing)
    code = _code({0: codec, **(changes or {})}, seed, tensors, np.asarray(x0), plan.num_rounds)
    if Codec(codec).feeds_back:
        return choco(plan, x0, train, num_rounds, code, missing)
    return dense(plan, x0, train, num_rounds, missing, code)


def _code(
    codecs: Mapping[int, str], seed: int, tensors: Callable[[Vector], Model], x0: Vector, last: int
) -> Code:
    def code(vector: Vector, slot: int, round: int) -> Vector:
        codec = Codec(codecs[max(first for first in codecs if first <= round)])
        if codec.quantizer is None or (round == last and not codec.feeds_back):
            return vector
        model, bits, base = tensors(vector), None, None
        handling = Handling()
        if not codec.feeds_back:  # the difference from x0 is rounded, if it is the smaller one
            bits = random_words(seed, round, f"coding {slot}")
            scaled = (n for n, start in tensors(x0).items() if hides_update(model[n], start, False))
            handling = Handling(frozenset(scaled))
            base = {
                name: start
                for name, start in tensors(x0).items()
                if np.abs(model[name] - start).sum() < np.abs(model[name]).sum()
            }
        seen = decompress(compress(model, codec.quantizer, bits, base, handling), base)
        return np.concatenate([array.astype(np.float64).ravel() for array in seen.values()])

    return code
