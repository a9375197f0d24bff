"""Quantizers with a byte or half a byte per number: integers in blocks that share a scale.

It follows T. Dettmers et al., "8-bit Optimizers via Block-wise Quantization", ICLR 2022,
arXiv:2110.02861, but with evenly spaced levels. The encoded array has the float32 scales of all
blocks, followed by the integers.

These levels lose the small numbers of a block, so the codecs use :mod:`.tapered` for all but short
arrays of similar numbers. Models that earlier releases have stored are in these formats.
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
    """An int8 times the scale of its block, which is the block's largest magnitude / 127.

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
    _top: ClassVar[np.float32] = np.float32(127)
    _per_byte: ClassVar[int] = 1

    def size(self, count: int) -> int:
        """Return the size of scales and numbers in bytes."""
        return 4 * num_blocks(count) + -(-count // self._per_byte)

    def allows_size(self, size: int, count: int) -> bool:
        """Return whether that is the size of ``count`` numbers."""
        return size == self.size(count)

    def for_values(self, values: Array) -> BlockInt8:
        """Return this format."""
        return self

    def encode(self, values: Array, bits: Words | None, weights: Array | None = None) -> Array:
        """Return scales and numbers as bytes."""
        coded = np.empty(self.size(len(values)), np.uint8)
        scales, codes = _parts(coded, len(values))
        for piece in pieces(len(values)):
            found, levels = scaled(in_blocks(values[piece]), self._top)
            scales[piece.start // BLOCK : piece.stop // BLOCK] = found
            target = codes[piece]
            target[:] = self._packed(levels, bits)[: len(target)]
        return coded

    def decode(self, coded: Array, count: int, dtype: np.dtype[np.generic]) -> Array:
        """Return the numbers, level times scale, computed in float32."""
        scales, codes = _parts(coded, count)
        decoded = np.empty(count, dtype)
        for piece in pieces(count):
            packed = codes[piece.start // self._per_byte : piece.stop // self._per_byte]
            levels = in_blocks(self._unpacked(packed))
            levels *= scales[piece.start // BLOCK : piece.stop // BLOCK, None]
            decoded[piece] = levels.reshape(-1)[: count - piece.start]
        return decoded

    def _packed(self, levels: NDArray[np.float32], bits: Words | None) -> NDArray[np.int8]:
        """Round the levels, (b, BLOCK), which are overwritten, and return them as bytes."""
        if bits is None:
            np.rint(levels, out=levels)
        else:
            levels += sixteen_bits(bits, levels.size).reshape(levels.shape) * np.float32(2.0**-16)
            np.floor(levels, out=levels)
        np.clip(levels, -self._top, self._top, out=levels)
        return levels.astype(np.int8).reshape(-1)

    def _unpacked(self, codes: NDArray[np.int8]) -> NDArray[np.int8]:
        return codes


class BlockInt4(BlockInt8):
    """The levels -7 to 7, of which a byte has two: the first one in its low four bits.

    It is only decoded, for the updates that release 0.8 has stored.
    """

    name: ClassVar[str] = "block-int4"
    description: ClassVar[str] = (
        f"each number moves by up to 15 % of the largest of the {BLOCK} in its block"
    )
    _per_byte: ClassVar[int] = 2

    def for_values(self, values: Array) -> BlockInt8:
        """Return the format with whole bytes, since nothing new is encoded in this one."""
        return BlockInt8()

    def _unpacked(self, codes: NDArray[np.int8]) -> NDArray[np.int8]:
        pairs = codes.view(np.uint8).astype(np.uint16)
        spread = (pairs << 4 | pairs << 8).astype("<u2", copy=False)
        return spread.view(np.int8) >> 4  # the shift to the right keeps the sign


def num_blocks(count: int) -> int:
    """Return the number of blocks for ``count`` numbers."""
    return -(-count // BLOCK)


def _parts(coded: Array, count: int) -> tuple[NDArray[np.float32], NDArray[np.int8]]:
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
    # Magnitudes have the order of their bits, and numpy compares integers faster.
    magnitudes = np.abs(blocks).reshape(-1).view(np.int32)
    return np.maximum.reduceat(magnitudes, np.arange(0, blocks.size, BLOCK)).view(np.float32)


def scaled(
    blocks: NDArray[np.float32], top: np.float32
) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Return the scales, (b,), and the unrounded levels, (b, BLOCK) in -top..top, of b blocks."""
    peaks = peaks_of(blocks)
    if not np.isfinite(peaks).all():
        raise OverflowError("3.4e38")
    tiny = peaks <= _TINY
    scales = np.where(tiny, np.float32(0), peaks / top)
    return scales, blocks * np.where(tiny, np.float32(0), top / np.maximum(peaks, _TINY))[:, None]
