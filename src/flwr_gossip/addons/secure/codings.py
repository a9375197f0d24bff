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
from flwr_gossip.server_free.compression.block_int8 import BLOCK as CODEC_BLOCK
from flwr_gossip.server_free.compression.half import sixteen_bits
from flwr_gossip.server_free.support.rng import Words

WIDE = 32

Array = NDArray[Any]
Floats = NDArray[np.float64]
Subset = slice | NDArray[np.intp]
Blocks = Sequence[tuple[slice, Sequence[Subset]]]
"""For each block and limb, the numbers that have it, among those with the previous limb."""

ALL = slice(None)
_NONE = slice(0)

_NEGATIVE = 1 << 16  # a member counts an infinity as 1, and a negative one as this
_EXPONENT_BITS = 0x7F800000  # of a float32
_VANISHED = 2.0**-16
_TO_TURNS = 1.5 * 2.0 ** (52 + WIDE)  # adding it rounds a float64 to a multiple of 2^32


@dataclass(frozen=True, slots=True)
class Grid:
    """Rounds weighted changes to the precision of their mean, which has the dtype of ``limits``.

    A change of a coarse number is a few ulps (units in the last place). In an exact sum, unequal
    weights would tell the members' changes apart. So each member rounds to a multiple of
    ``weight`` times an ulp, and the sum shows no more than one with equal weights.
    """

    limits: np.finfo[Any]
    weight: float
    """At most the average weight, so that all errors add up to under half an ulp of the mean."""

    def step(self, least: float) -> float:
        """Return the finest step above ``least`` in which a coding keeps the multiples exact."""
        return math.ldexp(self.weight, math.frexp(least / self.weight)[1])

    def error(self, bound: float, total_weight: float, peak: float) -> float:
        """Return the most that rounding adds to a sum's ``bound``; ``peak`` is the start's."""
        return float(self.limits.eps) * (bound + total_weight * (peak + float(self.limits.tiny)))

    def terms(self, new: Array, old: Array, weight: float, step: float) -> tuple[Floats, Floats]:
        """Return a start, and the weighted change from it in steps, for blocks of float32.

        The start is ``old``, but zero for a number that has shrunk too far to be a sum of the two.
        """
        size, reference = np.abs(new), np.abs(old)
        start = old.astype(np.float64)
        if (has_vanished := size <= reference * _VANISHED).any():
            start[has_vanished] = 0
        # All members use the ulp of the start, unless it is too coarse or too fine for their term.
        np.minimum(reference, size, out=reference)
        size *= min(1, weight / self.weight) / 4
        np.maximum(reference, size, out=reference)
        np.maximum(reference, np.float32(2 * self.limits.tiny), out=reference)
        bits = reference.view(np.int32)
        bits -= 1  # below a power of two, the ulp is half as large
        bits &= _EXPONENT_BITS
        # Adding this number rounds a float64 to a multiple of the weighted ulp.
        rounder = reference.astype(np.float64)
        rounder *= 1.5 * 2.0 ** (52 - self.limits.nmant) * (self.weight / step)
        change = new.astype(np.float64)
        change -= start
        change *= weight / step
        change += rounder
        change -= rounder
        return start, change


