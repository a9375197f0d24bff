"""Quantizes model updates for secure aggregation, with an automatic range that cannot overflow.

A first secure sum, the *survey*, adds up for each array the largest ``|n (h - z)|`` of each member,
where n is its weight, h its trained model and z the model that all began with. With that bound B,
g members and integers of b bits::

    step = B / (2^(b-1) - 1 - g)
    body = n (h - z) / step, rounded
    z   <- z + step * (sum of the bodies) / (sum of n)

With 32 bits, the mean is off by less than g / 2^31 of the mean of the members' largest changes.
That suits the weights of a network, but not a table of unscaled columns. So statistics and small
arrays get 128 bits, of which 112 count. The smallest arrays come first, up to 8,192 numbers in all
or 1 % of the model. The run warns of an array that changes by more than 10 if a changed number, or
its change, keeps fewer than three digits. Smaller changes have a step below 1e-8.

The survey also adds up the largest ``|n h|``. If that shows the replies to be changes or gradients,
the bodies stand for h itself; see :mod:`...server_free.compression.small_replies`.

Arrays that nobody has changed keep their bits and do not travel, nor do those that are tied to
another one at all members. Means of integers and bools are rounded. An array without a negative
number at any member, such as a variance, gets none.

With ``update_bits``, weights are rounded at random, to 8 or 16 bits: a sum needs log2(g) bits more
than its terms. That randomness comes from the seed, as it hides nothing. Half precision travels in
32 bits otherwise.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.arrays.mixing import BLOCK
from flwr_gossip.server_free.arrays.models import Model, same_bits
from flwr_gossip.server_free.arrays.roles import Role, Roles
from flwr_gossip.server_free.compression.small_replies import Magnitudes, is_no_model, is_telling
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.sections.secure_sums import MOST_WITHHELD
from flwr_gossip.server_free.support.rng import random_words, uniforms

from .masks import Body

ONE = 1 << 100
"""The fixed-point representation of 1 in a *word*, a wide integer of the survey or the metrics."""

LARGEST = 2.0**140
"""The sum of any group's numbers up to this one fits into a word."""

WIDE = 32
FINE = 128
"""A number of this width is two 64-bit integers: its whole steps, and the rest of a step."""

_FINE_STEPS = 2.0**62
_SUBSTEPS = 2.0**50  # the rests of 4,096 members do not overflow
_FINE_NUMBERS = 8192
_FINE_SHARE = 0.01
_MODERATE = 1e15  # beside such a number, FINE still resolves 1e-18

_MIN_STEPS = 1000
USUAL_CHANGE = 10.0
"""Up to this change nothing counts as lost, since unused weights of a network decay toward zero."""

_RINGS = {8: "i1", 16: "i2", WIDE: "i4", FINE: "2i8"}

_FIRST = 64  # tied arrays are looked for among those that begin with the same numbers

Floats = NDArray[np.float64]


class Coding(NamedTuple):
    """The integers that stand for one array: their unit, and their width."""

    step: float
    bits: int = WIDE
    from_zero: bool = False
    """True if they stand for h instead of h - z, which loses a small h that follows a large z."""


@dataclass(frozen=True, slots=True)
class Scale:
    """The quantization of the arrays in one sum. Arrays that it does not name stay as they are."""

    codings: Mapping[str, Coding]
    tied: Mapping[str, str]
    """Name -> the array whose mean it gets."""
    non_negative: frozenset[str]

    def places(self, base: Model) -> tuple[dict[int, int], dict[str, slice]]:
        """Return bits -> the length of that array of a body, and name -> its slice in it."""
        lengths: dict[int, int] = {}
        slices = {}
        for name, coding in self.codings.items():
            start = lengths.get(coding.bits, 0)
            lengths[coding.bits] = start + _flat(base[name]).size
            slices[name] = slice(start, lengths[coding.bits])
        return lengths, slices


