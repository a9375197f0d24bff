"""Block-wise linear quantization to 8 or 4 bits: integer *levels* times a scale for each block.

It follows T. Dettmers et al., "8-bit Optimizers via Block-wise Quantization", ICLR 2022,
arXiv:2110.02861, but with evenly spaced levels. The encoded array has the float32 scales of all
blocks, followed by the integers.

Evenly spaced levels lose the small numbers of a block, so the codecs use :mod:`.tapered`, except
for short arrays of similar numbers. Models that earlier releases have stored are also in this
module's formats. The classes implement the :class:`.Quantizer` protocol.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.support.rng import Words

from .half import Array, pieces, sixteen_bits

BLOCK = 256
"""Numbers that share a scale, which adds 1.6 % to their size. Larger blocks are less precise."""

_TINY = np.float32(2.0**-100)
"""A block without larger magnitudes is encoded as zeros, since its scale has no finite inverse."""


class BlockInt8:
    """Stores a number as an int8 times its block's scale, which is the largest magnitude / 127.

    The error is at most half the scale when rounding to nearest, and less than the scale when
    rounding stochastically, plus up to 2^-100. Magnitudes can be up to 3.4e38, as in float32.
    """

    name: ClassVar[str] = "block-int8"
    dtype: ClassVar[np.dtype[np.generic]] = np.dtype(np.uint8)
    unit: ClassVar[int] = BLOCK
    has_error_floor: ClassVar[bool] = True
    max_exact: ClassVar[int] = 0
    description: ClassVar[str] = (
        f"each number moves by up to 0.8 % of the largest of the {BLOCK} in its block"
    )
    _max_level: ClassVar[np.float32] = np.float32(127)
    _per_byte: ClassVar[int] = 1

    def size(self, count: int) -> int:
        """Return the size of scales and numbers in bytes."""
        return 4 * num_blocks(count) + -(-count // self._per_byte)

    def allows_size(self, size: int, count: int) -> bool:
        """Return whether ``size`` is the encoded size of ``count`` numbers."""
        return size == self.size(count)

    def for_values(self, values: Array) -> BlockInt8:
        """Return this format."""
        return self

    def encode(self, values: Array, bits: Words | None, weights: Array | None = None) -> Array:
        """Return scales and numbers as bytes."""
        coded = np.empty(self.size(len(values)), np.uint8)
        scales, codes = _split(coded, len(values))
        for piece in pieces(len(values)):
            piece_scales, levels = scaled(in_blocks(values[piece]), self._max_level)
            scales[piece.start // BLOCK : piece.stop // BLOCK] = piece_scales
            target = codes[piece]
            target[:] = self._pack(levels, bits)[: len(target)]
        return coded

    def decode(self, coded: Array, count: int, dtype: np.dtype[np.generic]) -> Array:
        """Return the numbers, level times scale, computed in float32."""
        scales, codes = _split(coded, count)
        decoded = np.empty(count, dtype)
        for piece in pieces(count):
            packed = codes[piece.start // self._per_byte : piece.stop // self._per_byte]
            levels = in_blocks(self._unpack(packed))
            levels *= scales[piece.start // BLOCK : piece.stop // BLOCK, None]
            decoded[piece] = levels.reshape(-1)[: count - piece.start]
        return decoded

    def _pack(self, levels: NDArray[np.float32], bits: Words | None) -> NDArray[np.int8]:
        """Round the (b, BLOCK) levels in place, stochastically if given ``bits``; return bytes."""
        if bits is None:
            np.rint(levels, out=levels)
        else:
            levels += sixteen_bits(bits, levels.size).reshape(levels.shape) * np.float32(2.0**-16)
            np.floor(levels, out=levels)
        np.clip(levels, -self._max_level, self._max_level, out=levels)
        return levels.astype(np.int8).reshape(-1)

    def _unpack(self, codes: NDArray[np.int8]) -> NDArray[np.int8]:
        return codes


class BlockInt4(BlockInt8):
    """Packs two levels from -7 to 7 into each byte, the first level in the low four bits.

    It is only decoded, for the updates that release 0.8 has stored.
    """

    name: ClassVar[str] = "block-int4"
    description: ClassVar[str] = (
        f"each number moves by up to 15 % of the largest of the {BLOCK} in its block"
    )
    _per_byte: ClassVar[int] = 2

    def for_values(self, values: Array) -> BlockInt8:
        """Return the 8-bit format, since the 4-bit format is only decoded."""
        return BlockInt8()

    def _unpack(self, codes: NDArray[np.int8]) -> NDArray[np.int8]:
        pairs = codes.view(np.uint8).astype(np.uint16)
        spread = (pairs << 4 | pairs << 8).astype("<u2", copy=False)
        return spread.view(np.int8) >> 4  # the shift to the right keeps the sign


def num_blocks(count: int) -> int:
    """Return the number of blocks for ``count`` numbers."""
    return -(-count // BLOCK)


def _split(coded: Array, count: int) -> tuple[NDArray[np.float32], NDArray[np.int8]]:
    """Return views of the scales and of the levels in an encoded array."""
    split = 4 * num_blocks(count)
    return coded[:split].view("<f4"), coded[split:].view(np.int8)


def in_blocks(values: Array) -> NDArray[np.float32]:
    """Return the values as rows of ``BLOCK`` float32; the last row is padded with zeros."""
    with np.errstate(over="ignore"):
        if len(values) % BLOCK == 0:
            return values.astype(np.float32, copy=False).reshape(-1, BLOCK)
        blocks = np.zeros(num_blocks(len(values)) * BLOCK, np.float32)
        blocks[: len(values)] = values
    return blocks.reshape(-1, BLOCK)


def peaks_of(blocks: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return the largest magnitude of each of b blocks, (b,)."""
    # Non-negative floats sort like their bit patterns, and numpy compares integers faster.
    magnitudes = np.abs(blocks).reshape(-1).view(np.int32)
    return np.maximum.reduceat(magnitudes, np.arange(0, blocks.size, BLOCK)).view(np.float32)


def scaled(
    blocks: NDArray[np.float32], limit: np.float32
) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Return the scales, (b,), and the unrounded levels, (b, BLOCK) in -limit..limit."""
    peaks = peaks_of(blocks)
    if not np.isfinite(peaks).all():
        raise OverflowError("3.4e38")
    tiny = peaks <= _TINY
    scales = np.where(tiny, np.float32(0), peaks / limit)
    return scales, blocks * np.where(tiny, np.float32(0), limit / np.maximum(peaks, _TINY))[:, None]
