"""Fast non-cryptographic checksums, which show whether two nodes have the same model.

Unlike the SHA-256 of :func:`.content_digest`, they can be forged. Use them only where a dishonest
sender would gain nothing from that, because it could send a false model anyway.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from .models import Model, content_digest

_MAX_BYTES_PER_CALL = 1 << 30


def quick_digest(model: Model) -> str:
    """Return a digest of a model's names, shapes, dtypes and values."""
    checksums = {}
    for name, array in model.items():
        tag = checksum([np.ascontiguousarray(array).reshape(-1).view("u1").data])
        checksums[repr((name, array.shape, array.dtype.name))] = np.frombuffer(tag, np.uint8)
    return content_digest(checksums)


def checksum(pieces: Iterable[bytes | memoryview]) -> bytes:
    """Return a 128-bit GMAC with a fixed, known key, which is ten times as fast as SHA-256."""
    mac = Cipher(algorithms.AES(bytes(16)), modes.GCM(bytes(12))).encryptor()
    for piece in pieces:
        for start in range(0, len(piece), _MAX_BYTES_PER_CALL):
            mac.authenticate_additional_data(memoryview(piece)[start : start + _MAX_BYTES_PER_CALL])
    mac.finalize()
    return mac.tag
