"""Serializes Flower's messages, which during a lease go through a peer and not the SuperLink.

Flower's own serialization is internal, copies each array three times, and fails above 2 GB. A
packed message has the format of :mod:`.packed_records`, with its metadata in the header.
"""

from __future__ import annotations

import math
from inspect import signature
from typing import Any

import msgspec
from flwr.app import (
    Error,
    Message,
    Metadata,
)

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.support.logs import sanitize

from .packed_records import RecordHeads, read_header, read_records, split_records, with_header

_FIELDS = tuple(signature(Metadata).parameters)
"""The metadata fields of the installed Flower, which may differ between ServerApp and client."""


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
