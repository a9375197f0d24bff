"""Quantizers with a byte or half a byte per number: integers in blocks that share a scale.

It follows T. Dettmers et al., "8-bit Optimizers via Block-wise Quantization", ICLR 2022,
arXiv:2110.02861, but with evenly spaced levels. The encoded array has the float32 scales of all
blocks, followed by the integers.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from ..rng import Words
from .half import Array, pieces, sixteen_bits

BLOCK = 256
"""Numbers that share a scale, which adds 1.6 % to their size. Larger blocks are less precise."""

_TINY = np.float32(2.0**-100)
"""A block without larger magnitudes is encoded as zeros, since its scale has no finite inverse."""


class BlockInt8:
    """An int8 times the scale of its block, which is the block's largest magnitude / 127.

    The error is at most half the scale when rounding to nearest, and less than the scale when
    rounding stochastically, plus up to 2^-100. Magnitudes can be up to 3.4e38, as in float32.
    """

    name: ClassVar[str] = "block-int8"
    dtype: ClassVar[np.dtype[np.generic]] = np.dtype(np.uint8)
    unit: ClassVar[int] = BLOCK
    has_error_floor: ClassVar[bool] = True
    description: ClassVar[str] = (
        f"each number moves by up to 0.8 % of the largest of the {BLOCK} in its block"
    )

    def size(self, count: int) -> int:
        """Return the size of scales and numbers in bytes."""
        return 4 * _num_blocks(count) + count

    def encode(self, values: Array, bits: Words | None) -> Array:
        """Return scales and numbers as bytes."""
        coded = np.empty(self.size(len(values)), np.uint8)
        scales, codes = _parts(coded, len(values))
        for piece in pieces(len(values)):
            blocks = _in_blocks(values[piece])
            first = piece.start // BLOCK
            found, levels = _quantized(blocks, bits, np.float32(127))
            scales[first : first + len(blocks)] = found
            codes[piece] = levels.reshape(-1)[: len(values) - piece.start]
        return coded

    def decode(self, coded: Array, count: int, dtype: np.dtype[np.generic]) -> Array:
        """Return the numbers, level times scale, computed in float32."""
        scales, codes = _parts(coded, count)
        decoded = np.empty(count, dtype)
        whole = count - count % BLOCK
        for piece in pieces(whole):
            levels = codes[:whole][piece].reshape(-1, BLOCK).astype(np.float32)
            first = piece.start // BLOCK
            levels *= scales[first : first + len(levels), None]
            decoded[:whole][piece] = levels.reshape(-1)
        if whole < count:
            decoded[whole:] = codes[whole:].astype(np.float32) * scales[-1]
        return decoded


class BlockInt4:
    """Like :class:`BlockInt8` with the levels -7 to 7, of which a byte has two.

    That is too coarse for models, but not for their updates.
    """

    name: ClassVar[str] = "block-int4"
    dtype: ClassVar[np.dtype[np.generic]] = np.dtype(np.uint8)
    unit: ClassVar[int] = BLOCK
    has_error_floor: ClassVar[bool] = True
    description: ClassVar[str] = (
        f"each number moves by up to 15 % of the largest of the {BLOCK} in its block"
    )

    def size(self, count: int) -> int:
        """Return the size of scales and numbers in bytes."""
        return 4 * _num_blocks(count) + (count + 1) // 2

    def encode(self, values: Array, bits: Words | None) -> Array:
        """Return scales and numbers as bytes; the first of two numbers is in the low four bits."""
        coded = np.empty(self.size(len(values)), np.uint8)
        scales, codes = _parts(coded, len(values))
        for piece in pieces(len(values)):
            found, levels = _quantized(_in_blocks(values[piece]), bits, np.float32(7))
            scales[piece.start // BLOCK :][: len(found)] = found
            pairs = levels.reshape(-1, 2)
            rest = codes[piece.start // 2 :]
            rest[: len(pairs)] = (pairs[:, 0] & 15 | pairs[:, 1] << 4)[: len(rest)]
        return coded

    def decode(self, coded: Array, count: int, dtype: np.dtype[np.generic]) -> Array:
        """Return the numbers, level times scale, computed in float32."""
        scales, codes = _parts(coded, count)
        wide = np.empty(scales.nbytes + count, np.uint8)
        wide_scales, levels = _parts(wide, count)
        wide_scales[:] = scales
        levels[0::2] = codes << 4 >> 4  # the shift to the right keeps the sign
        levels[1::2] = codes[: count // 2] >> 4
        return BlockInt8().decode(wide, count, dtype)


def _num_blocks(count: int) -> int:
    return -(-count // BLOCK)


def _parts(coded: Array, count: int) -> tuple[NDArray[np.float32], NDArray[np.int8]]:
    """Return views of the scales and of the levels in an encoded array."""
    split = 4 * _num_blocks(count)
    return coded[:split].view("<f4"), coded[split:].view(np.int8)


def _in_blocks(values: Array) -> NDArray[np.float32]:
    """Return the values as rows of ``BLOCK`` float32; the last row is padded with zeros."""
    with np.errstate(over="ignore"):
        if len(values) % BLOCK == 0:
            return values.astype(np.float32, copy=False).reshape(-1, BLOCK)
        blocks = np.zeros(_num_blocks(len(values)) * BLOCK, np.float32)
        blocks[: len(values)] = values
    return blocks.reshape(-1, BLOCK)


def _quantized(
    blocks: NDArray[np.float32], bits: Words | None, top: np.float32
) -> tuple[NDArray[np.float32], NDArray[np.int8]]:
    """Return the scales, (b,), and the levels, (b, BLOCK) in -top..top, of b blocks."""
    peaks = np.maximum(blocks.max(axis=1), -blocks.min(axis=1))
    if not np.isfinite(peaks).all():
        raise OverflowError("3.4e38")
    tiny = peaks <= _TINY
    scales = np.where(tiny, np.float32(0), peaks / top)
    levels = blocks * np.where(tiny, np.float32(0), top / np.maximum(peaks, _TINY))[:, None]
    if bits is None:
        np.rint(levels, out=levels)
    else:
        levels += sixteen_bits(bits, levels.size).reshape(levels.shape) * np.float32(2.0**-16)
        np.floor(levels, out=levels)
    np.clip(levels, -top, top, out=levels)
    return scales, levels.astype(np.int8)
