"""Sends the ServerApp's Flower messages to the nodes, and polls for their replies.

Messages travel over a node's lease if it has one, and otherwise through Flower's SuperLink.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_gossip.server_free.flower_internals import announced_replies, refuses_app, unavailable
from flwr_gossip.strategies.control.channel import Channel
from flwr_gossip.strategies.control.grid import Stopwatch, channel_of
from flwr_gossip.strategies.control.stopping import current_stop

_FAST_S, _SLOW_S = 0.02, 0.5
"""Bounds of the polling interval, in seconds. It grows while no replies arrive. A reply that
comes over a lease ends the interval at once."""

_ONLINE_CHECK_S = 1.0
"""Seconds between two requests to Flower for the nodes that are online."""

_BROKEN_UPLOAD = "the upload of its reply to the SuperLink did not finish"


@dataclass(slots=True)
class PendingMessages:
    """Messages without a reply, by message id.

    A node that goes offline, or whose reply is lost in the upload, counts as having replied with an
    error, so that the run does not wait for it. Up to release 1.42, Flower creates that reply; for
    later releases, this class does.
    """

    grid: Grid | Channel
    messages: dict[str, Message] = field(default_factory=dict)
    refusing: set[int] = field(default_factory=set)
    """The nodes that have refused the run's app, and have been online ever since."""
    _next_check: float = 0.0
    _pushed_at: dict[int, float] = field(default_factory=dict)  # Flower node id -> latest push
    _interim: list[Message] = field(default_factory=list)

    @property
    def channel(self) -> Channel:
        """The channel that currently carries the messages; leases may begin at any time."""
        return channel_of(self.grid)

    @property
    def node_ids(self) -> set[int]:
        """The Flower node ids of the nodes that have not replied."""
        return {message.metadata.dst_node_id for message in self.messages.values()}

    def willing_nodes(self) -> list[int]:
        """Return the online nodes that do not refuse the app; going offline clears a refusal."""
        online = self.channel.get_node_ids()
        self.refusing.intersection_update(online)
        return [node_id for node_id in online if node_id not in self.refusing]

    def push(self, messages: Sequence[Message]) -> list[Message]:
        """Send the messages, and return the messages that Flower has rejected."""
        accepted = set(self.channel.push_messages(messages)) if messages else set()
        refused = []
        for message in messages:
            if message.metadata.message_id in accepted:
                self.messages[message.metadata.message_id] = message
                self._pushed_at[message.metadata.dst_node_id] = time.monotonic()
            else:
                refused.append(message)
        return refused

    def overdue(self, first_s: float) -> list[int]:
        """Return the nodes to ask again: after ``first_s``, which doubles with each repetition.

        Flower hands out a message once. It may go to a connection that the SuperNode has given up
        in an outage, or to a ClientApp that dies, for which Flower 1.47 sends no reply.
        """
        now = time.monotonic()
        counts = Counter(message.metadata.dst_node_id for message in self.messages.values())
        return [
            node_id
            for node_id, count in counts.items()
            if now >= self._pushed_at.get(node_id, now) + first_s * 2 ** (count - 1)
        ]

    def add(self, message: Message) -> None:
        """Wait for the reply to a message that was sent earlier."""
        self.messages[message.metadata.message_id] = message

    def forget(self, node_id: int) -> None:
        """Stop waiting for the replies of a node."""
        pending = self.messages.items()
        self._drop([id for id, m in pending if m.metadata.dst_node_id == node_id])

    def take_interim(self) -> list[Message]:
        """Return and clear the interim reports received up to the last :meth:`pull`."""
        interim, self._interim = self._interim, []
        return interim

    def pull(self) -> list[Message]:
        """Return the replies that arrived since the last call."""
        replies = self._take(self.messages)
        now = time.monotonic()
        if self.messages and now >= self._next_check:
            self._next_check = now + _ONLINE_CHECK_S
            online = set(self.channel.get_node_ids())
            offline = [i for i, m in self.messages.items() if m.metadata.dst_node_id not in online]
            # A node may have replied just before it left: that reply counts, not the error.
            replies += self._take(offline)
            replies += [unavailable(self.messages[i]) for i in offline if i in self.messages]
            self._drop(offline)
        return replies

    def poll(self, timeout_s: float) -> Iterator[list[Message]]:
        """Poll until the timeout, and yield each poll's new replies, which may be none.

        The caller leaves the loop earlier if it expects no more replies, and may push messages in
        it. The time of an outage does not count. Raises like :meth:`.Stop.check`.
        """
        deadline = time.monotonic() + timeout_s
        return self.poll_until(lambda: deadline)

    def poll_until(self, deadline: Callable[[], float]) -> Iterator[list[Message]]:
        """Like :meth:`poll`, until a time on the monotonic clock that the caller may move."""
        stopwatch, interval_s = Stopwatch(self.grid), _FAST_S
        stop = current_stop()
        while True:
            stop.check()
            # Read the clock before the replies. If this process was suspended past the deadline,
            # the replies that arrived meanwhile still count.
            now = stopwatch.now()
            replies = self.pull()
            yield replies
            if now >= deadline():
                return
            interval_s = _FAST_S if replies else min(_SLOW_S, interval_s * 1.3)
            self.channel.wait(self.messages.keys(), interval_s)

    def _drop(self, message_ids: list[str]) -> None:
        for message_id in message_ids:
            self.messages.pop(message_id, None)
        self.channel.forget(message_ids)

    def _take(self, message_ids: Iterable[str]) -> list[Message]:
        pending_ids = list(message_ids)
        if not pending_ids:
            return []
        channel = self.channel
        with announced_replies(channel.grid) as announced:
            pulled = channel.pull_messages(pending_ids)
        # Take the interim reports after the replies, so that none is left behind.
        self._interim += channel.take_interim(pending_ids)
        replies = []
        for reply in pulled:
            message = self.messages.pop(reply.metadata.reply_to_message_id, None)
            if message is not None and reply.has_error():
                # Flower's own errors name the SuperLink as their sender, not the node.
                reply = Message(reply.error, reply_to=message)
                if refuses_app(reply):
                    self.refusing.add(message.metadata.dst_node_id)
            replies.append(reply)
        lost = sorted(i for i in announced if i in self.messages)
        return replies + [unavailable(self.messages.pop(i), _BROKEN_UPLOAD) for i in lost]
