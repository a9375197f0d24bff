"""The *survey*: a first secure sum, from which the members choose the integers for their updates.

A member with the weight n that has trained z into h adds four words for each array: its largest
``|n (h - z)|`` and ``|n h|``, the inverse of its smallest ``|n h|`` above zero, and some counts.
All are rough. If a member drops out after the survey, exact ones could give its small arrays away.

Updates may cancel, so these words do not tell how far the mean moves. With an update codec, a
member therefore also adds a count-sketch of each weighted update that may be rounded. Sketches are
linear, so their sum measures the step of the mean before any member has rounded its update.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from flwr_gossip.server_free.arrays.sketches import sketch
from flwr_gossip.server_free.compression.block_int8 import BLOCK

from .codings import Array, Floats, spans
from .masks import MODULUS, signed

WORDS = 4
"""The words for each array."""

SKETCH_WORDS = 16
"""The words for a sketch, with two buckets in each. It gives a norm within about 13 %."""

WORD_EXCESS = 1.25
"""The factor by which a word can exceed its value."""

_LANE = 128  # the bits of a bucket
_LANE_POINT = 64  # the bit of a bucket that stands for 1

_LINEAR = 88  # a word is proportional to a magnitude from 2^-88 to 2^88
_SQUEEZE = 40  # beyond that, one bit of it stands for so many, which covers all of float64
_MEMBER_BITS = 16
_POINT = 123  # the bit of a word that stands for 1
_INVERSE = -64  # the inverse of a smallest number is stored times 2 to this power
_COUNT_BITS = 32
_MOST_SPIKY = 1 << 16
_SAMPLE_BLOCKS = 16


class Counts(NamedTuple):
    """A member's answers about one array, or their sums. They share one word."""

    untied: int = 0
    """It differs from the array that had the same bits at the start."""
    negative: int = 0
    """It has a negative number, and had none at the start."""
    infinite: int = 0
    """Its infinities are not those of the start."""
    shrunk: int = 0
    """More of its numbers have come close to zero than chance explains."""
    pruned: int = 0
    """Many of its numbers have become zero, or next to nothing."""
    spikiness: int = 0
    """The largest change, in quarters of the largest one in a typical block of a codec."""
    grown: int = 0
    """A zero of the start has changed. Only arrays with a sketch are checked."""


class Findings(NamedTuple):
    """The words for one array, of a member or of the sum; see :func:`magnitude`."""

    change: int = 0
    peak: int = 0
    inverse: int = 0
    counts: Counts = Counts()

    @staticmethod
    def of(words: Sequence[int]) -> Findings:
        """Return the findings in the result of :meth:`words`, or in a sum of such results."""
        change, peak, inverse, packed = words
        shifts = range(0, _COUNT_BITS * len(Counts._fields), _COUNT_BITS)
        counts = Counts(*((packed >> shift) % (1 << _COUNT_BITS) for shift in shifts))
        return Findings(change, peak, inverse, counts)

    def words(self, untied: bool, negative: bool, infinite: bool, grown: bool) -> tuple[int, ...]:
        """Return the words, with the answers that :func:`measure` cannot give."""
        packed = 0
        for count in reversed((untied, negative, infinite, *self.counts[3:-1], grown)):
            packed = packed << _COUNT_BITS | count
        return self.change, self.peak, self.inverse, packed

    @property
    def smallest(self) -> int:
        """An exponent of two that no weighted number is below, unless it is zero."""
        return _INVERSE - magnitude(self.inverse)[1]