@dataclass(frozen=True)
class StartModel:
    """The ``model`` that all members began with; encodes and decodes updates relative to it."""

    model: Model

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
    def floats(self) -> list[str]:
        """The names of the floating-point arrays."""
        return [name for name, array in self.model.items() if array.dtype.kind == "f"]

    @cached_property
    def telling(self) -> set[str]:
        """The arrays that can show by themselves that a reply is a change rather than a model."""
        return {name for name in self.floats if is_telling(self.model[name])}

    @cached_property
    def non_negative(self) -> list[str]:
        """The floating-point arrays without a negative number."""
        return [name for name in self.floats if not _has_negative(self.model[name])]

    def survey(self, trained: Model, weight: float) -> tuple[int, ...]:
        """Return a member's input to the survey; raises ``ModelError`` if it has diverged."""
        words = []
        for name, array in self.model.items():
            blocks = changes(trained[name], array) if weight else ()
            bound = weight * np.max([0.0, *(np.abs(block).max() for _, block in blocks)])
            if not bound < LARGEST:  # also NaN
                raise ModelError(
                    f"its training has changed {name!r} by more than a secure sum can hold. Lower "
                    "the learning rate or clip gradients."
                )
            words.append(_rounded_up(bound))
        flags = [not same_bits(trained[name], trained[other]) for name, other in self.twins.items()]
        flags += [_has_negative(trained[name]) for name in self.non_negative]
        words += [_rounded_up(min(weight * _peak(trained[name]), LARGEST)) for name in self.floats]
        return (*words, *(int(flag and weight > 0) for flag in flags), _rounded_up(weight))

    def bounds(self, survey: Sequence[int]) -> dict[str, float]:
        """Return the bound of the numbers to be rounded in each array, for a survey or a sum."""
        return self._change_bounds(survey) | self._direct_bounds(survey)

    def _change_bounds(self, survey: Sequence[int]) -> dict[str, float]:
        return {name: word / ONE for name, word in zip(self.model, survey, strict=False)}

    def _direct_bounds(self, survey: Sequence[int]) -> dict[str, float]:
        """Return the bounds of the arrays that are encoded as h, since h is no model."""
        changed = self._change_bounds(survey)
        arrays = {
            name: Magnitudes(name in self.telling, word / ONE, changed[name])
            for name, word in zip(self.floats, survey[len(changed) :], strict=False)
        }
        if not is_no_model(arrays.values()):
            return {}
        # Zeros are exact with any step, but a bound of zero would mean that nothing has changed.
        return {name: peak or change for name, (_, peak, change) in arrays.items() if peak < change}

    def equals(self, trained: Model) -> bool:
        """Return whether a training has changed no number."""
        return all(np.array_equal(trained[name], array) for name, array in self.model.items())

    def widths(self, size: int, update_bits: int, roles: Roles) -> dict[str, int]:
        """Return the bits for a number of each array, in a sum of ``size`` members."""
        small = _small_size(self.model)
        widths = {}
        for name, array in self.model.items():
            if update_bits and roles.is_trained(name, array) and not roles.is_positive(name, array):
                widths[name] = ring_bits(update_bits, size)
            elif array.size <= small or roles.of(name, array) == Role.STATISTICS:
                widths[name] = FINE
            else:
                widths[name] = WIDE
        return widths

    def limits(self, trained: Model, update_bits: int, roles: Roles) -> dict[str, float]:
        """Return for each ``trained`` array the largest mean change that its numbers survive.

        A codec's own rounding is wanted, and does not count.
        """
        limits = {}
        widths = self.widths(1, update_bits, roles)
        for name, array in trained.items():
            steps = _FINE_STEPS * _SUBSTEPS if widths[name] == FINE else 2 ** (WIDE - 1)
            smallest = _smallest_changed(array, self.model[name])
            limits[name] = max(USUAL_CHANGE, smallest * steps / _MIN_STEPS)
        return limits

    def scale(self, survey: Sequence[int], size: int, update_bits: int, roles: Roles) -> Scale:
        """Return the scale for the sum of a survey, for up to ``size`` members."""
        bounds, direct = self._change_bounds(survey), self._direct_bounds(survey)
        words = iter(survey[len(bounds) + len(self.floats) :])
        twins = {name: other for name, other in self.twins.items() if next(words) == 0}
        non_negative = frozenset(name for name in self.non_negative if next(words) == 0)
        weight = next(words) / ONE
        codings = {}
        for name, bits in self.widths(size, update_bits, roles).items():
            if not bounds[name] or name in twins:
                continue
            if bits == FINE:
                codings[name] = _fine_coding(self.model[name], bounds[name], weight)
            else:
                step = direct.get(name, bounds[name]) / (2 ** (bits - 1) - 1 - size)
                codings[name] = Coding(step, bits, from_zero=name in direct)
        return Scale(codings, twins, non_negative)

    def body(
        self, trained: Model, weight: float, scale: Scale, dither: tuple[int, int, int]
    ) -> Body:
        """Return a member's integers; ``dither`` is the run's seed, the round and the node."""
        lengths, slices = scale.places(self.model)
        rings = {bits: np.zeros(length, _RINGS[bits]) for bits, length in lengths.items()}
        seed, round, node = dither
        for name, (step, bits, from_zero) in scale.codings.items() if weight else ():
            # Arrays of one shape are rounded alike: they may be tied without being known as twins.
            stream = random_words(seed, round, f"secure rounding {node} {self.model[name].shape}")
            integers = rings[bits][slices[name]]
            for span, block in changes(trained[name], self._origin(name, from_zero)):
                block *= weight / step
                if bits == FINE:
                    fraction, whole = np.modf(block)
                    integers[span] = np.column_stack([whole, np.rint(fraction * _SUBSTEPS)])
                elif bits == WIDE:
                    integers[span] = np.rint(block, out=block)
                else:
                    integers[span] = np.floor(block + uniforms(stream, block.size))
        return tuple(ring.ravel().view(f"u{ring.itemsize}") for ring in rings.values())

    def mean(self, total: Body, weight: float, scale: Scale) -> dict[str, NDArray[Any]]:
        """Return the mean model from the sums of the bodies and of the weights.

        Raises ``ModelError`` if it does not fit the dtypes, as after a member's false input.
        """
        lengths, slices = scale.places(self.model)
        rings = {
            bits: ring.view(f"i{ring.itemsize}") for bits, ring in zip(lengths, total, strict=True)
        }
        if FINE in rings:
            rings[FINE] = rings[FINE][::2] + rings[FINE][1::2] / _SUBSTEPS
        mean: dict[str, NDArray[Any]] = dict(self.model)
        for name, (step, bits, from_zero) in scale.codings.items():
            origin = self._origin(name, from_zero)
            try:
                with np.errstate(over="raise", invalid="raise"):
                    updated = _add_steps(origin, rings[bits][slices[name]], step / weight)
            except FloatingPointError:
                dtype = self.model[name].dtype
                raise ModelError(f"the mean of {name!r} is too large for {dtype}") from None
            mean[name] = (
                np.maximum(updated, 0, out=updated) if name in scale.non_negative else updated
            )
        return mean | {name: mean[other] for name, other in scale.tied.items()}

    def _origin(self, name: str, from_zero: bool) -> NDArray[Any]:
        return np.zeros_like(self.model[name]) if from_zero else self.model[name]


