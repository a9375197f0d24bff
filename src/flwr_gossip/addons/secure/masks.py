"""The integer vectors of secure aggregation, and the pseudorandom masks that hide them.

A vector's *head* holds wide integers, such as weights and metrics, and its *body* the quantized
model update. All primitives come from ``cryptography``.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from numpy.typing import NDArray

SECRET_BYTES = 32

WORD_BYTES = 32
MODULUS = 1 << 8 * WORD_BYTES
"""The words of a vector's head are added modulo this number."""

_DOMAIN = b"flwr-gossip secure sum 1"

_ZEROS = memoryview(bytes(1 << 17))
"""Encrypting these zeros gives a mask. They are few enough for the processor's cache."""

Body = tuple[NDArray[Any], ...]
"""Flat arrays of unsigned integers; sums wrap around."""


class Vector(NamedTuple):
    """A member's input, or a sum: a few wide integers, and many narrow ones."""

    head: tuple[int, ...]
    body: Body = ()


class Partition(NamedTuple):
    """The division of a body among the ``members``: each adds up one part of each array."""

    members: tuple[int, ...] = ()
    arrays: tuple[tuple[str, int], ...] = ()
    """The dtype and the size of each array of the whole body."""

    @staticmethod
    def of(body: Body, members: tuple[int, ...]) -> Partition:
        """Return the partition of bodies of this shape."""
        return Partition(members, tuple((array.dtype.str, array.size) for array in body))

    def part(self, body: Body, owner: int) -> Body:
        """Return views of the part of a whole body that ``owner`` adds up."""
        return tuple(array[self._slice(owner, array.size)] for array in body)

    def is_part(self, body: Body, owner: int) -> bool:
        """Return whether ``body`` has the dtypes and sizes of the part that ``owner`` adds up."""
        slices = [(dtype, self._slice(owner, size)) for dtype, size in self.arrays]
        expected = [(dtype, span.stop - span.start) for dtype, span in slices]
        return [(array.dtype.str, array.size) for array in body] == expected

    def _slice(self, owner: int, size: int) -> slice:
        index, count = self.members.index(owner), len(self.members)
        return slice(size * index // count, size * (index + 1) // count)


def public_key(secret: bytes) -> bytes:
    """Return the X25519 public key for 32 secret bytes."""
    return X25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()


def shared_secret(secret: bytes, public: bytes) -> bytes:
    """Return the secret of a pair; raises ``ValueError`` unless :func:`is_public_key` holds."""
    theirs = X25519PublicKey.from_public_bytes(public)
    return X25519PrivateKey.from_private_bytes(secret).exchange(theirs)


def is_public_key(public: bytes) -> bool:
    """Return False for the few keys with which every pair's secret would be zero."""
    try:
        shared_secret(bytes(SECRET_BYTES), public)
    except ValueError:
        return False
    return True


def derive(material: bytes, purpose: str, context: bytes) -> bytes:
    """Derive 32 bytes by HKDF, which are independent for each purpose and context."""
    info = b"\0".join([_DOMAIN, purpose.encode(), context])
    return HKDF(SHA256(), SECRET_BYTES, None, info).derive(material)


def stream_of(key: bytes) -> CipherContext:
    """Return AES-256-CTR for a key that has no other use, so that the counter can start at zero."""
    return Cipher(algorithms.AES256(key), modes.CTR(bytes(16))).encryptor()


def masked(vector: Vector, added: Iterable[bytes], subtracted: Iterable[bytes]) -> Vector:
    """Return a vector plus or minus the masks of these keys; its body is changed in place."""
    head = vector.head
    streams = [
        (sign, operation, stream_of(key))
        for sign, operation, keys in ((1, np.add, added), (-1, np.subtract, subtracted))
        for key in keys
    ]
    for sign, _, stream in streams:
        words = head_from(stream.update(bytes(WORD_BYTES * len(head))))
        head = tuple((a + sign * b) % MODULUS for a, b in zip(head, words, strict=True))
    buffer = bytearray(len(_ZEROS) + 16)  # update_into wants room for one more block
    for array in vector.body:
        length = len(_ZEROS) // array.itemsize
        for start in range(0, array.size, length):
            block = array[start : start + length]
            mask = np.frombuffer(buffer, array.dtype.newbyteorder("<"), block.size)
            for _, operation, stream in streams:  # while the block is in the processor's cache
                stream.update_into(_ZEROS[: block.nbytes], buffer)
                operation(block, mask, out=block)
    return Vector(head, vector.body)


def added_up(vectors: Sequence[Vector]) -> Vector:
    """Return the sum of vectors of one shape, in new arrays."""
    head = tuple(sum(column) % MODULUS for column in zip(*(v.head for v in vectors), strict=True))
    body = tuple(array.copy() for array in vectors[0].body)
    for vector in vectors[1:]:
        for total, array in zip(body, vector.body, strict=True):
            total += array
    return Vector(head, body)


def signed(word: int) -> int:
    """Return the integer of least magnitude that a word of a head stands for."""
    return word - MODULUS if word >= MODULUS // 2 else word


def head_bytes(head: Iterable[int]) -> bytes:
    """Return the words of a head as bytes."""
    return b"".join(word.to_bytes(WORD_BYTES, "little") for word in head)


def head_from(data: bytes) -> tuple[int, ...]:
    """Return the words in the result of :func:`head_bytes`."""
    starts = range(0, len(data), WORD_BYTES)
    return tuple(int.from_bytes(data[at : at + WORD_BYTES], "little") for at in starts)
