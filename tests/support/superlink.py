"""A deployment in one process whose coordinator, or single sites, can be cut off."""

from __future__ import annotations

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from flwr.app import Error, Message
from flwr.clientapp import ClientApp

from flwr_gossip.server_free.flower_internals import ErrorCode, unavailable
from flwr_gossip.server_free.messages import RECORD, JoinReply
from flwr_gossip.server_free.peers.orders import connection as line
from flwr_gossip.server_free.peers.orders import service, stream
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.server_free.peers.orders.inbox import OrderInbox
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies.control import lease_manager
from flwr_gossip.strategies.control.machine import (
    control,
    failure_detector,
    lease,
)
from flwr_gossip.strategies.control.machine import lease_config as terms
from support.apps import over_grpc
from support.bad_lines import Line, Network

OFFLINE_S = 1.6
"""The time after which the SuperLink misses a node that is cut off."""

CALL_S = 20.0
"""The further time for which a client waits for the ServerApp's call over an open line."""


def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the times of the leases, and keep their order."""
    monkeypatch.setattr(stream, "HEARTBEAT_S", 0.1)
    monkeypatch.setattr(service, "HEARTBEAT_S", 0.1)
    monkeypatch.setattr(line, "TICK_S", 0.1)
    monkeypatch.setattr(lease_manager, "_SLOW_S", 0.1)
    monkeypatch.setattr(lease, "AGAIN_S", 0.05)
    monkeypatch.setattr(terms.LeaseConfig, "call_s", 1.0)
    monkeypatch.setattr(failure_detector, "EARLIEST_S", 1.4)
    monkeypatch.setattr(failure_detector, "LATEST_S", 1.8)
    monkeypatch.setattr(failure_detector, "_MARGIN_S", 0.3)
    monkeypatch.setattr(control, "REPEAT_S", 2.0)


@dataclass
class SuperNode:
    """The state of one node; ``line`` is the ServerApp's way to its peer."""

    host: PeerHost
    line: Line
    inbox: deque[Message] = field(default_factory=deque)
    carried: Counter[str] = field(default_factory=Counter)
    cut_at: float | None = None
    has_left: bool = False
    is_busy: bool = False
    swallows: int = 0
    """The number of further messages, or replies, that get lost."""

    @property
    def is_online(self) -> bool:
        """True until the SuperLink has missed it."""
        is_missed = self.cut_at is not None and time.monotonic() > self.cut_at + OFFLINE_S
        return not (self.has_left or is_missed)


class SuperLink(InProcessGrid):
    """Behaves as Flower does up to 1.42, or without ``makes_errors`` as later releases do.

    A node takes one message at a time. While it is cut off, it neither gets nor answers any.
    """

    def __init__(self, app: ClientApp, nodes: list[SuperNode], network: Network) -> None:
        super().__init__(app, len(nodes), **over_grpc([node.host for node in nodes]))
        self.nodes, self.makes_errors = nodes, True
        self.on_push: Callable[[Message], object] = lambda message: None
        self.ids = list(super().get_node_ids())
        self._network = network
        self._changed = threading.Condition()
        self._open: dict[str, Message] = {}
        self._replies: dict[str, Message] = {}
        self._is_closing = False
        for node in nodes:
            self._pool.submit(self._serve, node)

    def cut(self, *numbers: int, lines: str = "mute", flower: bool = True) -> None:
        """Cut these nodes, or all, off from the ServerApp, and from ``flower``."""
        for node in [self.nodes[number] for number in numbers] or self.nodes:
            node.cut_at = time.monotonic() if flower else None
            self._network.run(node.line.set_mode(lines))

    def mend(self, *numbers: int, flower: bool = True) -> None:
        """Let the ServerApp, and ``flower``, reach these nodes or all again."""
        with self._changed:
            for node in [self.nodes[number] for number in numbers] or self.nodes:
                node.cut_at = None if flower else node.cut_at
                self._network.run(node.line.set_mode("open"))
            self._changed.notify_all()

    def get_node_ids(self) -> list[int]:
        """Return the nodes that are online."""
        return [id for id, node in zip(self.ids, self.nodes, strict=True) if node.is_online]

    def close(self) -> None:
        """End the nodes."""
        self._is_closing = True
        self.mend()
        super().close()

    def _push(self, messages: Iterable[Message]) -> list[str]:
        ids = []
        for message in messages:
            self.on_push(message)
            ids.append(message.metadata.message_id)
            with self._changed:
                self._open[ids[-1]] = message
                self._node_of(message).inbox.append(message)
                self._changed.notify_all()
        return ids

    def _pull(self, wanted: list[str] | None) -> list[Message]:
        with self._changed:
            for id in self._open.keys() & (wanted or ()):
                message = self._open[id]
                if _has_expired(message):
                    error = Error(ErrorCode.MESSAGE_UNAVAILABLE, "it has expired")
                    self._replies[id] = Message(error, reply_to=message)
                elif self.makes_errors and not self._node_of(message).is_online:
                    self._replies[id] = unavailable(message, "Flower has missed it")
            ready = [id for id in wanted or () if id in self._replies]
            for id in ready:
                del self._open[id]
            return [self._replies.pop(id) for id in ready]

    def _node_of(self, message: Message) -> SuperNode:
        return self.nodes[self.ids.index(message.metadata.dst_node_id)]

    def _serve(self, node: SuperNode) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_closing or (node.inbox and not node.cut_at))
                if self._is_closing:
                    return
                message = node.inbox.popleft()
                id = message.metadata.message_id
                if id not in self._open or _has_expired(message) or _swallows(node):
                    continue
            node.carried[message.content.get(RECORD, {}).get("kind", "other")] += 1
            node.is_busy = True
            reply = self.call(message)
            node.is_busy = False
            with self._changed:
                self._changed.wait_for(lambda: self._is_closing or not node.cut_at)
                if not _swallows(node) and id in self._open:
                    self._replies[id] = reply


def _has_expired(message: Message) -> bool:
    return bool(message.metadata.created_at + message.metadata.ttl < time.time())


def _swallows(node: SuperNode) -> bool:
    node.swallows, before = max(0, node.swallows - 1), node.swallows
    return before > 0


@contextmanager
def superlink(app: ClientApp, num_nodes: int, **peer: Any) -> Iterator[SuperLink]:
    """Yield a grid of sites with open ports, which the ServerApp reaches over lines of its own."""
    with ExitStack() as stack:
        network = stack.enter_context(Network())
        hosts = [stack.enter_context(PeerHost(**peer)) for _ in range(num_nodes)]
        lines = {host.address: network.line(int(host.address.split(":")[1])) for host in hosts}
        address_of, wait_for_call = PeerAddress.of, OrderInbox.wait_for_call

        def address(reply: JoinReply) -> PeerAddress:
            return replace(address_of(reply), address=lines[reply.peer].address)

        def wait(desk: OrderInbox, timeout_s: float) -> bool:
            """Give up only on a broken line: on a busy machine, a call may take any time."""
            (way,) = (lines[host.address] for host in hosts if host.local_address == desk._local)
            deadline = time.monotonic() + CALL_S
            while way.mode == "open" and time.monotonic() < deadline and not desk._error:
                if wait_for_call(desk, 0.05):
                    return True
            return wait_for_call(desk, timeout_s)

        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(PeerAddress, "of", address)
        patch.setattr(OrderInbox, "wait_for_call", wait)
        nodes = [SuperNode(host, lines[host.address]) for host in hosts]
        yield stack.enter_context(SuperLink(app, nodes, network))
