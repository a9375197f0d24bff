"""The part of a survey that gives each block of an array a scale of its own, for "update:int4".

In a real network, the largest change of a layer is often 100 times that of a typical block. With
one scale for the layer, a sum of twelve members then needs 16 bits. With one for each block, eight
are enough.

For each block, a member adds one integer to the survey's body: its largest weighted change, and in
the low bits how many of its numbers have changed. Both are rounded up. Only numbers that have
changed get a rounding error, so the counts let a sparse update take few bits.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from flwr_gossip.server_free.compression.block_int8 import BLOCK

from .codings import Array, Floats, spans

DTYPE = np.dtype("<u8")

_COUNT_BITS = 17
_COUNT_STEP = 8
_MOST_MEMBERS = (1 << _COUNT_BITS) * _COUNT_STEP // BLOCK - 1
_MOST_UNITS = 2.0 ** (64 - _COUNT_BITS - 1)
_UNIT_BITS = 22  # changes count in about two ulps of the array's largest number


class BlockBounds(NamedTuple):
    """For each block, a bound on the sum of the weighted changes, and how many terms are not 0."""

    bounds: Floats
    num_terms: Floats

    @staticmethod
    def of(total: Array, peak: float, bound: float, size: int) -> BlockBounds | None:
        """Read the sum of ``size`` members' integers, unless it may have overflowed.

        ``peak`` is the largest number of the start, and ``bound`` holds for the whole array.
        """
        unit = _unit(peak)
        if not total.size or size > _MOST_MEMBERS or not 0 < bound < unit * _MOST_UNITS:
            return None
        units, counts = np.divmod(total, np.uint64(1 << _COUNT_BITS))
        return BlockBounds(units * unit, counts * float(_COUNT_STEP))

    def error(self, steps: Floats) -> float:
        """Return the norm of the error of rounding at random, with these steps for the blocks."""
        largest = float(steps.max())  # its square may overflow
        variances = np.square(steps / largest) * self.num_terms / 6
        # All members must get the same bits, which numpy's sums do not promise.
        return largest * math.sqrt(math.fsum(variances.tolist()))


def num_blocks(size: int) -> int:
    """Return the length of :func:`integers` for an array of this size."""
    return -(-size // BLOCK)


def integers(new: Array, old: Array, weight: float, peak: float) -> Array:
    """Return a member's input for an array, whose start ``old`` has the largest number ``peak``."""
    largest, counts = [], []
    for span in spans(new.size):
        changes = np.abs(new[span] - old[span])
        if rest := -changes.size % BLOCK:
            changes = np.pad(changes, (0, rest))
        largest.append(changes.reshape(-1, BLOCK).max(axis=1))
        counts.append((changes.reshape(-1, BLOCK) > 0).sum(axis=1, dtype=np.uint16))
    # The factor above 1 covers the rounding of the differences.
    scaled = np.concatenate(largest, dtype=np.float64) * weight * (1 + 2.0**-20) / _unit(peak)
    fraction, exponent = np.frexp(np.fmin(scaled, _MOST_UNITS))
    units = np.ceil(np.ldexp(np.ceil(16 * fraction), exponent - 4)).astype(DTYPE)
    changed = (np.concatenate(counts) + _COUNT_STEP - 1) // _COUNT_STEP
    return np.asarray(units << np.uint64(_COUNT_BITS) | changed)


def _unit(peak: float) -> float:
    return math.ldexp(1, max(-900, math.frexp(peak)[1] - _UNIT_BITS))