@dataclass(frozen=True, slots=True)
class Rounded:
    """Each number's weighted change in steps, rounded at random to an integer of ``bits``.

    Tiny numbers get further limbs, as in :class:`Limbs`: they may multiply huge features.
    """

    step: float | Floats
    """One for the array, or without a ``grid`` one for each block of a codec."""
    length: int
    bits: int = WIDE
    from_zero: bool = False
    """True if they stand for h instead of h - z, which loses a small h that follows a large z."""
    grid: Grid | None = None
    limb_bits: int = 0
    blocks: Blocks = ()
    has_infinities: ClassVar[bool] = False

    def encode(
        self, new: Array, old: Array, weight: float, out: Array, dither: Callable[[], Words]
    ) -> None:
        """Write the integers of a member that has trained ``old`` into ``new``."""
        stream, factor = dither(), weight / self.step
        for span, subsets in self._blocks(old.size):
            before = np.zeros_like(old[span]) if self.from_zero else old[span]
            if self.grid:
                step = float(self.step)
                start, rest = self.grid.terms(new[span], before, weight, step)
                rest += (start - before) * (weight / step)
            else:
                rest = np.subtract(new[span], before, dtype=np.float64)
                rest *= for_each_number(factor, span, rest.size)
            for subset in (*subsets[1:], _NONE):
                limb = sixteen_bits(stream, rest.size) * 2.0**-16
                limb += rest
                target, out = out[: limb.size], out[limb.size :]
                target[:] = np.floor(limb, out=limb)
                rest = _shifted(rest[subset] - limb[subset], self.limb_bits)

    def decode(self, total: Array, old: Array, weight: float) -> Iterator[tuple[slice, Floats]]:
        """Yield half of the mean, from the sums of the integers and of the weights."""
        factor = self.step / weight / 2
        for span, subsets in self._blocks(old.size):
            limbs, total = _split(total, old[span].size, subsets)
            half = _joined(limbs, subsets, 0, self.limb_bits)
            half *= for_each_number(factor, span, half.size)
            if not self.from_zero:
                half += np.multiply(old[span], 0.5, dtype=np.float64)
            yield span, half

    def _blocks(self, size: int) -> Blocks:
        return self.blocks or [(span, [ALL]) for span in spans(size)]


@dataclass(frozen=True, slots=True)
class Limbs:
    """Each weighted number in fixed point, as one or more integers of 32 bits, its *limbs*.

    The first limb counts steps of ``unit * 2^exponent``. Each further one counts what the previous
    one has left over, in steps that are ``2^limb_bits`` times finer. Zero is all zeros.
    """

    unit: float
    exponent: int
    limb_bits: int
    blocks: Blocks
    length: int
    wraps: bool
    """True if the first limb may overflow. Its sum is then the one that is nearest to the start."""
    origin: Array | None
    """The start's numbers that are too large for that, which are subtracted; else zeros."""
    has_infinities: bool
    """True if one more integer for each number counts the members with an infinity there."""
    grid: Grid | None
    bits: ClassVar[int] = WIDE

    def encode(
        self, new: Array, old: Array, weight: float, out: Array, dither: Callable[[], Words]
    ) -> None:
        """Write the integers of a member that has trained ``old`` into ``new``."""
        if self.has_infinities:
            out[-new.size :] = np.isposinf(new) + _NEGATIVE * np.isneginf(new)
        for span, subsets in self.blocks:
            numbers, start = new[span], old[span]
            origin = None if self.origin is None else self.origin[span]
            if self.has_infinities:
                is_infinite = np.isinf(numbers)
                numbers = np.where(is_infinite, 0 if origin is None else origin, numbers)
                start = finite(start)
            if self.grid:
                limbs = self._on_grid(self.grid, numbers, start, origin, weight, subsets)
            else:
                limbs = self._exact(numbers, origin, weight, subsets)
            for subset, limb in zip(subsets, limbs, strict=True):
                target, out = out[: limb.size], out[limb.size :]
                target[:] = limb.astype(np.int64)
                if self.has_infinities:
                    # The mean hides the others' finite numbers here, so the sum must hide them too.
                    is_infinite = is_infinite[subset]
                    noise = os.urandom(4 * int(is_infinite.sum()))
                    target[is_infinite] = np.frombuffer(noise, np.int32)

    def _exact(
        self, new: Array, origin: Array | None, weight: float, subsets: Sequence[Subset]
    ) -> Iterator[Floats]:
        fraction, exponent = math.frexp(weight / self.unit)
        rest = np.multiply(new, 0.5, dtype=np.float64)
        if origin is not None:
            rest -= 0.5 * origin
        rest *= fraction
        return self._cut(rest, exponent + 1 - self.exponent, subsets)

    def _on_grid(
        self,
        grid: Grid,
        new: Array,
        old: Array,
        origin: Array | None,
        weight: float,
        subsets: Sequence[Subset],
    ) -> Iterator[Floats]:
        step = math.ldexp(self.unit, self.exponent)
        start, change = grid.terms(new, old, weight, step)
        if origin is not None:
            start -= origin
        start *= weight / step
        limb = start + change
        yield np.rint(limb, out=limb)
        if subsets[1:]:
            # In this order, no rounding error depends on the change.
            rest = change[subsets[1]] - limb[subsets[1]] + start[subsets[1]]
            yield from self._cut(rest, self.limb_bits, subsets[1:])

    def _cut(self, rest: Floats, shift: int, subsets: Sequence[Subset]) -> Iterator[Floats]:
        """Yield the limbs of ``rest * 2^shift``, which are the numbers of the first subset."""
        for subset in (*subsets[1:], _NONE):
            limb = np.rint(_shifted(rest, shift))
            yield limb
            rest = rest[subset] - _shifted(limb[subset], -shift)
            shift += self.limb_bits

    def decode(self, total: Array, old: Array, weight: float) -> Iterator[tuple[slice, Floats]]:
        """Yield half of the mean, from the sums of the integers and of the weights."""
        fraction, exponent = math.frexp(weight / self.unit)
        counts = total[-old.size :]
        for span, subsets in self.blocks:
            start = finite(old[span]) if self.has_infinities else old[span]
            origin = 0.0 if self.origin is None else self.origin[span]
            limbs, total = _split(total, start.size, subsets)
            if self.wraps:
                first, turns = limbs[0].astype(np.float64), start.astype(np.float64)
                if self.origin is not None:
                    turns -= origin
                turns *= fraction
                turns = _shifted(turns, exponent - self.exponent)
                turns -= first
                turns += _TO_TURNS
                turns -= _TO_TURNS
                limbs[0] = np.add(first, turns, out=first)
            half = _joined(limbs, subsets, self.exponent - exponent - 1, self.limb_bits)
            if self.grid:  # faster, and the dtype lacks the last bit anyway
                half *= 1 / fraction
            else:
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


