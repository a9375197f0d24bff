"""The two ways in which one array of a model becomes integers that a secure sum can add.

:mod:`.updates` chooses one for each array. Both take flat arrays of real numbers, and decode *half*
of the mean, block by block, so that numbers near the largest float64 do not overflow.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.arrays.mixing import BLOCK
from flwr_gossip.server_free.compression.half import sixteen_bits
from flwr_gossip.server_free.support.rng import Words

WIDE = 32

Array = NDArray[Any]
Floats = NDArray[np.float64]
Subset = slice | NDArray[np.intp]

ALL = slice(None)

_NEGATIVE = 1 << 16  # a member counts an infinity as 1, and a negative one as this


@dataclass(frozen=True, slots=True)
class Rounded:
    """One integer of ``bits`` for each number: its weighted change in steps, rounded at random."""

    step: float
    length: int
    bits: int = WIDE
    from_zero: bool = False
    """True if they stand for h instead of h - z, which loses a small h that follows a large z."""
    has_infinities: ClassVar[bool] = False

    def encode(
        self, new: Array, old: Array, weight: float, out: Array, dither: Callable[[], Words]
    ) -> None:
        """Write the integers of a member that has trained ``old`` into ``new``."""
        stream = dither()
        for span in spans(new.size):
            block = np.subtract(new[span], 0 if self.from_zero else old[span], dtype=np.float64)
            block *= weight / self.step
            block += sixteen_bits(stream, block.size) * 2.0**-16
            out[span] = np.floor(block, out=block)

    def decode(self, total: Array, old: Array, weight: float) -> Iterator[tuple[slice, Floats]]:
        """Yield half of the mean, from the sums of the integers and of the weights."""
        for span in spans(old.size):
            half = total[span] * (self.step / weight / 2)
            if not self.from_zero:
                half += np.multiply(old[span], 0.5, dtype=np.float64)
            yield span, half


@dataclass(frozen=True, slots=True)
class Limbs:
    """Each weighted number in fixed point, as one or more integers of 32 bits, its *limbs*.

    The first limb counts steps of ``unit * 2^exponent``. Each further one counts what the previous
    one has left over, in steps that are ``2^limb_bits`` times finer. Zero is all zeros.
    """

    unit: float
    exponent: int
    limb_bits: int
    blocks: Sequence[tuple[slice, Sequence[Subset]]]
    """For each block and limb, the numbers that have it, among those with the previous limb."""
    length: int
    wraps: bool
    """True if the first limb may overflow. Its sum is then the one that is nearest to the start."""
    origin: Array | None
    """The start's numbers that are too large for that, which are subtracted; else zeros."""
    has_infinities: bool
    """True if one more integer for each number counts the members with an infinity there."""
    bits: ClassVar[int] = WIDE

    def encode(
        self, new: Array, old: Array, weight: float, out: Array, dither: Callable[[], Words]
    ) -> None:
        """Write the integers of a member that has trained ``old`` into ``new``."""
        fraction, exponent = math.frexp(weight / self.unit)
        if self.has_infinities:
            out[-new.size :] = np.isposinf(new) + _NEGATIVE * np.isneginf(new)
        for span, subsets in self.blocks:
            rest = np.multiply(new[span], 0.5, dtype=np.float64)
            if self.origin is not None:
                rest -= 0.5 * self.origin[span]
            if self.has_infinities:
                is_infinite = np.isinf(rest)
                rest[is_infinite] = 0
            rest *= fraction
            shift = exponent + 1 - self.exponent
            limb = np.rint(_shifted(rest, shift))
            for depth, subset in enumerate(subsets):
                if depth:
                    rest = rest[subset] - _shifted(limb[subset], -shift)
                    shift += self.limb_bits
                    limb = np.rint(_shifted(rest, shift))
                target, out = out[: limb.size], out[limb.size :]
                target[:] = limb.astype(np.int64)
                if self.has_infinities:
                    # The mean hides the others' finite numbers here, so the sum must hide them too.
                    is_infinite = is_infinite[subset]
                    noise = os.urandom(4 * int(is_infinite.sum()))
                    target[is_infinite] = np.frombuffer(noise, np.int32)

    def decode(self, total: Array, old: Array, weight: float) -> Iterator[tuple[slice, Floats]]:
        """Yield half of the mean, from the sums of the integers and of the weights."""
        fraction, exponent = math.frexp(weight / self.unit)
        counts = total[-old.size :]
        for span, subsets in self.blocks:
            start = finite(old[span]) if self.has_infinities else old[span]
            origin = 0.0 if self.origin is None else self.origin[span]
            terms = []
            size = start.size
            for depth, subset in enumerate(subsets):
                size = size if isinstance(subset, slice) else subset.size
                limb, total = total[:size], total[size:]
                if self.wraps and not depth:
                    near = np.subtract(start, origin, dtype=np.float64)
                    near *= fraction
                    centre = _shifted(near, exponent - self.exponent).astype(np.int64)
                    limb = np.add(centre, limb - centre.astype(np.int32), out=centre)
                shift = self.exponent - exponent - 1 - depth * self.limb_bits
                terms.append(_shifted(limb, shift))
            half = terms.pop()
            for subset in reversed(subsets[1:]):
                terms[-1][subset] += half
                half = terms.pop()
            half /= fraction
            if self.origin is not None:
                half += 0.5 * origin
            if self.has_infinities:
                half[counts[span] % _NEGATIVE > 0] = np.inf
                negative = counts[span] >= _NEGATIVE
                half[negative] = np.where(half[negative] == np.inf, np.nan, -np.inf)
            yield span, half


def spans(size: int) -> list[slice]:
    """Return the blocks of an array, each of which fits into the processor's cache."""
    return [slice(start, start + BLOCK) for start in range(0, size, BLOCK)]


def finite(numbers: Array) -> Array:
    """Return the numbers with zeros for their infinities."""
    return np.where(np.isinf(numbers), 0, numbers)


def _shifted(numbers: Array, exponent: int) -> Floats:
    """Return ``numbers * 2^exponent``. A product is faster, but needs that power as a float."""
    shifted: Floats = (
        numbers * 2.0**exponent if abs(exponent) < 1000 else np.ldexp(numbers, exponent)
    )
    return shifted
