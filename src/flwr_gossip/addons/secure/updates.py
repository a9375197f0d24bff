"""Quantizes model updates for secure aggregation, as precisely as their dtypes can add them.

A member with the weight n has trained the model z, which all began with, into h. A first secure sum
(:mod:`.survey`) finds for each array a bound B on the sum of ``|n (h - z)|``, and its smallest
numbers. A member's *body* then has ``n h`` in fixed point (:class:`.Limbs`). The first 32 bits
count steps of B / 2^31. They may wrap around, since the sum is known to be within B of the start.
Further limbs follow, until the smallest number has all digits of its dtype.

In float32 that would double the bytes for the sake of a few numbers. So in a large array of
float32 or float16, z is the *guide*: a number gets only the limbs that its start needs, which is
one from about a hundredth of the largest change on. If such a number happens to land much closer to
zero at all members, it is as precise as its start was. If more numbers do so than chance explains,
all get all limbs.

Arrays that nobody has changed keep their bits and do not travel, nor do those that are tied to
another one at all members. Means of integers and bools are rounded. An array without a negative
number at any member, such as a variance, gets none.

In float32 and float16, the sum has no more precision than the mean can hold (:class:`.Grid`).

With ``update_bits``, the changes of large weights are rounded at random (:class:`.Rounded`), to 8
or 16 bits: a sum needs log2(g) bits more than its g terms. The survey measures the step of the
mean. An array gets more bits, or is sent exactly, if the error could exceed 5 % of that step, or
20 % with int4. Under the default masks, int4 has a scale for each block (:mod:`.block_bounds`).
Otherwise an array has a single one, and also gets more bits if its largest changes would leave a
typical block coarser than int4 does. The randomness comes from the seed, as it hides nothing.
Replies that are far smaller than their difference to the start, such as gradients, are rounded
directly.

The measured step holds only with all members, so a sum that loses one is not rounded.

Each array has a coding of its own, so any part of a model can be summed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import numpy as np

from flwr_gossip.server_free.arrays.models import Model, same_bits
from flwr_gossip.server_free.arrays.roles import Role, Roles
from flwr_gossip.server_free.compression.tapered import MIN_STEPS
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.support.rng import random_words

from . import block_bounds
from .block_bounds import BlockBounds
from .codings import (
    ALL,
    WIDE,
    Array,
    Blocks,
    Floats,
    Grid,
    Limbs,
    Rounded,
    Subset,
    finite,
    for_each_number,
    spans,
)
from .masks import Body
from .survey import (
    SKETCH_WORDS,
    WORD_EXCESS,
    WORDS,
    Findings,
    is_tight,
    least_exponent,
    magnitude,
    measure,
    sketch_words,
    step_norm,
    word,
)

_HEADROOM = 1 + 2.0**-16  # for the rounding errors of a bound, and of all members' first limbs
_FAR = 16  # a number 2^16 times the mean change is sent as a difference, lest floats round it
_SPARE_BITS = 14  # few numbers need more than two limbs, so these can have a margin

_BLOCK_PEAK = 3.6  # the four quarters of ``Counts.spikiness``, less the rounding of the bounds
_INT4 = 4
_INT4_LEVELS = 7
_USUAL_SPIKINESS = 6  # that of normally distributed changes

_MIN_ROUNDED = 4096  # in a shorter array, a sketch would cost and show too much
_DIRECT = 4  # a reply is rounded directly if its difference to the start is so many times larger
_MAX_ERROR = {8: 0.6 * 0.05, 4: 0.7 * 0.2}  # of the mean's step, with a margin for the sketch
_MIN_START_STEPS = {8: 64, 4: 8}  # a number whose start has fewer steps gets another limb
_FINER_BITS = 24  # such limbs end when they have added so many bits

_SAMPLE_SIZE = 4096
_FIRST = 64  # tied arrays are looked for among those that begin with the same numbers


@dataclass(frozen=True, slots=True)
class Scale:
    """The quantization of the arrays in one sum. Arrays that it does not name stay as they are."""

    codings: Mapping[str, Rounded | Limbs]
    tied: Mapping[str, str]
    """Name -> the array whose mean it gets."""
    non_negative: frozenset[str]

    @property
    def nbytes(self) -> int:
        """The size of a body."""
        return sum(coding.length * coding.bits // 8 for coding in self.codings.values())

    def places(self) -> tuple[dict[int, int], dict[str, slice]]:
        """Return bits -> the length of that array of a body, and name -> its slice in it."""
        lengths: dict[int, int] = {}
        slices = {}
        for name, coding in self.codings.items():
            start = lengths.get(coding.bits, 0)
            lengths[coding.bits] = start + coding.length
            slices[name] = slice(start, lengths[coding.bits])
        return lengths, slices


@dataclass(frozen=True)
class StartModel:
    """The ``model`` that all members began with; encodes and decodes updates relative to it."""

    model: Model
    is_common: bool = True

    @staticmethod
    def unknown(like: Model) -> StartModel:
        """Return the start for members that began with different models: zeros, and no codec."""
        return StartModel({name: np.zeros_like(array) for name, array in like.items()}, False)

    @cached_property
    def twins(self) -> dict[str, str]:
        """Name -> an earlier array with the same bits, to which it may be tied."""
        first: dict[object, str] = {}
        twins = {}
        for name, array in self.model.items():
            other = first.setdefault((array.shape, array.flat[:_FIRST].tobytes()), name)
            if other != name and same_bits(array, self.model[other]):
                twins[name] = other
        return twins

    @cached_property
    def non_negative(self) -> set[str]:
        """The floating-point arrays without a negative number."""
        floats = (name for name, array in self.model.items() if array.dtype.kind == "f")
        return {name for name in floats if not _has_negative(self.model[name])}

    @cached_property
    def _flat(self) -> dict[str, Array]:
        return {name: _numbers(array) for name, array in self.model.items()}

    @cached_property
    def _peaks(self) -> dict[str, float]:
        return {name: _peak(numbers) for name, numbers in self._flat.items()}

    def survey(
        self, trained: Model, weight: float, update_bits: int, roles: Roles
    ) -> tuple[int, ...]:
        """Return a member's input to the survey; raises ``ModelError`` if it has diverged."""
        sketched = self._compressed(update_bits, roles)
        if not weight:
            return (0,) * (WORDS * len(self.model) + SKETCH_WORDS * len(sketched) + 1)
        words: list[int] = []
        sketches: list[int] = []
        with np.errstate(all="ignore"):
            for name, old in self._flat.items():
                new = _numbers(trained[name])
                findings, has_moved = self._measure(name, new, weight)
                twin = self.twins.get(name)
                untied = twin is not None and not same_bits(trained[name], trained[twin])
                negative = name in self.non_negative and _has_negative(trained[name])
                grown = name in sketched and bool(new[old == 0].any())
                words += findings.words(untied, negative, has_moved, grown)
                if name in sketched:
                    sketches += sketch_words(new, old, weight, findings)
        return (*words, *sketches, word(weight))

    def block_bounds(self, trained: Model, weight: float, update_bits: int, roles: Roles) -> Body:
        """Return the body of a member's input to the survey, which only int4 has."""
        with np.errstate(all="ignore"):
            arrays = [
                block_bounds.integers(_numbers(trained[n]), self._flat[n], weight, self._peaks[n])
                for n in self._in_blocks(update_bits, roles)
            ]
        return (np.concatenate(arrays),) if arrays else ()

    def _in_blocks(self, update_bits: int, roles: Roles) -> dict[str, slice]:
        """Return the arrays with a scale for each block, each with its place in a survey's body.

        Once training has begun, an array that still has its initial bits is probably frozen.
        """
        names = self._compressed(update_bits, roles).keys() if update_bits == _INT4 else ()
        trained = [name for name in names if not roles.is_unchanged(name, self.model[name])]
        places, start = {}, 0
        for name in trained or names:
            if name not in self.twins:
                places[name] = slice(start, start + block_bounds.num_blocks(self._flat[name].size))
                start = places[name].stop
        return places

    def _measure(self, name: str, new: Array, weight: float) -> tuple[Findings, bool]:
        """Return the findings for an array's finite numbers, and whether its infinities differ."""
        old, is_mask = self._flat[name], self._peaks[name] == math.inf
        findings = None if is_mask else measure(new, old, weight)
        if findings:
            return findings, False
        if is_mask or not self.is_common or new.max() < math.inf:  # -inf is the logarithm of zero
            findings = measure(finite(new), finite(old), weight)
        if not findings:
            raise ModelError(
                f"its training has left numbers in {name!r} that are not finite. Lower the "
                "learning rate or clip gradients."
            )
        return findings, bool(((new != old) & (np.isinf(new) | np.isinf(old))).any())

    def equals(self, trained: Model) -> bool:
        """Return whether a training has changed no number."""
        return all(np.array_equal(trained[name], array) for name, array in self.model.items())

    def scale(
        self, survey: Sequence[int], size: int, update_bits: int, roles: Roles, bounds: Body = ()
    ) -> Scale:
        """Return the scale for the head and the body of a survey, for up to ``size`` members."""
        places = self._in_blocks(update_bits, roles)
        by_name = {name: ring[place] for ring in bounds for name, place in places.items()}
        found = {
            name: Findings.of(survey[WORDS * index : WORDS * (index + 1)])
            for index, name in enumerate(self.model)
        }
        twins = {name: other for name, other in self.twins.items() if not found[name].counts.untied}
        non_negative = frozenset(n for n in self.non_negative if not found[n].counts.negative)
        sketched = self._compressed(update_bits, roles)
        codings: dict[str, Rounded | Limbs] = {}
        for name, array in self.model.items():
            findings = found[name]
            if name in twins or not (array.size and (findings.change or findings.counts.infinite)):
                continue
            rounded = None
            if name in sketched and not findings.counts.infinite:
                first = WORDS * len(found) + SKETCH_WORDS * sketched[name]
                sketch = survey[first : first + SKETCH_WORDS]
                rounded = self._rounded(
                    name, findings, sketch, survey[-1], size, update_bits, by_name.get(name)
                )
            may_guide = array.size > roles.unguided and roles.of(name, array) != Role.STATISTICS
            codings[name] = rounded or self._limbs(name, findings, survey[-1], size, may_guide)
        return Scale(codings, twins, non_negative)

    def usual_bytes(
        self, size: int, update_bits: int, roles: Roles, has_bounds: bool
    ) -> dict[str, int]:
        """Return each array's bytes in a body after an ordinary training of ``size`` members."""
        compressed = self._compressed(update_bits, roles)
        spikiness = 0 if has_bounds else _USUAL_SPIKINESS * size
        sizes = {}
        for name, array in self.model.items():
            if name in compressed:
                bits = next(_narrow_widths(update_bits, size, spikiness), WIDE)
            elif array.dtype.kind not in "fc":
                bits = 2 * WIDE
            elif array.real.itemsize > 4:
                bits = 3 * WIDE
            else:
                bits = WIDE if array.size > roles.unguided else 2 * WIDE
            sizes[name] = self._flat[name].size * bits // 8
        return sizes

    def _compressed(self, update_bits: int, roles: Roles) -> dict[str, int]:
        """Return the arrays that the codec may round, each with its index among them."""
        names = (
            name
            for name, array in self.model.items()
            if update_bits and self.is_common and array.size >= max(_MIN_ROUNDED, roles.small + 1)
            if roles.is_trained(name, array) and not roles.is_positive(name, array)
            if self._peaks[name] < math.inf
        )
        return {name: index for index, name in enumerate(names)}

    def _rounded(
        self,
        name: str,
        findings: Findings,
        sketch: Sequence[int],
        weight_word: int,
        size: int,
        update_bits: int,
        block_sums: Array | None,
    ) -> Rounded | None:
        """Return the narrowest coding that is precise enough for the codec, if there is one."""
        from_zero = _DIRECT * findings.peak < findings.change
        bound_word = findings.peak if from_zero else findings.change
        # The codecs keep zeros exact, and tiny replies would be lost in their differences.
        is_pruned = findings.counts.pruned and not from_zero
        if is_pruned or not (is_tight(bound_word) and is_tight(weight_word)):
            return None
        dtype: np.dtype[Any] = self.model[name].dtype
        old, limits = self._flat[name], np.finfo(dtype)
        bound, weight = math.ldexp(*magnitude(bound_word)), math.ldexp(*magnitude(weight_word))
        with np.errstate(all="ignore"):
            max_error = _MAX_ERROR[update_bits] * step_norm(sketch, old, bound, size)
        grid = Grid(limits, weight / WORD_EXCESS / size)
        grid_error = grid.error(bound, weight, 0 if from_zero else self._peaks[name])
        # int4 too spends eight bits on changes that are about as large as the weights.
        least_bits = 8 if MIN_STEPS * bound_word > 7 * findings.peak else update_bits
        by_block = None
        if block_sums is not None and not from_zero:
            by_block = BlockBounds.of(block_sums, self._peaks[name], bound, size)

        def candidates() -> Iterator[tuple[Rounded, float]]:
            """Yield the codings without further limbs and their errors, the narrowest first."""
            with_one_scale = set(_narrow_widths(least_bits, size, findings.counts.spikiness))
            for bits in _narrow_widths(least_bits, size, spikiness=0):
                levels = 2 ** (bits - 1) - 1 - size
                if by_block:  # steps as coarse as the grid need none
                    steps = np.maximum(by_block.bounds / levels, grid_error)
                    yield Rounded(steps, old.size, bits), by_block.error(steps)
                if bits not in with_one_scale:
                    continue
                step = bound / levels
                has_grid = limits.bits <= 32 and grid_error > step  # a finer one would hide nothing
                if has_grid:
                    step = grid.step((bound + min(bound, grid_error)) / levels)
                # Rounding at random has a variance of a sixth of a squared step.
                error = step * math.sqrt(size * old.size / 6)
                yield Rounded(step, old.size, bits, from_zero, grid if has_grid else None), error

        rounded = next((coding for coding, error in candidates() if error <= max_error), None)
        if rounded is None or from_zero:
            return rounded
        limb_bits = rounded.bits - 1 - size.bit_length()
        tiny = _MIN_START_STEPS[update_bits] * rounded.step / weight
        if by_block and not isinstance(tiny, float):
            tiny[by_block.bounds == 0] = 0  # no number of these blocks has changed
        thresholds = [np.float64(2.0**-finer) for finer in range(0, _FINER_BITS, limb_bits)]
        blocks, length = _blocks(old, thresholds, not findings.counts.grown, tiny)
        return replace(rounded, length=length, limb_bits=limb_bits, blocks=blocks)

    def _limbs(
        self, name: str, findings: Findings, weight_word: int, size: int, may_guide: bool
    ) -> Limbs:
        """Return the limbs with which each number of an array keeps the digits of its dtype."""
        dtype: np.dtype[Any] = self.model[name].dtype
        old, peak = self._flat[name], self._peaks[name]
        has_infinities = peak == math.inf or findings.counts.infinite > 0
        if has_infinities:
            old = finite(old)
            peak = _peak(old)
        weight, weight_exponent = magnitude(weight_word)
        if dtype.kind in "fc":
            limits = np.finfo(dtype)
            digits, highest = limits.nmant + 1, limits.maxexp
            lowest = max(findings.smallest, limits.minexp + least_exponent(weight_word, size))
        else:
            digits, highest, lowest = 24, 64, least_exponent(weight_word, size)
        is_short = dtype.kind in "fc" and digits <= 24

        wraps = findings.change < findings.peak
        bound_word = findings.change if wraps else findings.peak
        unit, exponent = magnitude(bound_word)
        # Other words may be far too large, and then tell nothing about the size of the mean.
        is_measured = is_short and is_tight(bound_word) and is_tight(weight_word)
        unit *= _HEADROOM
        grid = None
        if is_measured:
            bound, total_weight = math.ldexp(unit, exponent), math.ldexp(weight, weight_exponent)
            grid = Grid(limits, total_weight / WORD_EXCESS / size)
            error = grid.error(bound, total_weight, peak)
            unit, exponent = grid.step(bound + (min(bound, error) if wraps else error)), 0
        unit, carry = math.frexp(unit)
        # The dtype's range limits the number of limbs, whatever the survey says.
        exponent = min(exponent + carry, highest + weight_exponent + 3) - (WIDE - 1)
        if not is_short:
            unit = 1.0  # no digit is to spare, and dividing by a power of two changes none
        limb_bits = WIDE - size.bit_length()
        further = max(0, -((lowest - digits - exponent) // limb_bits))

        def in_mean(bits: int) -> np.float64:
            """Return the size of a number whose weighted sum has 2^bits steps."""
            power = min(exponent + bits - weight_exponent, 1022)
            return np.float64(math.ldexp(unit / weight, power))

        thresholds = [np.float64(math.inf)] * further
        if further and may_guide and is_measured and not findings.counts.shrunk:
            thresholds = [in_mean(digits + _SPARE_BITS - limb_bits * n) for n in range(further)]
            # If most numbers need a second limb, the others cost little.
            sample = np.abs(old[:: old.size // _SAMPLE_SIZE | 1], dtype=np.float64)
            is_rare = 2 * np.count_nonzero(sample < in_mean(digits)) < sample.size
            thresholds[0] = in_mean(digits) if is_rare else np.float64(math.inf)
        blocks, length = _blocks(old, thresholds)
        origin = None
        if wraps and peak > (far := in_mean(WIDE - 1 + _FAR)):
            start = old.astype(np.float64)
            origin = np.where(np.abs(start) > far, start, 0)
        length += old.size * has_infinities
        return Limbs(unit, exponent, limb_bits, blocks, length, wraps, origin, has_infinities, grid)

    def body(
        self, trained: Model, weight: float, scale: Scale, dither: tuple[int, int, int]
    ) -> Body:
        """Return a member's integers; ``dither`` is the run's seed, the round and the node."""
        lengths, slices = scale.places()
        rings = {bits: np.zeros(length, f"i{bits // 8}") for bits, length in lengths.items()}
        seed, round, node = dither
        with np.errstate(under="ignore"):
            for name, coding in scale.codings.items() if weight else ():
                # Arrays of one shape are rounded alike: they may be tied without being twins.
                purpose = f"secure rounding {node} {self.model[name].shape}"
                stream = partial(random_words, seed, round, purpose)
                integers = rings[coding.bits][slices[name]]
                coding.encode(_numbers(trained[name]), self._flat[name], weight, integers, stream)
        return tuple(ring.view(f"u{ring.itemsize}") for ring in rings.values())

    def mean(self, total: Body, weight: float, scale: Scale) -> dict[str, Array]:
        """Return the mean model from the sums of the bodies and of the weights.

        Raises ``ModelError`` if it does not fit the dtypes, as after a member's false input.
        """
        lengths, slices = scale.places()
        rings = {
            bits: ring.view(f"i{ring.itemsize}") for bits, ring in zip(lengths, total, strict=True)
        }
        mean: dict[str, Array] = dict(self.model)
        with np.errstate(all="ignore"):
            for name, coding in scale.codings.items():
                halves = coding.decode(rings[coding.bits][slices[name]], self._flat[name], weight)
                is_mask = coding.has_infinities or self._peaks[name] == math.inf
                mean[name] = _doubled(name, halves, self.model[name], is_mask)
                if name in scale.non_negative:
                    np.maximum(mean[name], 0, out=mean[name])
        return mean | {name: mean[other] for name, other in scale.tied.items()}


def _narrow_widths(update_bits: int, size: int, spikiness: int) -> Iterator[int]:
    """Yield the numbers of bits in which ``size`` members can add numbers of ``update_bits``."""
    levels = 2 ** (update_bits - 1) - 1
    for bits in (8, 16):
        steps = 2 ** (bits - 1) - 1 - size
        # The largest change of a real network's layer is often 100 times that of a typical block.
        # If such a block kept all levels of int8, most numbers would need 32 bits.
        if levels * size <= steps and _INT4_LEVELS * spikiness <= _BLOCK_PEAK * steps:
            yield bits


def _blocks(
    old: Array,
    thresholds: Sequence[np.float64],
    skips_zeros: bool = False,
    unit: float | Floats = 1.0,
) -> tuple[Blocks, int]:
    """Return the blocks of a coding and their length. Each threshold above a number adds a limb.

    The thresholds count in ``unit``, which is one for the array or one for each block of a codec.
    """
    is_uniform = isinstance(unit, float)
    with np.errstate(all="ignore"):  # float32 is faster to compare
        limits = np.array(np.multiply(thresholds, unit if is_uniform else 1), old.dtype)
        limits = np.nextafter(limits, old.dtype.type(np.inf))
        units = unit if isinstance(unit, float) else unit.astype(old.dtype)
    blocks, length = [], 0
    for span in spans(old.size):
        sizes = np.abs(old[span])
        if not is_uniform:
            with np.errstate(all="ignore"):
                sizes /= for_each_number(units, span, sizes.size)
        subsets: list[Subset] = [ALL]
        length += sizes.size
        for limit in limits:
            is_below = sizes < limit
            if skips_zeros:
                is_below &= sizes > 0
            if not is_below.any():
                break
            subsets.append(ALL if is_below.all() else np.flatnonzero(is_below))
            sizes = sizes[subsets[-1]]
            length += sizes.size
        blocks.append((span, subsets))
    return blocks, length


def _real(array: Array) -> Array:
    flat = np.ascontiguousarray(array).reshape(-1)
    return flat.view(flat.real.dtype) if array.dtype.kind == "c" else flat


def _numbers(array: Array) -> Array:
    """Return an array's real numbers as a vector of float32 or float64."""
    flat = _real(array)
    is_short = flat.dtype.kind == "f" and flat.itemsize <= 4
    return flat.astype(np.float32 if is_short else np.float64, copy=False)


def _peak(array: Array) -> float:
    """Return the largest magnitude, without copying the array."""
    return float(max(array.max(initial=0), -array.min(initial=0)))


def _has_negative(array: Array) -> bool:
    return bool(array.flat[:_FIRST].min(initial=0) < 0 or array.min(initial=0) < 0)


def changes(trained: Array, base: Array) -> Iterator[tuple[slice, Floats]]:
    """Yield ``trained - base`` in blocks that fit into the processor's cache."""
    new, old = _real(trained), _real(base)
    for span in spans(old.size):
        with np.errstate(invalid="ignore", over="ignore"):
            block = np.subtract(new[span], old[span], dtype=np.float64)
        if np.isnan(block).any():  # a mask has infinities that stay as they are
            block[new[span] == old[span]] = 0.0
        yield span, block


def _doubled(
    name: str, halves: Iterator[tuple[slice, Floats]], base: Array, is_mask: bool
) -> Array:
    """Return a mean in the dtype and shape of ``base``; only a mask may have infinities."""
    old = _real(base)
    new = np.empty_like(old)
    if old.dtype.kind == "f":
        limit = float(np.finfo(old.dtype).max) / 2
    else:
        limit = 1.0 if old.dtype.kind == "b" else np.iinfo(old.dtype).max / 2 + 0.5
    for span, half in halves:
        if not _peak(half) <= limit:  # also NaN
            if not _peak(finite(half) if is_mask else half) <= 1.001 * limit:
                raise ModelError(f"the mean of {name!r} is too large for {base.dtype}")
            np.clip(half, -limit, limit, out=half, where=np.isfinite(half))  # a rounding error
        half *= 2
        if old.dtype.kind == "f":
            new[span] = half
            continue
        # A float lacks the last bits of a large integer, so a small change is added to the start.
        rounded = np.rint(np.minimum(half, np.nextafter(2 * limit, 0)))
        change = np.rint(half) - old[span]
        added = (old[span].astype(np.int64) + change.astype(np.int64)).astype(old.dtype)
        new[span] = np.where(np.abs(change) < 2**31, added, rounded.astype(old.dtype))
    return new.view(base.dtype).reshape(base.shape)
