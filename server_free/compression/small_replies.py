"""Recognizes replies that are changes or gradients instead of weights.

Update codecs and secure sums round h - z, the reply minus the model that the client got. If the
reply is itself a change or a gradient, that difference is as large as the weights, and its rounding
error can exceed the reply. Such a reply is rounded directly. Both ways are unbiased, so the choice
affects only the size of the error.

Always rounding the smaller of the two would change the bits of most ordinary runs, in which a bias
now and then passes zero. So the message as a whole must first show that it is no model.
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
"""A reply is hardly a model if it is this many times smaller than its difference to the base."""

_SAMPLE = 16 * BLOCK


class Magnitudes(NamedTuple):
    """The largest numbers of one array in a reply, and in its difference to the base."""

    is_telling: bool
    """See :func:`is_telling`."""
    reply: float
    difference: float


def is_telling(base: Array) -> bool:
    """Return whether a far smaller reply than this array shows by itself that it is no model.

    A short array may be near zero by chance, and a variance often shrinks in its first round.
    """
    return base.size >= BLOCK and bool(base.min() < 0)


def is_no_model(arrays: Collection[Magnitudes]) -> bool:
    """Return whether a telling array, or all together, are far smaller than their differences."""
    if any(tells and _MARGIN * reply < difference for tells, reply, difference in arrays):
        return True
    return _MARGIN * fsum(array.reply for array in arrays) < fsum(a.difference for a in arrays)


def rounded_directly(reply: Model, base: Model) -> set[str]:
    """Return the arrays of a reply that an update codec rounds without subtracting the base."""
    pairs = {
        name: (array.reshape(-1), base[name].reshape(-1))
        for name, array in reply.items()
        if array.dtype.kind == "f" and array.size and array.shape == base[name].shape
    }
    # Every ordinary message passes this test too, so it looks only at a sample of each array.
    if not is_no_model(
        [_magnitudes(*pair, pair[0].size // _SAMPLE | 1) for pair in pairs.values()]
    ):
        return set()
    measured = {name: _magnitudes(*pair) for name, pair in pairs.items()}
    return {name for name, array in measured.items() if array.reply < array.difference}


def _magnitudes(reply: Array, base: Array, stride: int = 1) -> Magnitudes:
    """Return the mean peaks of the blocks, which the rounding errors follow."""
    if reply[::stride].any():  # else the sample has missed all numbers of a sparse reply
        reply, base = reply[::stride], base[::stride]
    with np.errstate(all="ignore"):
        # Zeros travel exactly, as a mask.
        difference = np.subtract(reply, base, dtype=np.float32) * (reply != 0)
    peaks = (peaks_of(in_blocks(values)).tolist() for values in (reply, difference))
    # Unlike numpy's sum, fsum gives the same bits on every processor.
    return Magnitudes(is_telling(base), *(fsum(blocks) / len(blocks) for blocks in peaks))
