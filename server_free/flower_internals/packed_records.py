"""Serializes Flower's records as a length prefix, a MessagePack header, and the raw array data.

A node's ``Context.state`` is stored in this format. Messages have it too, with their metadata in
the header, when they go through a peer during a lease. Flower's own serialization is internal,
copies each array three times, and fails above 2 GB.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from inspect import signature
from typing import Annotated, Any, TypeVar

import msgspec
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Error,
    Message,
    Metadata,
    MetricRecord,
    RecordDict,
)

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.support.logs import sanitize

_LENGTH_BYTES = 8

_FIELDS = tuple(signature(Metadata).parameters)
"""The metadata fields of the installed Flower, which may differ between ServerApp and client."""

Head = TypeVar("Head")
Size = Annotated[int, msgspec.Meta(ge=0)]


class _Arrays(msgspec.Struct, tag="arrays", array_like=True):
    arrays: dict[str, tuple[str, tuple[Size, ...], str, Size]]  # dtype, shape, stype, bytes


class _Metrics(msgspec.Struct, tag="metrics", array_like=True):
    values: dict[str, Any]


class _Config(msgspec.Struct, tag="config", array_like=True):
    values: dict[str, Any]


RecordHeads = dict[str, _Arrays | _Metrics | _Config]
"""Key -> a record without the data of its arrays."""


def split_records(records: Mapping[str, Any]) -> tuple[RecordHeads, list[bytes]]:
    """Return the records' headers, and the data of their arrays, which are not copied."""
    headers: RecordHeads = {}
    data = []
    for key, record in records.items():
        if isinstance(record, ArrayRecord):
            arrays = record.items()
            headers[key] = _Arrays({n: (a.dtype, a.shape, a.stype, len(a.data)) for n, a in arrays})
            data += [array.data for array in record.values()]
        else:
            kind = _Metrics if isinstance(record, MetricRecord) else _Config
            headers[key] = kind(dict(record.items()))
    return headers, data


def with_header(header: object, data: list[bytes]) -> list[bytes]:
    """Return the chunks to write, in order: the length prefix, the encoded header, and ``data``."""
    encoded = msgspec.msgpack.encode(header, enc_hook=as_builtin)
    return [len(encoded).to_bytes(_LENGTH_BYTES, "little"), encoded, *data]


def as_builtin(value: Any) -> Any:
    """Return an instance of a subclass, such as numpy's float64, as its built-in type."""
    kinds: tuple[type, ...] = (float, int, str, bytes)
    for kind in kinds:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"a value of {type(value)} cannot be sent or saved")


def read_header(packed: memoryview, kind: type[Head]) -> tuple[Head, memoryview]:
    """Return the header, decoded as ``kind``, and the data after it; raises ``MsgspecError``."""
    start = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES], "little")
    if start > len(packed):
        raise msgspec.DecodeError(f"it has {len(packed)} bytes, but its head announces {start}")
    return msgspec.msgpack.decode(packed[_LENGTH_BYTES:start], type=kind), packed[start:]


def read_records(headers: RecordHeads, data: memoryview) -> RecordDict:
    """Undo :func:`split_records`; raises ``ValueError`` or ``TypeError``."""
    records, start = RecordDict(), 0
    for key, header in headers.items():
        if isinstance(header, _Arrays):
            arrays = records[key] = ArrayRecord()
            for name, (dtype, shape, stype, size) in header.arrays.items():
                arrays[name] = Array(dtype, shape, stype, bytes(data[start : start + size]))
                start += size
        else:
            kind = MetricRecord if isinstance(header, _Metrics) else ConfigRecord
            records[key] = kind(header.values)
    if start != len(data):
        raise ValueError(f"its arrays have {len(data)} bytes, but its head announces {start}")
    return records


class _Head(msgspec.Struct, array_like=True):
    metadata: dict[str, int | float | str | None]
    records: RecordHeads
    error: tuple[int, str | None] | None


def pack(message: Message) -> list[bytes]:
    """Serialize a message into chunks, which later changes to the message do not affect.

    The data of the arrays are not copied.
    """
    records, data = split_records(message.content if message.has_content() else {})
    metadata = {name: getattr(message.metadata, name, None) for name in _FIELDS}
    error = (message.error.code, message.error.reason) if message.has_error() else None
    return with_header(_Head(metadata, records, error), data)


def unpack(data: bytes) -> Message:
    """Deserialize a message from the ServerApp; raises ``WireError``."""
    header, body = _read(data)
    fields: dict[str, Any] = {name: header.metadata.get(name) for name in _FIELDS}
    try:
        kwargs = {"error" if isinstance(body, Error) else "content": body}
        message: Message = Message(metadata=Metadata(**fields), **kwargs)  # type: ignore[call-overload]
    except (TypeError, ValueError) as error:
        raise _invalid(error) from None
    return message


def unpack_reply(data: bytes, request: Message) -> Message:
    """Deserialize a node's reply to ``request``; raises ``WireError``.

    As at the SuperLink, a node cannot choose in whose name it replies, or to what.
    """
    header, body = _read(data)
    reply = Message(body, reply_to=request)
    metadata = reply.metadata
    try:
        fields = msgspec.convert(header.metadata, _ReplyFields)
        metadata.group_id = fields.group_id
        metadata.message_type = fields.message_type
    except (msgspec.MsgspecError, ValueError) as error:
        raise _invalid(error) from None
    if math.isfinite(fields.created_at + fields.ttl):
        metadata.created_at = fields.created_at
        metadata.ttl = fields.ttl
    return reply


class _ReplyFields(msgspec.Struct):
    """The metadata that a client may set."""

    group_id: str
    message_type: str
    created_at: float
    ttl: float


def _read(data: bytes) -> tuple[_Head, Any]:
    """Return the header, and the ``RecordDict`` or the ``Error`` of a packed message."""
    try:
        header, arrays = read_header(memoryview(data), _Head)
        content = read_records(header.records, arrays)
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError) as error:
        raise _invalid(error) from None
    return header, Error(*header.error) if header.error else content


def _invalid(error: Exception) -> WireError:
    return WireError(f"a message is malformed: {sanitize(str(error), 200)}")
