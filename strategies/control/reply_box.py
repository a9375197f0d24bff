"""The replies to the messages that go over leases, until their senders pull them."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import count
from uuid import uuid4

from flwr.app import Error, Message
from flwr.serverapp import Grid

from ...server_free.flower_internals import ErrorCode, set_message_id

ATTRIBUTE = "_flwr_gossip_reply_box"
"""The attribute of a grid whose messages go over leases."""

MAX_INTERIM_BYTES = 256 << 20
"""Limits the unread interim replies to one message, of which a node can send any number."""

_MESSAGE_BYTES = 4096
"""The memory of a message beyond its content."""

_EXPIRED = "Error: Message Unavailable - The message has expired before its reply came."


def reply_box_of(grid: Grid) -> ReplyBox | None:
    """Return the reply box of a grid whose messages go over leases, else None."""
    return getattr(grid, "__dict__", {}).get(ATTRIBUTE)


@dataclass(slots=True)
class _Unread:
    """The interim replies to one message."""

    replies: list[Message] = field(default_factory=list)
    num_bytes: int = 0


class ReplyBox:
    """Open messages and their replies, by message id. Any thread may call its methods."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._open: dict[str, Message] = {}  # without content; until the reply is pulled
        self._of_project: set[str] = set()
        self._replies: dict[str, Message] = {}
        self._interim: dict[str, _Unread] = {}
        self._flooded: set[str] = set()  # all their further interim replies are dropped
        self._join_replies: list[Message] = []
        self._failure: BaseException | None = None
        self._prefix = f"lease-{uuid4().hex}-"
        self._numbers = count(1)

    def new_id(self) -> str:
        """Return an id that no other message has."""
        return f"{self._prefix}{next(self._numbers)}"

    def has_issued(self, message_id: str | None) -> bool:
        """Return whether an id is one of :meth:`new_id`, which Flower does not know."""
        return str(message_id).startswith(self._prefix)

    def add(self, bare: Message, is_of_project: bool) -> None:
        """Expect a reply to a message, which is given without its content."""
        with self._changed:
            self._open[bare.metadata.message_id] = bare
            if is_of_project:
                self._of_project.add(bare.metadata.message_id)

    def ids(self) -> set[str]:
        """Return the messages whose replies have not been pulled."""
        with self._changed:
            return set(self._open)

    def ids_of_project(self) -> set[str]:
        """Return those of :meth:`ids` that the user's code has sent."""
        with self._changed:
            return set(self._of_project)

    def is_wanted(self, message_id: str) -> bool:
        """Return whether somebody may still wait for the reply to a message."""
        with self._changed:
            self._expire([message_id])
            return message_id in self._open and message_id not in self._replies

    def put(self, reply: Message) -> None:
        """Keep a reply and wake its sender. One that comes too late is dropped, as in Flower."""
        asked = reply.metadata.reply_to_message_id
        with self._changed:
            if self.is_wanted(asked):
                self._replies[asked] = reply
                self._changed.notify_all()

    def put_interim(self, reply: Message, num_bytes: int) -> None:
        """Keep an interim reply, unless too many are unread. The final one has it all again."""
        asked = reply.metadata.reply_to_message_id
        with self._changed:
            if not self.is_wanted(asked) or asked in self._flooded:
                return
            unread = self._interim.setdefault(asked, _Unread())
            unread.num_bytes += num_bytes + _MESSAGE_BYTES
            if unread.num_bytes > MAX_INTERIM_BYTES:
                self._flooded.add(asked)  # after a gap, rounds would be averaged without this node
                return
            unread.replies.append(reply)
            self._changed.notify_all()

    def put_error(self, asked: Message, error: Error) -> None:
        """Keep an error as the reply to ``asked``."""
        self.put(Message(error, reply_to=asked))

    def put_join_reply(self, reply: Message) -> None:
        """Keep a node's answer to the roll call, which saves it another message for its return."""
        with self._changed:
            self._join_replies.append(reply)

    def take_join_replies(self) -> list[Message]:
        """Return those of :meth:`put_join_reply` since the last call."""
        with self._changed:
            replies, self._join_replies = self._join_replies, []
        return replies

    def fail(self, error: BaseException) -> None:
        """Raise ``error`` in all who wait for replies, since none will come any more."""
        with self._changed:
            self._failure = error

    def check(self) -> None:
        """Raise the error of :meth:`fail`, if there was one."""
        if self._failure:
            raise self._failure

    def take(self, message_ids: Collection[str]) -> list[Message]:
        """Return the replies to these messages that have arrived; each only once."""
        with self._changed:
            self._expire(message_ids)
            found = [self._replies.pop(one) for one in message_ids if one in self._replies]
            if message_ids and not found:
                self.check()
            for reply in found:
                set_message_id(reply, self.new_id())
                self._close(reply.metadata.reply_to_message_id)
        return found

    def take_interim(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the interim replies to these messages; each only once."""
        with self._changed:
            found = [self._interim.pop(one) for one in message_ids if one in self._interim]
        return [reply for unread in found for reply in unread.replies]

    def forget(self, message_ids: Iterable[str]) -> None:
        """Drop all replies to these messages, and do not send those that still wait."""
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
        if message_id in self._of_project:  # its code knows nothing of interim replies
            self._interim.pop(message_id, None)
        self._open.pop(message_id, None)
        self._of_project.discard(message_id)
        self._flooded.discard(message_id)

    def _expire(self, message_ids: Iterable[str]) -> None:
        """Answer the messages whose time to live has passed, as the SuperLink does."""
        now = time.time()
        for message_id in message_ids:
            asked = self._open.get(message_id)
            if asked is None or message_id in self._replies:
                continue
            if asked.metadata.created_at + asked.metadata.ttl < now:
                error = Error(ErrorCode.MESSAGE_UNAVAILABLE, _EXPIRED)
                self._replies[message_id] = Message(error, reply_to=asked)
