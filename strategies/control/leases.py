"""The ServerApp's channel that sends each message over its node's lease, or else through Flower.

A lease keeps a ClientApp running and reachable through its peer. This module offers leases with the
methods of Flower's ``Grid``; :class:`.LeaseManager` runs them in the background. During an
*outage*, when fewer than half of the nodes respond, timeouts are suspended.
"""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from typing import Any

from flwr.app import ConfigRecord, Message, RecordDict

from flwr_gossip.server_free.flower_internals import message_with, pack, set_message_id
from flwr_gossip.server_free.messages import INITIAL_RECORD, RECORD
from flwr_gossip.server_free.peers.addresses import parse_host_port
from flwr_gossip.server_free.peers.orders.connections import OrderConnections
from flwr_gossip.server_free.peers.tunnel.tickets import Token
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.support.logs import WaitLog, format_list
from flwr_gossip.server_free.support.platforms import machine_bytes

from .channel import Channel, ContactTimes
from .grid import Stopwatch
from .lease_manager import LeaseManager
from .machine.actions import LeaseSite, PackedMessage
from .machine.lease_config import LeaseConfig
from .stopping import current_stop

_END_S = 10.0
"""Seconds for which the end of a run waits for the leases of idle nodes to end.

Only a lease's reply through Flower shows that the ClientApp has left its lifespan and stored its
context. Without the wait, ``run --local`` could stop a site too early, and a project that pulls all
replies after ``start`` would get the leases' replies.
"""

_POLL_S = 2.0
"""Seconds between two checks of the sites whose leases have not begun."""

_FAST_S, _SLOW_S = 0.02, 0.5
"""Bounds of the interval in which Flower is asked for replies to a node without a lease."""

_LEASED_S = 0.1
"""The minimum timeout when waiting for replies over leases, which end the wait immediately."""


