"""Serializes models into checksummed chunks, for sending between peers and for storing on disk.

A model's *buffer* has its tensors one after another, each aligned to 8 bytes and little-endian. The
buffer is cut into chunks, each with its CRC-32. A header lists the tensors' *specs*: name, shape
and dtype. :class:`Decoder` validates and deserializes the chunks as they arrive. Nodes in one
process skip the serialization, and pass a :class:`SharedModel`.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import ModelError, WireError

from .models import Model, ReadOnlyModel, TensorSpec, raw_metadata_of, read_only, signature

try:
    from isal.isal_zlib import crc32 as crc32
except ImportError:  # isal is faster but not built for all platforms
    from zlib import crc32 as crc32


CHUNK_BYTES = 1 << 18
"""Size of a chunk. At 30 kB/s one takes 9 s, less than the heartbeat timeout of 10 s."""
ALIGN_BYTES = 8
MAX_DIMENSIONS = 32
DTYPES = {
    name: np.dtype(name).newbyteorder("<")
    for name in (
        *("bool", "int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64"),
        *("float16", "float32", "float64", "complex64", "complex128"),
    )
}


@dataclass(frozen=True, slots=True)
class Chunk:
    """A piece of a model's buffer and its CRC-32."""

    data: bytes | memoryview
    crc32: int


class StoredChunks(Sequence[Chunk]):
    """Chunks that are stored elsewhere, such as on disk, and read on access.

    All chunks but the last have the same size.
    """

    @property
    def chunk_bytes(self) -> int:
        """The size of each chunk but the last, which may be shorter."""
        raise NotImplementedError

    @property
    def checksums(self) -> Sequence[int]:
        """The CRC-32 of each chunk."""
        raise NotImplementedError

    def joined(self, start: int, stop: int) -> bytes:
        """Return the bytes of the chunks ``start`` to ``stop - 1``."""
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class EncodedModel:
    """A serialized model: its tensor specs, the size of its buffer in bytes, and the chunks.

    ``metadata`` is the model's ``ReadOnlyModel.metadata``.
    """

    tensors: tuple[TensorSpec, ...]
    nbytes: int
    chunks: Sequence[Chunk]
    metadata: Mapping[str, str] = field(default_factory=dict)

    @property
    def chunk_bytes(self) -> int:
        """The size of each chunk but the last, which may be shorter."""
        if isinstance(self.chunks, StoredChunks):
            return self.chunks.chunk_bytes
        return len(self.chunks[0].data) if self.chunks else 0

    @property
    def checksums(self) -> Sequence[int]:
        """The CRC-32 of each chunk."""
        if isinstance(self.chunks, StoredChunks):
            return self.chunks.checksums
        return [chunk.crc32 for chunk in self.chunks]

    def same_bytes(self, other: EncodedModel) -> bool:
        """Return True if both models are equal bit for bit, even if their chunks differ in size."""
        if replace(self, chunks=()) != replace(other, chunks=()):
            return False
        if self.chunk_bytes == other.chunk_bytes:  # compare chunk by chunk, which saves memory
            return all(a.data == b.data for a, b in zip(self.chunks, other.chunks, strict=True))
        return b"".join(c.data for c in self.chunks) == b"".join(c.data for c in other.chunks)

    def encoded(self) -> EncodedModel:
        """Return this model itself, to match the interface of :class:`SharedModel`."""
        return self

    def decoded(self) -> ReadOnlyModel:
        """Return the arrays; see :func:`decode`."""
        return decode(self)


def encode(model: Model, chunk_bytes: int | None = CHUNK_BYTES) -> EncodedModel:
    """Serialize a model, as a single chunk if ``chunk_bytes`` is None. The arrays are copied.

    Raises
    ------
    ModelError
        If a tensor has a dtype that is not in ``DTYPES`` or a name that is not text.
    """
    tensors, nbytes, chunks = stream(model, chunk_bytes)
    copies = tuple(Chunk(bytes(chunk.data), chunk.crc32) for chunk in chunks)
    return EncodedModel(tensors, nbytes, copies, raw_metadata_of(model))


def stream(
    model: Model, chunk_bytes: int | None = CHUNK_BYTES
) -> tuple[tuple[TensorSpec, ...], int, Iterator[Chunk]]:
    """Return the specs, the size and an iterator of chunks; a lazy :func:`encode`.

    The chunks may be views of the arrays, which must not change while they are in use.
    """
    specs = signature(model)
    nbytes = encoded_bytes(specs)
    pieces = _split_buffer(model, chunk_bytes or nbytes + 1)
    return specs, nbytes, (Chunk(piece, crc32(piece)) for piece in pieces)


