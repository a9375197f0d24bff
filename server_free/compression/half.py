"""Quantizers with two bytes per number: IEEE half precision and bfloat16.

bfloat16 is the upper half of a float32 (Kalamkar et al. 2019, arXiv:1905.12322). numpy does not
have it. Stochastic rounding adds random bits to the low bits before they are truncated, so that a
number is rounded up with the probability that makes its expected value exact.

The classes implement the :class:`.Quantizer` protocol. Their argument ``bits`` is a stream of
random 64-bit words, or None to round to nearest.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.support.rng import Words

Array = NDArray[np.generic]

PIECE = 1 << 15
"""Numbers that are converted at a time, few enough for the processor's cache."""

WORD = 4
"""Numbers that are rounded with the bits of one random word."""

_FP16_SMALL = 2.0**-20
"""Below this magnitude, half precision has errors of more than 3 %."""


@dataclass(frozen=True)
class _Half:
    """A format with one element per number. Arrays of up to ``max_exact`` numbers stay exact."""

    max_exact: int = 0

    unit: ClassVar[int] = WORD
    has_error_floor: ClassVar[bool] = False

    def size(self, count: int) -> int:
        """Return ``count``."""
        return count

    def allows_size(self, size: int, count: int) -> bool:
        """Return whether there is one element for each number."""
        return size == count


class Float16(_Half):
    """IEEE binary16: 11 significant bits, magnitudes up to 65504.

    The relative error is at most 2^-11 when rounding to nearest, and less than 2^-10 when rounding
    stochastically. Near 0, numbers are always rounded to nearest, with an error of up to 2^-25.
    """

    name: ClassVar[str] = "fp16"
    dtype: ClassVar[np.dtype[np.generic]] = np.dtype("<f2")
    description: ClassVar[str] = "each number moves by up to 0.1 % of itself"

    def for_values(self, values: Array) -> Float16 | BFloat16:
        """Return bfloat16 if a number is too large, or if more than one in 1000 is too small.

        Ordinary weights have a few such small numbers by chance.
        """
        num_small = 0
        for piece in pieces(len(values)):
            magnitudes = np.abs(values[piece])
            if magnitudes.max() > np.finfo(np.float16).max:
                return BFloat16(self.max_exact)
            num_small += int(np.count_nonzero((magnitudes < _FP16_SMALL) & (magnitudes > 0)))
        return BFloat16(self.max_exact) if 1000 * num_small > len(values) else self

    def encode(self, values: Array, bits: Words | None, weights: Array | None = None) -> Array:
        """Return the numbers as float16; raises ``OverflowError`` for magnitudes above 65504."""
        coded = np.empty(len(values), self.dtype)
        for piece in pieces(len(values)):
            with np.errstate(over="ignore"):
                if bits is None:
                    coded[piece] = values[piece]
                else:
                    words = _as_words(values[piece])
                    words += sixteen_bits(bits, len(words)) >> 3
                    words &= ~np.uint32(0x1FFF)
                    coded[piece] = words.view(np.float32)
        if _any_non_finite(coded.view("<u2"), 0x7C00):
            raise OverflowError("65504")
        return coded

    def decode(self, coded: Array, count: int, dtype: np.dtype[np.generic]) -> Array:
        """Return the numbers without further rounding."""
        return coded.astype(dtype)


class BFloat16(_Half):
    """bfloat16: 8 significant bits, magnitudes up to 3.38e38 as in float32.

    The relative error is at most 2^-8 when rounding to nearest (ties to even), and less than 2^-7
    when rounding stochastically. A float64 is first rounded to float32.
    """

    name: ClassVar[str] = "bf16"
    dtype: ClassVar[np.dtype[np.generic]] = np.dtype("<u2")
    description: ClassVar[str] = "each number moves by up to 0.8 % of itself"

    def for_values(self, values: Array) -> BFloat16:
        """Return this format, which is equally precise for all magnitudes."""
        return self

    def encode(self, values: Array, bits: Words | None, weights: Array | None = None) -> Array:
        """Return the rounded upper halves of the numbers' float32 representation."""
        coded = np.empty(len(values), self.dtype)
        for piece in pieces(len(values)):
            words = _as_words(values[piece])
            words += _half_up_to_even(words) if bits is None else sixteen_bits(bits, len(words))
            words >>= 16
            coded[piece] = words
        if _any_non_finite(coded, 0x7F80):
            raise OverflowError("3.38e38")
        return coded

    def decode(self, coded: Array, count: int, dtype: np.dtype[np.generic]) -> Array:
        """Return the numbers without further rounding."""
        decoded = np.empty(count, dtype)
        for piece in pieces(count):
            words = coded[piece].astype(np.uint32)
            words <<= 16
            decoded[piece] = words.view(np.float32)
        return decoded


def pieces(count: int) -> Iterator[slice]:
    """Yield slices of ``range(count)`` so short that intermediate results stay in the cache."""
    return (slice(start, start + PIECE) for start in range(0, count, PIECE))


def sixteen_bits(bits: Words, count: int) -> NDArray[np.uint16]:
    """Return (count,) random 16-bit numbers, four from each word."""
    return bits(-(-count // WORD)).astype("<u8", copy=False).view("<u2")[:count]


def _as_words(values: Array) -> NDArray[np.uint32]:
    """Return a copy of the values' float32 representation as integers."""
    with np.errstate(over="ignore"):
        return values.astype(np.float32).view(np.uint32)


def _half_up_to_even(words: NDArray[np.uint32]) -> NDArray[np.uint32]:
    """Return the addend that rounds the upper half of each word to nearest, ties to even."""
    rounding: NDArray[np.uint32] = words >> np.uint32(16)
    rounding &= 1
    rounding += 0x7FFF
    return rounding


def _any_non_finite(words: Array, mask: int) -> bool:
    """Return True if a 16-bit number has all exponent bits set, that is, is infinite or NaN."""
    halves = words.view("<u2")
    return any(bool(((halves[piece] & mask) == mask).any()) for piece in pieces(len(halves)))
