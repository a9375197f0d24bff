"""Lets the messages of the user's own grid object go over leases while a run lasts.

A SuperNode with a lease pulls no further message, so one that took Flower's way would hang. The
proxies of Flower's old API and the closures of users hold the grid itself, so a wrapper around it
would not do: its methods are replaced, and restored afterwards.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from flwr.app import Message
from flwr.serverapp import Grid

from ...server_free.flower_internals import set_message_id
from ...server_free.messages import RECORD
from ...server_free.peers.tunnel.tickets import Token
from ...server_free.support.platforms import machine_bytes
from . import contact
from .flowers_way import FlowersWay
from .lease import PackedMessage
from .reply_box import ATTRIBUTE, ReplyBox
from .terms import Terms

if TYPE_CHECKING:
    from .leases import Leases

_END_S = 10.0
"""Seconds for which the end of a run waits for the leases of idle nodes to end."""

_FAST_S, _SLOW_S = 0.02, 0.5
"""Bounds of the interval in which Flower is asked for replies to a node without a lease."""


class LiveGrid:
    """The methods that replace those of a grid. Any thread may call them."""

    def __init__(
        self, grid: Grid, identity: tuple[bytes, bytes], tokens: Mapping[str, Token], terms: Terms
    ) -> None:
        # Not at the top: runs in one process need no gRPC.
        from ...server_free.peers.orders.lines import Lines
        from .keeper import Keeper
        from .leases import Leases

        self._grid = grid
        self._contact = contact.Contact(terms.call_s)
        self._flower = FlowersWay(grid, self._contact)
        self._box = ReplyBox()
        self._direct: set[str] = set()  # the unanswered messages that Flower carries
        self._is_ended = False
        self._close: Callable[[], object] | None = getattr(grid, "close", None)
        # A reply is copied several times, and one node must not be able to use up the memory.
        lines = Lines(identity, tokens, terms.call_s, max_bytes=machine_bytes() // 4)
        self.leases = Leases(lines, self._box, terms, self._contact)
        self._keeper = Keeper(self.leases, self._flower)
        self._replacements: dict[str, Any] = {
            "push_messages": self.push_messages,
            "pull_messages": self.pull_messages,
            "send_and_receive": self.send_and_receive,
            "get_node_ids": self.get_node_ids,
            ATTRIBUTE: self._box,
            contact.ATTRIBUTE: self._contact,
        }
        if self._close:
            self._replacements["close"] = self.close
        own = vars(grid)
        self._replaced = {name: own[name] for name in self._replacements if name in own}
        own.update(self._replacements)

    def get_node_ids(self) -> list[int]:
        """Return the nodes that take messages now, or will when an outage is over."""
        return self._contact.offered(self._flower.online())

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages, each over the lease of its node or else through Flower."""
        messages = list(messages)
        is_leased = [self.leases.accept(one.metadata.dst_node_id) for one in messages]
        direct = [one for one, leased in zip(messages, is_leased, strict=True) if not leased]
        accepted = list(self._flower.push_messages(direct)) if direct else []
        self._direct.update(filter(None, accepted))
        if not any(is_leased):
            return accepted
        direct_ids = iter(accepted)
        ids: list[Any] = []
        for message, leased in zip(messages, is_leased, strict=True):
            # Like Flower, the list has None for a message that was refused.
            ids.append(self._send(message) if leased else next(direct_ids, None))
        return ids

    def _send(self, message: Message) -> str:
        message_id = self._box.new_id()
        set_message_id(message, message_id)
        parcel = PackedMessage.of(message)
        self._box.add(parcel.bare, is_of_project=RECORD not in message.content)
        self.leases.send(parcel)
        return message_id

    def pull_messages(
        self,
        message_ids: Iterable[str] | None = None,
        *,
        reply_to_message_ids: Iterable[str] | None = None,
    ) -> Iterable[Message]:
        """Return the replies that have arrived; the arguments differ between Flower's releases."""
        given = reply_to_message_ids if message_ids is None else message_ids
        leased = self._box.ids()
        # Flower must not be asked for all replies: those to the leases' messages are among them.
        wanted = [*leased, *self._direct.copy()] if given is None else list(given)
        direct = [one for one in wanted if not self._box.has_issued(one)]
        replies = list(self._flower.pull_messages(direct)) if direct else []
        self._direct.difference_update(one.metadata.reply_to_message_id for one in replies)
        replies += self._box.take([one for one in wanted if one in leased])
        if self._is_ended and not self._box.ids_of_project():
            self._restore()
        return replies

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Send messages, and return the replies that arrive within ``timeout`` seconds."""
        wanted = set(filter(None, self.push_messages(messages)))
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        stopwatch = contact.Stopwatch(self._grid)
        replies: list[Message] = []
        pause = _FAST_S
        while True:
            now = stopwatch.now()
            arrived = list(self.pull_messages(wanted))
            replies += arrived
            wanted -= {reply.metadata.reply_to_message_id for reply in arrived}
            if not wanted or now >= deadline:
                return replies
            pause = min(_SLOW_S, pause * 1.3)
            self._box.wait(wanted, min(pause, max(_FAST_S, deadline - time.monotonic())))

    def close(self) -> None:
        """End the leases at once, and close the grid, which may wait for its clients."""
        self.leases.end(kept=())
        self._restore()
        if self._close:
            self._close()

    def end(self) -> None:
        """End the leases, and restore the grid.

        If the user's code has yet to pull some replies, the grid is restored after that.
        """
        self._is_ended = True
        try:
            self.leases.end(kept=self._box.ids_of_project())
            self._keeper.finish(_END_S)
        finally:
            if not self._box.ids_of_project():
                self._restore()

    def _restore(self) -> None:
        own = vars(self._grid)
        with _lock:
            # A later run may have put its methods on top. Ours then pass all calls on.
            if own.get(ATTRIBUTE) is self._box:
                for name in self._replacements:
                    own.pop(name, None)
                own.update(self._replaced)
        self._keeper.stop(_END_S)


@dataclass(slots=True)
class _Use:
    """The calls of ``start`` that are at work on one grid. They share its leases."""

    count: int = 0
    live: LiveGrid | None = None


_uses: dict[int, _Use] = {}  # by the id of the grid
_lock = threading.Lock()


@contextmanager
def leasing(grid: Grid) -> Iterator[None]:
    """Allow leases on a grid, and end them with the block. Without any, the grid is not touched."""
    with _lock:
        use = _uses.setdefault(id(grid), _Use())
        use.count += 1
    try:
        yield
    finally:
        with _lock:
            use.count -= 1
            live = None if use.count else _uses.pop(id(grid)).live
        if live:
            live.end()


def open_leases(
    grid: Grid, identity: tuple[bytes, bytes], tokens: Mapping[str, Token], terms: Terms
) -> Leases | None:
    """Return the leases of a grid; None outside :func:`leasing`.

    ``identity`` is the ServerApp's key and certificate, and ``tokens`` are those of its relays.
    """
    with _lock:
        use = _uses.get(id(grid))
        if use is None:
            return None
        if use.live is None:
            use.live = LiveGrid(grid, identity, tokens, terms)
        return use.live.leases