@lru_cache(maxsize=64)
def encoded_bytes(tensors: tuple[TensorSpec, ...]) -> int:
    """Return the size of the buffer; raises ``ModelError`` as :func:`encode` does."""
    for spec in tensors:
        if spec.dtype not in DTYPES or len(spec.shape) > MAX_DIMENSIONS:
            raise ModelError(
                f"tensor {spec.name!r} has dtype {spec.dtype} and {len(spec.shape)} dimensions, "
                f"but must have one of the dtypes {[*DTYPES]} and at most {MAX_DIMENSIONS} "
                "dimensions. Convert the tensor before you return it."
            )
        try:
            spec.name.encode()
        except UnicodeEncodeError as error:
            raise ModelError(f"tensor name {spec.name!r} is not valid Unicode text") from error
    return tensor_offsets(tensors)[-1]


def decode(encoded: EncodedModel) -> ReadOnlyModel:
    """Return the arrays of a serialized model; a single chunk is not copied.

    Raises
    ------
    WireError
        If the chunks are damaged, too short or too long, or the specs are invalid.
    """
    check_specs(encoded.tensors, encoded.nbytes, max_bytes=encoded.nbytes)
    decoder = Decoder(encoded.tensors, encoded.nbytes)
    for chunk in encoded.chunks:
        decoder.feed(chunk)
    return decoder.finish(encoded.metadata)


def joined(chunks: Sequence[Chunk], start: int, stop: int) -> bytes:
    """Return the bytes of ``chunks[start:stop]``."""
    if isinstance(chunks, StoredChunks):
        return chunks.joined(start, stop)
    return b"".join(chunk.data for chunk in chunks[start:stop])


@dataclass(slots=True)
class Decoder:
    """Deserializes a model from chunks that arrive one by one.

    The methods raise ``WireError`` if the data differ from what the sender has stated.

    Parameters
    ----------
    tensors : Sequence[TensorSpec]
        Tensor specs that the sender states, after :func:`check_specs`.
    nbytes : int
        Size of the buffer. It is allocated when the first chunk has arrived, so that a header alone
        cannot make this process allocate memory.
    into : Model (default: none)
        Writable arrays to decode into. They replace the buffer only if each tensor has a
        C-contiguous array of its name, shape and dtype. After an error they may have any content.
    """

    tensors: Sequence[TensorSpec]
    nbytes: int
    into: Model = field(default_factory=dict)
    _received: int = 0
    _buffer: bytes | memoryview | NDArray[np.uint8] = b""
    _is_in_place: bool = False
    _unfilled: deque[tuple[int, memoryview]] = field(default_factory=deque)
    """The destinations that are not yet filled, as (offset in the buffer, memory)."""

    def feed(self, chunk: Chunk) -> None:
        """Validate and add the next chunk."""
        end = self._received + len(chunk.data)
        if end > self.nbytes:
            raise WireError(
                f"the model has more than the {self.nbytes} bytes that its header states"
            )
        if crc32(chunk.data) != chunk.crc32:
            raise WireError(f"the chunk at byte {self._received} is damaged: its CRC-32 differs")
        if self._received == 0 and end == self.nbytes:
            # A single chunk is not copied, unless it is a view of memory that can change.
            is_constant = isinstance(getattr(chunk.data, "obj", chunk.data), bytes)
            self._buffer = chunk.data if is_constant else bytes(chunk.data)
        else:
            if self._received == 0:
                self._choose_memory()
            self._copy(memoryview(chunk.data))
        self._received = end

    def _choose_memory(self) -> None:
        self._unfilled.clear()
        self._is_in_place = all(_can_hold(self.into.get(s.name), s) for s in self.tensors)
        if not self._is_in_place:
            self._buffer = np.empty(self.nbytes, np.uint8)
            self._unfilled.append((0, self._buffer.data))
            return
        for spec, start in zip(self.tensors, tensor_offsets(self.tensors)[:-1], strict=True):
            self._unfilled.append((start, self.into[spec.name].reshape(-1).view(np.uint8).data))

    def _copy(self, data: memoryview) -> None:
        """Copy the next bytes to their destinations. Padding between tensors may have none."""
        begin, end = self._received, self._received + len(data)
        while self._unfilled:
            start, target = self._unfilled[0]
            stop = start + len(target)
            low, high = max(start, begin), min(stop, end)
            if low < high:
                target[low - start : high - start] = data[low - begin : high - begin]
            if stop > end:
                return
            self._unfilled.popleft()

    def finish(self, metadata: Mapping[str, str] | None = None) -> ReadOnlyModel:
        """Return the model, whose arrays are read-only views of one buffer, or of ``into``."""
        if self._received != self.nbytes:
            raise WireError(f"the model ends after {self._received} of {self.nbytes} bytes")
        if isinstance(self._buffer, np.ndarray):
            self._buffer = read_only(self._buffer)
        model, starts = ReadOnlyModel(), tensor_offsets(self.tensors)[:-1]
        for spec, start in zip(self.tensors, starts, strict=True):
            dtype, count = DTYPES[spec.dtype], math.prod(spec.shape)
            try:
                if self._is_in_place:
                    model[spec.name] = read_only(self.into[spec.name].view())
                elif count:
                    flat = np.frombuffer(self._buffer, dtype, count, start)
                    model[spec.name] = flat.reshape(spec.shape)
                else:  # the buffer may be empty, which frombuffer refuses
                    model[spec.name] = np.empty(spec.shape, dtype)
            except ValueError as error:
                reason = f"tensor {spec.name!r} has the impossible shape {spec.shape}"
                raise WireError(reason) from error
        model.metadata = metadata or {}
        return model


