"""Lossless entropy coding of quantized numbers and pruning masks, as raw DEFLATE (RFC 1951).

DEFLATE's Huffman codes do most of the work. Its string matching helps with runs, such as zeros.
"""

from __future__ import annotations

import zlib
from typing import Any

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import WireError

_library: Any
try:
    from isal import isal_zlib

    _library = isal_zlib
except ImportError:  # isal is three times as fast, but not built for all platforms
    _library = zlib

Bytes = NDArray[np.uint8]

_RAW_WBITS = -9
"""No header, and the smallest window: repetitions in noise are accidental, and cost bits."""


def deflate(data: Bytes) -> Bytes:
    """Compress contiguous bytes. The result's size depends on the library."""
    if _library is zlib:
        packer = zlib.compressobj(1, wbits=_RAW_WBITS, strategy=zlib.Z_RLE)
        return np.frombuffer(packer.compress(data.data) + packer.flush(), np.uint8)
    return np.frombuffer(_library.compress(data.data, 1, _RAW_WBITS), np.uint8)


def inflate(packed: Bytes, size: int) -> Bytes:
    """Decompress ``packed``; raises ``WireError`` unless it unpacks to exactly ``size`` bytes."""
    unpacker = _library.decompressobj(-zlib.MAX_WBITS)
    try:
        data = unpacker.decompress(packed.tobytes(), size + 1)  # guards against zip bombs
    except _library.error as error:
        raise WireError(f"its compressed numbers cannot be read: {error}") from None
    if len(data) != size or not unpacker.eof:
        raise WireError(f"its compressed numbers do not unpack to {size} bytes")
    return np.frombuffer(data, np.uint8)