def swallowed(
    limits: Mapping[str, float], bounds: Mapping[str, float], weight: float
) -> tuple[str, ...]:
    """Return the first arrays in which a sum of this total ``weight`` rounds away small numbers."""
    names = [name for name, limit in limits.items() if bounds[name] > limit * weight]
    return tuple(names[:MOST_WITHHELD])


def ring_bits(update_bits: int, size: int) -> int:
    """Return the width in which ``size`` members can add numbers of ``update_bits``; 0 is all."""
    needed = update_bits + (size - 1).bit_length() if update_bits else WIDE
    return next((bits for bits in (8, 16) if needed <= bits), WIDE)


def _small_size(model: Model) -> int:
    """Return the size up to which arrays are small.

    Arrays of equal size may be tied, so either all of them are small or none is.
    """
    sizes = [array.size for array in model.values()]
    budget = max(_FINE_NUMBERS, _FINE_SHARE * sum(sizes))
    small = 0
    for size, count in sorted(Counter(sizes).items()):
        budget -= size * count
        if budget >= 0:
            small = size
    return small


def _fine_coding(base: NDArray[Any], bound: float, weight: float) -> Coding:
    largest = float(np.abs(base).max(initial=0))
    # A huge number that stays, as in a mask, would cost the others their digits.
    from_zero = base.dtype.kind in "fc" and (largest < _MODERATE or weight * largest < 2 * bound)
    if from_zero:
        bound += weight * largest
    # Dividing by a power of two changes no digit.
    return Coding(2.0 ** math.frexp(bound)[1] / _FINE_STEPS, FINE, from_zero)