def _can_hold(array: NDArray[np.generic] | None, spec: TensorSpec) -> bool:
    if array is None or not array.flags.c_contiguous:
        return False
    return array.shape == spec.shape and array.dtype == DTYPES[spec.dtype]


def check_specs(tensors: Sequence[TensorSpec], nbytes: int, max_bytes: int) -> None:
    """Raise ``WireError`` unless the specs are valid and add up to ``nbytes`` bytes."""
    names = {spec.name for spec in tensors}
    if len(names) != len(tensors):
        raise WireError("two tensors of the model have the same name")
    for spec in tensors:
        if spec.dtype not in DTYPES:
            raise WireError(
                f"tensor {spec.name!r} has dtype {spec.dtype!r}, but must have one of {[*DTYPES]}"
            )
        if len(spec.shape) > MAX_DIMENSIONS or any(not 0 <= size < 2**63 for size in spec.shape):
            raise WireError(f"tensor {spec.name!r} has the impossible shape {spec.shape}")
    if (stated := tensor_offsets(tensors)[-1]) != nbytes:
        raise WireError(f"the header states {nbytes} bytes, but its tensors have {stated}")
    if nbytes > max_bytes:
        raise WireError(f"the model has {nbytes} bytes, more than the {max_bytes} allowed")


def tensor_offsets(tensors: Sequence[TensorSpec]) -> list[int]:
    """Return the offset of each tensor, followed by the size of the whole buffer."""
    offsets, end = [], 0
    for spec in tensors:
        start = -(-end // ALIGN_BYTES) * ALIGN_BYTES
        offsets.append(start)
        end = start + tensor_bytes(spec)
    return [*offsets, end]


def tensor_bytes(spec: TensorSpec) -> int:
    """Return the size of a tensor in the buffer."""
    return math.prod(spec.shape) * DTYPES[spec.dtype].itemsize


def raw_bytes(array: NDArray[np.generic]) -> memoryview:
    """Return an array's serialized bytes, without a copy if it is contiguous and little-endian."""
    contiguous = np.ascontiguousarray(array, array.dtype.newbyteorder("<"))
    return contiguous.reshape(-1).view(np.uint8).data


def _split_buffer(model: Model, chunk_bytes: int) -> Iterator[bytes | memoryview]:
    """Yield the buffer in pieces of ``chunk_bytes``; the last may be shorter.

    A piece within a contiguous array is not copied.
    """
    pending: list[memoryview] = []
    end, free_bytes = 0, chunk_bytes
    for array in model.values():
        padding = bytes(-end % ALIGN_BYTES)
        raw = raw_bytes(array)
        end += len(padding) + raw.nbytes
        for view in (memoryview(padding), raw):
            while len(view) >= free_bytes:
                yield b"".join([*pending, view[:free_bytes]]) if pending else view[:free_bytes]
                view, pending, free_bytes = view[free_bytes:], [], chunk_bytes
            if len(view):
                pending.append(view)
                free_bytes -= len(view)
    if pending:
        yield b"".join(pending)


class SharedModel(Struct, frozen=True):
    """A model whose readers are in the same process: read-only arrays, not serialized."""

    tensors: tuple[TensorSpec, ...]
    nbytes: int
    model: ReadOnlyModel

    @staticmethod
    def of(model: Model) -> SharedModel:
        """Return a snapshot of ``model``; only arrays that can still change are copied.

        Raises ``ModelError`` as :func:`encode` does.
        """
        specs = signature(model)
        nbytes = encoded_bytes(specs)
        arrays = zip(specs, model.values(), strict=True)
        snapshot = ReadOnlyModel((spec.name, _freeze(array, spec)) for spec, array in arrays)
        snapshot.metadata = raw_metadata_of(model)
        return SharedModel(specs, nbytes, snapshot)

    def encoded(self) -> EncodedModel:
        """Return the serialized model."""
        return encode(self.model)

    def decoded(self) -> ReadOnlyModel:
        """Return the arrays, which all readers share."""
        return self.model


ModelBuffer = EncodedModel | SharedModel
"""A model in a peer's mailbox, with ``tensors``, ``nbytes``, ``encoded`` and ``decoded``."""


def _freeze(array: NDArray[np.generic], spec: TensorSpec) -> NDArray[np.generic]:
    dtype = DTYPES[spec.dtype]
    if array.dtype == dtype and array.flags.c_contiguous and _is_immutable(array):
        return array
    # A view of bytes, so that a reader who stores the array again does not copy it.
    return np.frombuffer(np.asarray(array, dtype).tobytes(), dtype).reshape(array.shape)


def _is_immutable(array: NDArray[np.generic]) -> bool:
    """Return True for a view of ``bytes``, such as the arrays of Flower's records."""
    owner: object = array
    while isinstance(owner, np.ndarray):
        owner = owner.base
    return isinstance(owner, bytes)