class Leases(Channel):
    """The leases on one grid. Any thread may call its methods.

    ``identity`` is the ServerApp's key and certificate, and ``tokens`` are its relays' tokens.

    Attributes
    ----------
    step : callable
        Opens a block in which the caller may use the state machine; see :meth:`.LeaseManager.step`.
    stops : list
        The runs' callbacks that return whether the user has asked to stop, which ends an outage.
    """

    def __init__(
        self,
        below: Channel,
        identity: tuple[bytes, bytes],
        tokens: Mapping[str, Token],
        config: LeaseConfig,
    ) -> None:
        # A reply is copied several times, and one node must not be able to use up the memory.
        connections = OrderConnections(
            identity, tokens, config.call_s, max_bytes=machine_bytes() // 4
        )
        self._manager = LeaseManager(below, connections, config)
        super().__init__(below.grid, self._manager.flower)
        self.step = self._manager.step
        self.stops = self._manager.stops
        self._box = self._manager.box
        self._config = config
        self._direct: set[str] = set()  # the unanswered messages that Flower carries
        self._outage: Event | None = None  # the recorded start of an unfinished outage

    def get_node_ids(self) -> list[int]:
        """Return the nodes that accept messages now, or will after an outage."""
        online = self._below.online()
        with self.step() as control:
            return control.detector.offered(online)

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages, each over the lease of its node or else through Flower."""
        messages = list(messages)
        with self.step() as control:
            is_leased = [control.accept(m.metadata.dst_node_id) for m in messages]
        direct = [m for m, leased in zip(messages, is_leased, strict=True) if not leased]
        accepted = super().push_messages(direct) if direct else []
        self._direct.update(filter(None, accepted))
        if not any(is_leased):
            return accepted
        direct_ids = iter(accepted)
        pairs = zip(messages, is_leased, strict=True)
        return [self._send(m) if leased else next(direct_ids, None) for m, leased in pairs]

    def _send(self, message: Message) -> str:
        set_message_id(message, self._box.new_id())
        packed = _pack_message(message)
        self._box.add(message_with(RecordDict(), copy(message.metadata)), packed.is_of_project)
        with self.step() as control:
            control.send(packed)
        return packed.id

    def pull_messages(
        self,
        message_ids: Iterable[str] | None = None,
        *,
        reply_to_message_ids: Iterable[str] | None = None,
    ) -> list[Message]:
        """Return the replies that have arrived; the arguments differ between Flower's releases."""
        ids = reply_to_message_ids if message_ids is None else message_ids
        leased = self._box.ids()
        # Never ask Flower for all replies: they include the replies that end the leases.
        requested = [*leased, *self._direct.copy()] if ids is None else list(ids)
        direct = [id for id in requested if not self._box.has_issued(id)]
        replies = super().pull_messages(direct) if direct else []
        self._direct.difference_update(r.metadata.reply_to_message_id for r in replies)
        over_leases = [id for id in requested if id in leased]
        with self.step() as control:  # the manager's thread may be blocked in a call to Flower
            control.expire_messages(over_leases)
        return replies + self._box.take(over_leases)

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Send messages, and return the replies that arrive within ``timeout`` seconds."""
        pending = set(filter(None, self.push_messages(messages)))
        deadline = time.monotonic() + (math.inf if timeout is None else timeout)
        stopwatch = Stopwatch(self)
        replies: list[Message] = []
        pause = _FAST_S
        while True:
            now = stopwatch.now()
            arrived = self.pull_messages(pending)
            replies += arrived
            pending -= {reply.metadata.reply_to_message_id for reply in arrived}
            if not pending or now >= deadline:
                return replies
            pause = min(_SLOW_S, pause * 1.3)
            self._box.wait(pending, min(pause, max(_FAST_S, deadline - time.monotonic())))

    def wait(self, message_ids: Collection[str], timeout_s: float) -> None:
        """Block for ``timeout_s``, or until a final or interim reply arrives over a lease."""
        if all(map(self._box.has_issued, message_ids)):  # nobody has to poll for these replies
            timeout_s = max(timeout_s, _LEASED_S)
        self._box.wait(message_ids, timeout_s, interim=True)

    def forget(self, message_ids: Collection[str]) -> None:
        """Cancel these messages: drop their replies, and do not send them if they are queued."""
        with self.step() as control:
            control.withdraw(message_ids)
        self._box.forget(message_ids)

    def take_interim(self, message_ids: Iterable[str]) -> list[Message]:
        """Return and remove the interim replies to these messages."""
        return self._box.take_interim(message_ids)

    def take_join_replies(self) -> list[Message]:
        """Return the replies of the nodes that were asked whether their leases still exist."""
        return self._manager.take_join_replies()

    def contact_times(self) -> ContactTimes:
        """Return the times needed to suspend deadlines during outages."""
        with self.step() as control:
            detector = control.detector
            return ContactTimes(detector.last_seen_at(control.now), detector.stood_s(control.now))

    @property
    def is_in_outage(self) -> bool:
        """True from the beginning of an outage until the nodes have had their time to return."""
        with self.step() as control:
            return control.detector.outage is not None

    def take_outages(self, round: int, is_last: bool = False) -> list[Event]:
        """Return events, dated to ``round``, for the outages begun or ended since the last call.

        A run can have all its replies before the nodes count as back. So with ``is_last``, the
        current outage ends with the run.
        """
        events = []
        for change in self._manager.take_outages():
            since_s = time.monotonic() - change.at
            if not change.is_over:
                self._outage = Event.now("outage", round, cause=change.cause, since_s=since_s)
                events.append(self._outage)
            elif self._outage:
                events.append(self._outage.over(since_s))
                self._outage = None
        return [*events, self._outage.over()] if is_last and self._outage else events

    def expect_rounds(self, seconds: float) -> None:
        """Tell the clients of new leases how long a round takes, or they take it for a hang."""
        self._manager.round_s = seconds

    def wait_for_turn(self) -> None:
        """Wait until the leases have begun, so that this time counts toward no order's timeout."""
        stop = current_stop()  # runs in several threads share their leases
        with stop.waiting_for("the sites to start their ClientApps"):
            wait_log = WaitLog()
            while not self._manager.wait_for(lambda control: not control.is_starting, _POLL_S):
                self._box.check()
                stop.check()
                with self.step() as control:
                    missing = control.missing()
                    suspects = control.worth_probing()
                if self.is_in_outage:
                    wait_log.restart()
                    continue
                names = format_list([site.name for site in missing.values()])
                stop.still_waiting_for(f"{names} to start the ClientApp")
                wait_log.update(
                    f"still waiting for {names} to start the ClientApp and receive the model (or "
                    "to finish another run's turn)"
                )
                down = _down_among(suspects, self._config.peer_timeout_s)
                with self.step() as control:
                    control.begin_without(down)

    def end(self) -> None:
        """End the leases. Only the project's own messages are still answered."""
        self._end_without(self._box.ids() - self._box.ids_of_project())
        self._manager.finish(_END_S)

    @property
    def is_needed(self) -> bool:
        """True while the project's code has yet to pull some replies."""
        return bool(self._box.ids_of_project())

    def close(self) -> None:
        """End the leases at once."""
        self._end_without(self._box.ids())
        self._manager.stop(_END_S)

    def _end_without(self, message_ids: Collection[str]) -> None:
        self.forget(message_ids)
        with self.step() as control:
            control.end()


def _pack_message(message: Message) -> PackedMessage:
    """Serialize ``message``, so that later changes to it have no effect."""
    metadata, content = message.metadata, message.content
    expires_at = time.monotonic() + (metadata.created_at + metadata.ttl - time.time())
    packed = PackedMessage(
        metadata.message_id, metadata.dst_node_id, expires_at, RECORD not in content, pack(message)
    )
    if INITIAL_RECORD not in content:
        return packed
    short = pack(message_with(RecordDict({**content, INITIAL_RECORD: ConfigRecord()}), metadata))
    return packed._replace(initial=content[INITIAL_RECORD], short=short)


def _down_among(sites: Mapping[int, LeaseSite], timeout_s: float) -> list[int]:
    with ThreadPoolExecutor(16) as pool:
        probes = pool.map(lambda site: is_down(site.join_reply.peer, timeout_s), sites.values())
        return [node_id for node_id, down in zip(sites, probes, strict=True) if down]


def is_down(peer: str, timeout_s: float) -> bool:
    """Return whether the port at this address accepts no connection."""
    address = parse_host_port(peer, "the address of a peer")
    try:
        socket.create_connection((address.host, address.port), timeout_s).close()
    except (OSError, UnicodeError):  # the latter for a name that no host can have
        return True
    return False
