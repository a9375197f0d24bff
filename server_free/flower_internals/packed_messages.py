"""Flower's messages as bytes, for the way through a peer.

Flower's own functions for this are internal, copy each array three times, and fail above 2 GB.
A packed message has the form of :mod:`.packed_records`, with its metadata in the head.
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
"""Those of this release. The ServerApp and a client may have different ones."""


class _Head(msgspec.Struct, array_like=True):
    metadata: dict[str, int | float | str | None]
    records: RecordHeads
    error: tuple[int, str | None] | None


def pack(message: Message) -> list[bytes]:
    """Return the pieces of a packed message, which later changes to the message do not affect.

    The data of the arrays are not copied.
    """
    records, data = split_records(message.content if message.has_content() else {})
    metadata = {name: getattr(message.metadata, name, None) for name in _FIELDS}
    error = (message.error.code, message.error.reason) if message.has_error() else None
    return with_header(_Head(metadata, records, error), data)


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
    try:
        head, arrays = read_header(memoryview(data), _Head)
        content = read_records(head.records, arrays)
    except (msgspec.MsgspecError, TypeError, ValueError, RecursionError) as error:
        raise _invalid(error) from None
    return head, Error(*head.error) if head.error else content


def _invalid(error: Exception) -> WireError:
    return WireError(f"a message is malformed: {sanitize(str(error), 200)}")