def _smallest_changed(trained: NDArray[Any], base: NDArray[Any]) -> float:
    """Return the least magnitude above zero among a training's changes and their results."""
    new = _flat(trained)
    smallest = math.inf
    for span, block in changes(trained, base):
        sizes = np.abs(block, out=block)
        np.minimum(sizes, np.abs(new[span]), out=sizes, where=new[span] != 0)
        smallest = float(sizes.min(initial=smallest, where=sizes > 0))
    return smallest


def _rounded_up(bound: float) -> int:
    """Return a bound as a word with three significant bits.

    If a member drops out after the survey, an exact bound could give its arrays of one number away.
    """
    fraction, exponent = math.frexp(bound)
    return math.ceil(Fraction(math.ldexp(math.ceil(8 * fraction), exponent - 3)) * ONE)


def _flat(array: NDArray[Any]) -> NDArray[Any]:
    flat = np.ascontiguousarray(array).reshape(-1)
    return flat.view(flat.real.dtype) if array.dtype.kind == "c" else flat


def _peak(array: NDArray[Any]) -> float:
    """Return the largest magnitude, without copying the array; ``LARGEST`` if it is not finite."""
    peak = float(max(array.max(initial=0), -array.min(initial=0)))
    return peak if peak < LARGEST else LARGEST


def _has_negative(array: NDArray[Any]) -> bool:
    return bool(array.flat[:_FIRST].min(initial=0) < 0 or array.min(initial=0) < 0)


def changes(trained: NDArray[Any], base: NDArray[Any]) -> Iterator[tuple[slice, Floats]]:
    """Yield ``trained - base`` in blocks that fit into the processor's cache."""
    new, old = _flat(trained), _flat(base)
    for start in range(0, old.size, BLOCK):
        span = slice(start, start + BLOCK)
        with np.errstate(invalid="ignore", over="ignore"):
            block = np.subtract(new[span], old[span], dtype=np.float64)
        if np.isnan(block).any():  # a mask has infinities that stay as they are
            block[new[span] == old[span]] = 0.0
        yield span, block


def _add_steps(base: NDArray[Any], integers: NDArray[Any], unit: float) -> NDArray[Any]:
    """Return ``base + unit * integers`` in the dtype of ``base``."""
    old = _flat(base)
    new = np.empty_like(old)
    for start in range(0, old.size, BLOCK):
        span = slice(start, start + BLOCK)
        change = integers[span] * unit
        if base.dtype.kind in "fc":
            new[span] = np.add(change, old[span], out=change)
        else:  # in integers, since a float would lose the last bits of large ones
            new[span] = old[span].astype(np.int64) + np.rint(change).astype(np.int64)
    return new.view(base.dtype).reshape(base.shape)