def for_each_number(values: float | Array, span: slice, size: int) -> float | Array:
    """Return the values for the ``size`` numbers of a span, given one or one for each block."""
    if isinstance(values, float):
        return values
    in_span = values[span.start // CODEC_BLOCK : span.stop // CODEC_BLOCK]
    return np.repeat(in_span, CODEC_BLOCK)[:size]


def finite(numbers: Array) -> Array:
    """Return the numbers with zeros for their infinities."""
    return np.where(np.isinf(numbers), 0, numbers)


def _split(total: Array, size: int, subsets: Sequence[Subset]) -> tuple[list[Array], Array]:
    """Return the limbs of a block of ``size`` numbers, and the integers after them."""
    limbs = []
    for subset in subsets:
        size = size if isinstance(subset, slice) else subset.size
        limbs.append(total[:size])
        total = total[size:]
    return limbs, total


def _joined(limbs: list[Array], subsets: Sequence[Subset], shift: int, limb_bits: int) -> Floats:
    """Return the numbers of a block, if its first limb counts steps of ``2^shift``."""
    numbers = _shifted(limbs[0], shift)
    if limbs[1:]:
        numbers[subsets[1]] += _joined(limbs[1:], subsets[1:], shift - limb_bits, limb_bits)
    return numbers


def _shifted(numbers: Array, exponent: int) -> Floats:
    """Return ``numbers * 2^exponent``. A product is faster, but needs that power as a float."""
    shifted: Floats = (
        numbers * 2.0**exponent if abs(exponent) < 1000 else np.ldexp(numbers, exponent)
    )
    return shifted
