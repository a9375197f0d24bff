"""Keeps the bits of arrays that were trained earlier in a run, and are frozen now.

A node whose training has left an array as it was sends it without momentum, and compressed only if
that is exact. If all nodes freeze a layer and average exactly, as on ``"complete"``, each keeps its
bits from then on. The nodes' copies may differ in the last bits, and the final model has one of
them. The limits:

- On other graphs, and with ``choco``, the copies differ when they are frozen. They are averaged
  until they agree.
- Exact diffusion and gradient tracking go on adding their corrections, which sum to zero over the
  nodes. Your own algorithm is applied as before.
- A training that changes no array at all freezes nothing: the node passes the model on, with its
  momentum.
- With ``robust``, the final model is a median, which may differ in the last bits.
"""

from __future__ import annotations

import numpy as np

from flwr_gossip.server_free.arrays.models import Model, same_bits
from flwr_gossip.server_free.arrays.roles import Roles

from .validator import ValidModel

_LAST_BITS = 8
"""Averages that were added in different orders differ by up to this many times the precision."""


def frozen_arrays(trained: Model, given: Model, roles: Roles) -> Model:
    """Return the arrays that a training has left as they were, although an earlier one has not.

    There are none if it has changed nothing at all: then the node only passes the model on.
    """
    same = {n: a for n, a in trained.items() if n in given and same_bits(a, given[n])}
    if len(same) == len(trained):
        return {}
    floats = {name: one for name, one in same.items() if one.dtype.kind in "fc" and one.size}
    return {name: one for name, one in floats.items() if not roles.is_unchanged(name, one)}


def frozen_in(received: ValidModel) -> Model:
    """Return the arrays that the holder of a model has noted as frozen."""
    return {name: received.model[name] for name in received.metadata.frozen}


def only_rounded(frozen: Model, mean: Model) -> dict[str, np.ndarray]:
    """Return those of the ``frozen`` arrays from which ``mean`` differs only by rounding."""
    return {name: one.copy() for name, one in frozen.items() if _is_rounded(one, mean[name])}


def _is_rounded(own: np.ndarray, mean: np.ndarray) -> bool:
    if own.dtype.kind not in "fc" or own.shape != mean.shape:
        return False
    # Of the largest number, since small ones may be the sums of large terms.
    largest = np.abs(own[np.isfinite(own)]).max(initial=0)
    precision = np.finfo(np.result_type(own, np.float32)).eps
    return np.allclose(mean, own, rtol=0, atol=_LAST_BITS * precision * largest)
