"""The *survey*: a first secure sum, from which the members choose the integers for their updates.

A member with the weight n that has trained z into h adds four words for each array: its largest
``|n (h - z)|`` and ``|n h|``, the inverse of its smallest ``|n h|`` above zero, and some counts.
All are rough. If a member drops out after the survey, exact ones could give its small arrays away.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from flwr_gossip.server_free.compression.block_int8 import BLOCK

from .codings import Array, spans

WORDS = 4
"""The words for each array."""

FEW = BLOCK
"""Arrays with fewer numbers are too short for statistics, and to be worth compressing."""

_LINEAR = 88  # a word is proportional to a magnitude from 2^-88 to 2^88
_SQUEEZE = 40  # beyond that, one bit of it stands for so many, which covers all of float64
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
    """Many of its numbers have become zero."""
    spikiness: int = 0
    """The largest change, in quarters of the largest one in a typical block of a codec."""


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

    def words(self, untied: bool, negative: bool, infinite: bool) -> tuple[int, ...]:
        """Return the words, with the answers that :func:`measure` cannot give."""
        packed = 0
        for count in reversed((untied, negative, infinite, *self.counts[3:])):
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
        if new.size >= FEW:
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
    is_pruned = 128 * (ratios.size - kept.size) > new.size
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
    if is_tight(total):
        return fraction, exponent
    knee = _LINEAR if exponent > 0 else -_LINEAR
    return 0.5, knee + _SQUEEZE * (exponent - knee) + 1


def is_tight(total: int) -> bool:
    """Return whether a sum of words is proportional to the sum of their magnitudes."""
    return 1 << (_POINT - _LINEAR) <= total <= 1 << (_POINT + _LINEAR)
