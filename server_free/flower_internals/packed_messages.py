"""Flower's messages as bytes, for the way through a peer.

Flower's own functions for this are internal, copy each array three times, and fail above 2 GB. A
packed message is the length of its head, the head in MessagePack, and the data of its arrays.
"""

from __future__ import annotations

import math
from inspect import signature
from typing import Annotated, Any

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

from ..errors import WireError
from ..support.logs import brief

_LENGTH_BYTES = 8
_FIELDS = tuple(signature(Metadata).parameters)
"""Those of this release. The ServerApp and a client may have different ones."""

Size = Annotated[int, msgspec.Meta(ge=0)]


class _Arrays(msgspec.Struct, tag=True, array_like=True):
    arrays: dict[str, tuple[str, tuple[Size, ...], str, Size]]  # dtype, shape, stype, bytes


class _Metrics(msgspec.Struct, tag=True, array_like=True):
    values: dict[str, Any]


class _Config(msgspec.Struct, tag=True, array_like=True):
    values: dict[str, Any]


class _Head(msgspec.Struct, array_like=True):
    metadata: dict[str, int | float | str | None]
    records: dict[str, _Arrays | _Metrics | _Config]
    error: tuple[int, str | None] | None


def pack(message: Message) -> list[bytes]:
    """Return the pieces of a packed message, which later changes to the message do not affect.

    The data of the arrays are not copied.
    """
    records: dict[str, _Arrays | _Metrics | _Config] = {}
    data = []
    for key, record in message.content.items() if message.has_content() else ():
        if isinstance(record, ArrayRecord):
            arrays = record.items()
            records[key] = _Arrays({n: (a.dtype, a.shape, a.stype, len(a.data)) for n, a in arrays})
            data += [array.data for array in record.values()]
        elif isinstance(record, MetricRecord):
            records[key] = _Metrics(dict(record.items()))
        else:
            records[key] = _Config(dict(record.items()))
    metadata = {name: getattr(message.metadata, name, None) for name in _FIELDS}
    error = (message.error.code, message.error.reason) if message.has_error() else None
    head = msgspec.msgpack.encode(_Head(metadata, records, error), enc_hook=_builtin)
    return [len(head).to_bytes(_LENGTH_BYTES, "little"), head, *data]


def _builtin(value: Any) -> Any:
    """Return an instance of a subclass, such as numpy's float64, as its built-in type."""
    kinds: tuple[type, ...] = (float, int, str, bytes)
    for kind in kinds:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"a message cannot carry a value of {type(value)}")


def unpack(data: bytes) -> Message:
    """Return the message of the ServerApp in ``data``; raises ``WireError``."""
    head, body = _read(data)
    known: dict[str, Any] = {name: head.metadata.get(name) for name in _FIELDS}
    try:
        parts = {"error" if isinstance(body, Error) else "content": body}
        message: Message = Message(metadata=Metadata(**known), **parts)  # type: ignore[call-overload]
    except (TypeError, ValueError) as error:
        raise _invalid(error) from None
    return message


def unpack_reply(data: bytes, asked: Message) -> Message:
    """Return a node's reply to ``asked``; raises ``WireError``.

    As at the SuperLink, a node cannot choose in whose name it replies, or to what.
    """
    head, body = _read(data)
    reply = Message(body, reply_to=asked)
    metadata = reply.metadata
    try:
        own = msgspec.convert(head.metadata, _ReplyFields)
        metadata.group_id = own.group_id
        metadata.message_type = own.message_type
    except (msgspec.MsgspecError, ValueError) as error:
        raise _invalid(error) from None
    if math.isfinite(own.created_at + own.ttl):
        metadata.created_at = own.created_at
        metadata.ttl = own.ttl
    return reply


class _ReplyFields(msgspec.Struct):
    """The metadata that a client may set."""

    group_id: str
    message_type: str
    created_at: float
    ttl: float


def _read(data: bytes) -> tuple[_Head, Any]:
    """Return the head, and the ``RecordDict`` or the ``Error`` of a packed message."""
    view = memoryview(data)
    start = _LENGTH_BYTES + int.from_bytes(view[:_LENGTH_BYTES], "little")
    try:
        head = msgspec.msgpack.decode(view[_LENGTH_BYTES:start], type=_Head)
        content = RecordDict()
        for key, record in head.records.items():
            if isinstance(record, _Arrays):
                arrays = content[key] = ArrayRecord()
                for name, (dtype, shape, stype, size) in record.arrays.items():
                    arrays[name] = Array(dtype, shape, stype, bytes(view[start : start + size]))
                    start += size
            else:
                kind = MetricRecord if isinstance(record, _Metrics) else ConfigRecord
                content[key] = kind(record.values)
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError) as error:
        raise _invalid(error) from None
    if start != len(view):
        raise WireError(f"a message has {len(view)} bytes, but its head announces {start}")
    return head, Error(*head.error) if head.error else content


def _invalid(error: Exception) -> WireError:
    return WireError(f"a message is malformed: {brief(str(error), 200)}")
