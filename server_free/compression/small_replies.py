"""Detects whether the user's train function returns deltas or gradients instead of weights.

Update codecs and secure sums quantize h - z: the function's *reply* minus the *base*, the model
that it got. If the reply is itself a delta or a gradient, that difference is as large as the
weights, and its rounding error can exceed the reply. Such a reply is quantized directly. Both ways
are unbiased, so the choice affects only the size of the error.

Always quantizing the smaller of the two would change the bits of most ordinary runs, in which a
layer's bias now and then passes zero. So the message as a whole must first show that it is not a
model.
"""

from __future__ import annotations

from collections.abc import Collection
from math import fsum
from typing import NamedTuple

import numpy as np

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Array

from .block_int8 import BLOCK, in_blocks, peaks_of

_MARGIN = 4
"""A reply is unlikely to be a model if its difference to the base is this many times larger."""

_SAMPLE_SIZE = 16 * BLOCK


class Magnitudes(NamedTuple):
    """The size of one array's largest numbers in a reply, and in its difference to the base."""

    is_telling: bool
    """See :func:`is_telling`."""
    reply: float
    difference: float


def is_telling(base: Array) -> bool:
    """Return whether a reply far smaller than ``base`` shows by itself that it is no model.

    A short array may be near zero by chance, and a variance often shrinks in its first round.
    """
    return base.size >= BLOCK and bool(base.min() < 0)


def is_no_model(arrays: Collection[Magnitudes]) -> bool:
    """Return whether a reply looks like a delta: far smaller than its difference to the base.

    That must hold for one array that :func:`is_telling`, or for the sum over all arrays.
    """
    if any(telling and _MARGIN * reply < difference for telling, reply, difference in arrays):
        return True
    return _MARGIN * fsum(array.reply for array in arrays) < fsum(a.difference for a in arrays)


def rounded_directly(reply: Model, base: Model) -> set[str]:
    """Return the arrays of a reply that an update codec rounds without subtracting the base."""
    pairs = {
        name: (array.reshape(-1), base[name].reshape(-1))
        for name, array in reply.items()
        if array.dtype.kind == "f" and array.size and array.shape == base[name].shape
    }
    # This test also runs on every ordinary message, so it looks only at a sample of each array.
    if not is_no_model(
        [_magnitudes(*pair, pair[0].size // _SAMPLE_SIZE | 1) for pair in pairs.values()]
    ):
        return set()
    measured = {name: _magnitudes(*pair) for name, pair in pairs.items()}
    return {name for name, array in measured.items() if array.reply < array.difference}


def _magnitudes(reply: Array, base: Array, stride: int = 1) -> Magnitudes:
    """Return the mean of the blocks' largest magnitudes, which determine the rounding errors."""
    if reply[::stride].any():  # else the sample has missed all numbers of a sparse reply
        reply, base = reply[::stride], base[::stride]
    with np.errstate(all="ignore"):
        # Zeros travel exactly, as a mask.
        difference = np.subtract(reply, base, dtype=np.float32) * (reply != 0)
    peaks = (peaks_of(in_blocks(values)).tolist() for values in (reply, difference))
    # Unlike numpy's sum, fsum gives the same bits on every processor.
    return Magnitudes(is_telling(base), *(fsum(blocks) / len(blocks) for blocks in peaks))