def measure(new: Array, old: Array, weight: float) -> Findings | None:
    """Return the findings for flat floats, or None if ``new`` has one that is not finite."""
    change = peak = 0.0
    smallest = math.inf
    ratios = []
    for span in spans(new.size):
        sizes = np.abs(new[span])
        largest, least = float(sizes.max()), float(sizes.min())
        if not math.isfinite(largest):
            return None
        peak = max(peak, largest)
        smallest = min(smallest, least or float(np.where(sizes > 0, sizes, np.inf).min()))
        difference = new[span] - old[span]
        change = max(change, float(np.abs(difference, out=difference).max()))
        if new.size >= BLOCK:  # fewer numbers are too few for statistics
            before = np.abs(old[span], out=difference)
            shrunk = np.flatnonzero(4 * sizes < before)
            ratios.append(np.divide(sizes[shrunk], before[shrunk], dtype=np.float64))
    counts = Counts()
    if ratios and change:
        counts = _counts(np.concatenate(ratios), new, old, change, peak)
    if change < math.inf:
        change_word = word(change, weight)
    else:  # the difference has overflowed
        change_word = word(max(peak, float(np.abs(old).max())), 2 * weight)
    inverse = 0
    if peak:
        exponent = _INVERSE + 2 - math.frexp(smallest)[1] - math.frexp(weight)[1]
        inverse = _word(4, -(-exponent // 4) * 4 + 1)  # a power of 16 is precise enough
    return Findings(change_word, word(peak, weight), inverse, counts)


def _counts(ratios: Array, new: Array, old: Array, change: float, peak: float) -> Counts:
    """Return the counts for an array; ``ratios`` has ``|h / z|`` if that is below a quarter."""
    kept = np.sort(ratios[ratios > 0])
    # By chance, at most about n r of n numbers land within a fraction r of their start from zero.
    # The margin is wide for the first few, so that about one array in 10,000 is a false alarm.
    rank = np.arange(1.0, kept.size + 1)
    is_shrunk = bool((kept * new.size * (2 + 8192 / (rank * rank * rank)) < rank).any())
    is_pruned = 128 * int(np.count_nonzero(ratios < 1 / 256)) > new.size
    whole = new.size // BLOCK * BLOCK
    after, before = new[:whole].reshape(-1, BLOCK), old[:whole].reshape(-1, BLOCK)
    ratio = math.inf
    for stride in (len(after) // _SAMPLE_BLOCKS | 1, 1):  # a sample can miss a sparse change
        peaks = np.abs(after[::stride] - (0 if peak < change else before[::stride])).max(axis=1)
        if typical := sorted(filter(None, peaks.tolist())):
            ratio = 4 * min(peak, change) / typical[(len(typical) - 1) // 2]
            break
    fraction, exponent = math.frexp(min(_MOST_SPIKY, ratio))
    spikiness = math.ceil(math.ldexp(math.ceil(8 * fraction), exponent - 3))
    return Counts(shrunk=is_shrunk, pruned=is_pruned, spikiness=spikiness)


def sketch_words(new: Array, old: Array, weight: float, findings: Findings) -> list[int]:
    """Return the sketch of a weighted update, in fixed point."""
    # Multiples of the start do not count, and a small reply would be lost in its difference.
    update = new if findings.peak < findings.change else new - old
    buckets = np.nan_to_num(_sketch(update) * weight * 2.0**_LANE_POINT)
    pairs = buckets.reshape(-1, 2).tolist()
    return [(int(low) + (int(high) << _LANE)) % MODULUS for low, high in pairs]


def step_norm(words: Sequence[int], old: Array, bound: float, size: int) -> float:
    """Return the norm of the sum of ``size`` updates from their sketches; 0 if it is out of range.

    No number of the sum exceeds ``bound``. The part along the start is left out, since a strategy
    may subtract it, as from replies that are a multiple of the weights.
    """
    if bound * old.size >= 2.0 ** (_LANE - _LANE_POINT - 2):
        return 0.0
    lanes = []
    for total in words:
        high, low = divmod(signed(total % MODULUS) + (1 << _LANE - 1), 1 << _LANE)
        lanes += [low - (1 << _LANE - 1), high]
    step, start = np.array(lanes, np.float64), _sketch(old)
    # All members must get the same bits, which numpy's sums do not promise.
    if 0 < (length := math.sqrt(math.fsum(start * start))) < math.inf:
        start /= length
        step -= math.fsum(step * start) * start
    truncation = size * len(lanes)
    return math.ldexp(max(0.0, math.sqrt(math.fsum(step * step)) - truncation), -_LANE_POINT)


def _sketch(numbers: Array) -> Floats:
    buckets = sketch({"": numbers}, seed=0)
    return np.bincount(np.arange(buckets.size) % (2 * SKETCH_WORDS), buckets).astype(np.float64)


def word(value: float, weight: float = 1.0) -> int:
    """Return ``value * weight``, which need not fit into a float, rounded up to three bits."""
    if not value:
        return 0
    (first, high), (second, low) = math.frexp(value), math.frexp(weight)
    fraction, exponent = math.frexp(first * second)
    return _word(math.ceil(8 * fraction), exponent + high + low)


def _word(eighths: int, exponent: int) -> int:
    if -_LINEAR < exponent <= _LINEAR:
        return eighths << (_POINT + exponent - 3)
    knee = _LINEAR if exponent > 0 else -_LINEAR
    return 1 << (_POINT + knee - (knee - exponent) // _SQUEEZE)


def magnitude(total: int) -> tuple[float, int]:
    """Return the fraction and the exponent of a bound on the magnitudes in a sum of words.

    The bound is tight if :func:`is_tight` holds. Otherwise it may be far too large.
    """
    fraction, exponent = math.frexp(total / (1 << _POINT))
    if 1 << (_POINT - _LINEAR) <= total <= 1 << (_POINT + _LINEAR):
        return fraction, exponent
    knee = _LINEAR if exponent > 0 else -_LINEAR
    return 0.5, knee + _SQUEEZE * (exponent - knee) + 1


def least_exponent(total: int, size: int) -> int:
    """Return an exponent of two that the sum behind ``size`` words is not far below."""
    excess = 1 if is_tight(total) else _SQUEEZE * (size.bit_length() + 2)
    return magnitude(total)[1] - excess


def is_tight(total: int) -> bool:
    """Return whether a sum of words is proportional to the sum of their magnitudes."""
    # Many words below the linear range add up to one that is in it.
    return 1 << (_POINT - _LINEAR + _MEMBER_BITS) <= total <= 1 << (_POINT + _LINEAR)
