"""The ServerApp's mailbox for replies that arrive over leases, bypassing the SuperLink.

The lease manager stores each reply, and the sender of the message pulls it. Before its final reply,
a node may send *interim* replies, which report its progress.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import count
from uuid import uuid4

from flwr.app import Error, Message, RecordDict

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.flower_internals import ErrorCode, set_message_id, unpack_reply
from flwr_gossip.server_free.messages.leases import MAX_INTERIM_BYTES

_MESSAGE_BYTES = 4096
"""The memory overhead of a message beyond its content."""


@dataclass(slots=True)
class _Unread:
    """The interim replies to one message."""

    replies: list[Message] = field(default_factory=list)
    num_bytes: int = 0


class ReplyBox:
    """Pending messages and their replies, by message id. Any thread may call its methods."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._open: dict[str, Message] = {}  # without content; until the reply is pulled
        self._of_project: set[str] = set()
        self._replies: dict[str, Message] = {}
        self._interim: dict[str, _Unread] = {}
        self._flooded: set[str] = set()  # messages whose further interim replies are dropped
        self._failure: BaseException | None = None
        self._prefix = f"lease-{uuid4().hex}-"
        self._numbers = count(1)

    def new_id(self) -> str:
        """Return an id that no other message has."""
        return f"{self._prefix}{next(self._numbers)}"

    def has_issued(self, message_id: str | None) -> bool:
        """Return whether an id came from :meth:`new_id`, and is thus unknown to Flower."""
        return str(message_id).startswith(self._prefix)

    def add(self, bare: Message, is_of_project: bool) -> None:
        """Expect a reply to ``bare``, a message without its content."""
        with self._changed:
            self._open[bare.metadata.message_id] = bare
            if is_of_project:
                self._of_project.add(bare.metadata.message_id)

    def ids(self) -> set[str]:
        """Return the ids of the messages whose replies have not been pulled."""
        with self._changed:
            return set(self._open)

    def ids_of_project(self) -> set[str]:
        """Return the subset of :meth:`ids` that the user's code has sent."""
        with self._changed:
            return set(self._of_project)

    def put(self, message_id: str, body: bytes | RecordDict | Error) -> None:
        """Store a final reply, which may be serialized, and wake the waiting threads."""
        with self._changed:
            if message_id in self._open and message_id not in self._replies:
                self._replies[message_id] = _reply_to(self._open[message_id], body)
                self._changed.notify_all()

    def put_interim(self, message_id: str, data: bytes) -> None:
        """Store an interim reply, unless too much is unread. The final reply repeats its data."""
        with self._changed:
            is_awaited = message_id in self._open and message_id not in self._replies
            if not is_awaited or message_id in self._flooded:
                return
            unread = self._interim.setdefault(message_id, _Unread())
            unread.num_bytes += len(data) + _MESSAGE_BYTES
            if unread.num_bytes > MAX_INTERIM_BYTES:
                # Drop all later ones too: after a gap, rounds would be averaged without this node.
                self._flooded.add(message_id)
                return
            reply = _reply_to(self._open[message_id], data)
            if reply.has_error():
                self.put(message_id, reply.error)
            else:
                unread.replies.append(reply)
                self._changed.notify_all()

    def fail(self, error: BaseException) -> None:
        """Make callers that wait for replies raise ``error``, since no more replies will come."""
        with self._changed:
            self._failure = error

    def check(self) -> None:
        """Raise the error of :meth:`fail`, if there was one."""
        if self._failure:
            raise self._failure

    def take(self, message_ids: Collection[str]) -> list[Message]:
        """Return and remove the final replies to these messages that have arrived."""
        with self._changed:
            replies = [self._replies.pop(id) for id in message_ids if id in self._replies]
            if message_ids and not replies:
                self.check()
            for reply in replies:
                set_message_id(reply, self.new_id())
                self._close(reply.metadata.reply_to_message_id)
        return replies

    def take_interim(self, message_ids: Iterable[str]) -> list[Message]:
        """Return and remove the interim replies to these messages."""
        with self._changed:
            batches = [self._interim.pop(id) for id in message_ids if id in self._interim]
        return [reply for unread in batches for reply in unread.replies]

    def forget(self, message_ids: Iterable[str]) -> None:
        """Drop all replies to these messages."""
        with self._changed:
            for message_id in message_ids:
                self._close(message_id)
                self._replies.pop(message_id, None)
                self._interim.pop(message_id, None)

    def wait(self, message_ids: Collection[str], timeout_s: float, interim: bool = False) -> None:
        """Wait for a reply to one of these messages, or also for an ``interim`` one."""

        def has_news() -> bool:
            if interim and not self._interim.keys().isdisjoint(message_ids):
                return True
            return not self._replies.keys().isdisjoint(message_ids)

        with self._changed:
            self._changed.wait_for(has_news, timeout_s)

    def _close(self, message_id: str) -> None:
        if message_id in self._of_project:  # the user's code never takes interim replies
            self._interim.pop(message_id, None)
        self._open.pop(message_id, None)
        self._of_project.discard(message_id)
        self._flooded.discard(message_id)


def _reply_to(request: Message, body: bytes | RecordDict | Error) -> Message:
    if not isinstance(body, bytes):
        return Message(body, reply_to=request)
    try:
        return unpack_reply(body, request)
    except WireError as error:
        return Message(Error(ErrorCode.UNKNOWN, f"its reply is invalid: {error}"), reply_to=request)
