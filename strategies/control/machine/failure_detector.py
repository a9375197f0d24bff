"""A heartbeat failure detector, which tells a site's failure from an outage at the ServerApp.

For a single node, both look alike: its connection falls silent, and later Flower lists it as
offline. So the ServerApp counts. While at least half of the live nodes respond, a silent node is
*lost*, and the run continues without it. Otherwise there is an *outage*: no node is lost, and
deadlines are suspended. A node that is known to have *ended* is lost at once, and is not counted.

- A connection is silent after 10 s, or ``peer_timeout`` if that is more. A node without a
  connection is silent while Flower lists it as offline.
- A node that was lost by silence still counts as silent until the next order, as it does for the
  sites. Together with nodes that fall silent later, it may form a majority that keeps training.
- If exactly half respond and no relay answers, that is an outage too, for ten minutes.
- An outage ends when all nodes are back, or at most three minutes after half of them are.
- After six hours of outage, the run continues with the responsive nodes, or fails if there are
  none. This limit is 30 s if the user stops the run, and ten minutes if no node has ever connected.
- A lost site keeps its lease, over which it can return without Flower if it was only cut off.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from .actions import Action
from .outage import Outage

EARLIEST_S, LATEST_S = 30.0, 60.0
"""Bounds of the time from a network failure until Flower lists the node as offline.

Flower waits a minute after the last heartbeat, and heartbeats are up to 27 s apart. A node that
goes offline sooner has signed off.
"""

RELAY_S = 600.0
"""Seconds for which half of the nodes are waited for while no relay answers."""

_MARGIN_S = 5.0
"""Covers the interval between two health checks."""


class ConnectionState(NamedTuple):
    """The state of the connection of a lease that has begun."""

    last_seen_at: float
    is_refused: bool
    """True if the peer's port, which has answered before, refuses connections."""
    problem: str
    is_silent: bool = False


class HealthCheck(NamedTuple):
    """A snapshot of the ServerApp's connectivity, taken a few times a second."""

    online: Collection[int]
    """The nodes that Flower lists as online."""
    connections: Mapping[int, ConnectionState]
    lacks_relay: bool = False
    """True if the run has relays, and none of them answers."""
    is_stopped: bool = False
    """True if the user has asked to end the run."""
    wall_time: float = 0.0
    """Seconds since 1970, for the log."""


class MemberStatus(Enum):
    """A node starts as ``AWAITED``, and is so again once it is responsive and idle."""

    AWAITED = auto()
    LOST = auto()
    """The node has fallen silent, and may still be training."""
    DISMISSED = auto()
    """The run has decided to go on without it."""


@dataclass(slots=True)
class Presence:
    """The signs of life of one node."""

    name: str
    is_member: bool = False
    status: MemberStatus = MemberStatus.AWAITED
    dismissal: str = ""  # the reason for a dismissal, until the next poll
    connection: ConnectionState | None = None
    last_seen_at: float = -math.inf  # its client's last sign of life, on a connection or in a reply
    silent_at: float = -math.inf  # when its connection was last silent
    excused_at: float = -math.inf  # when its connection was last quiet together with most others
    offline_at: float | None = None
    online_at: float = -math.inf  # when it last came back online in Flower
    has_said_goodbye: bool = False
    has_crashed: bool = False
    is_unreached: bool = False  # its connection has failed, and has not been replaced yet

    def see(self, now: float, is_online: bool, connection: ConnectionState | None) -> None:
        """Record the observations of one health check."""
        self.connection = connection
        if connection:
            self.last_seen_at = max(self.last_seen_at, connection.last_seen_at)
            self.is_unreached = connection.is_silent
            self.silent_at = now if connection.is_silent else self.silent_at
        if is_online:
            self.online_at = self.online_at if self.offline_at is None else now
            self.offline_at = None
        elif self.offline_at is None:
            self.offline_at = now
            # After a gap, the lease's connection may be back sooner than the SuperNode's.
            had_gap = now - self.silent_at < LATEST_S
            self.has_said_goodbye = now - self.last_seen_at < EARLIEST_S - _MARGIN_S and not had_gap
        elif self.last_seen_at > self.offline_at + _MARGIN_S:
            # The client is still heard, so this was no sign-off, which would have ended it.
            self.has_said_goodbye = False

    def review(self, is_busy: bool) -> None:
        """Apply the status changes that do not depend on other nodes.

        ``is_busy`` means that the node still works on an abandoned order, and stays lost until that
        ends.
        """
        if self.dismissal:
            self.status = MemberStatus.DISMISSED
        elif not (self.is_silent or is_busy):
            self.status = MemberStatus.AWAITED
        if self.has_ended or not self.is_member:
            self.lose_if_silent()

    def lose_if_silent(self) -> None:
        """Stop waiting for the node if it is silent."""
        if self.is_silent and not self.is_lost:
            self.status = MemberStatus.LOST

    @property
    def is_lost(self) -> bool:
        """True if the run does not wait for it."""
        return self.status is not MemberStatus.AWAITED

    @property
    def is_available(self) -> bool:
        """True if the node is a live member of the run, and not lost."""
        return self.is_member and not self.is_lost

    @property
    def is_in_doubt(self) -> bool:
        """True if the node has the current order and is lost, but may still be training."""
        may_train = self.is_silent and not self.has_ended
        return self.is_member and self.status is MemberStatus.LOST and may_train

    @property
    def is_silent(self) -> bool:
        """True if its connection is silent, or if it has none and is offline."""
        return self.connection.is_silent if self.connection else self.offline_at is not None

    @property
    def heartbeat_at(self) -> float:
        """The time of the last sign of life on its connection; infinity without a connection."""
        return self.connection.last_seen_at if self.connection else math.inf

    @property
    def is_responsive(self) -> bool:
        """True unless the node is silent, or its failed connection has not been replaced."""
        return not (self.is_silent or self.is_unreached)

    @property
    def has_ended(self) -> bool:
        """True if the node's silence is known not to come from the network.

        Its port refuses connections, or it is offline after a crash of its client, or it went
        offline too soon after its last sign of life for a timeout. Behind a relay, a machine whose
        SuperNode and peer are killed together is indistinguishable from one that is cut off.
        """
        has_left = self.offline_at is not None and (self.has_crashed or self.has_said_goodbye)
        return self.is_silent and (has_left or bool(self.connection and self.connection.is_refused))

    @property
    def reason(self) -> str:
        """The known cause of its silence."""
        if self.connection:
            return f"the ServerApp has lost its connection to it ({self.connection.problem})"
        return "the node is offline" if self.offline_at is not None else "its peer does not answer"

    def surely_reachable_at(self, now: float) -> float:
        """Return a time at which its network still worked."""
        if self.offline_at is not None:
            return self.last_seen_at
        return max(self.last_seen_at, now - LATEST_S)

    def surely_silent_at(self, silence_s: float) -> float:
        """Return a time after which no node hit by the same network failure was heard."""
        if self.connection is None and self.offline_at is not None:
            return self.offline_at - EARLIEST_S
        return self.last_seen_at + silence_s / 2


class FailureDetector:
    """Tracks liveness by Flower node id. A connection counts as silent after ``silence_s``.

    Attributes
    ----------
    outage : Outage | None
        The current outage. It lasts until the nodes have had their time to return.
    """

    def __init__(self, silence_s: float) -> None:
        self.outage: Outage | None = None
        self._silence_s = silence_s
        self._nodes: dict[int, Presence] = {}
        self._has_had_connections = False
        self._polled_at = -math.inf
        self._half_seen_at = math.inf  # the time up to which half of the members responded
        self._calm_since = -math.inf  # the end of the latest outage
        self._stood_s = 0.0  # the total duration of finished outages
        self._order: list[int] = []  # the last result of ``offered``

    # ----- events

    def expect(self, names: Mapping[int, str]) -> None:
        """Set the live nodes, which are the members that count toward an outage."""
        for node_id, name in names.items():
            self.follow(node_id, name)
        for node_id, node in self._nodes.items():
            node.is_member = node_id in names

    def follow(self, node_id: int, name: str) -> None:
        """Track a node, even if it is not a member yet."""
        node = self._nodes.setdefault(node_id, Presence(name))
        node.name = name  # the name has the node's number only once it has joined

    def add_crash(self, node_id: int) -> None:
        """Note that a node's peer has seen its client die."""
        self._nodes[node_id].has_crashed = True

    def add_reply(self, now: float, node_id: int) -> None:
        """Record a node's reply through Flower as a sign of life."""
        if node := self._nodes.get(node_id):
            node.last_seen_at = now
            node.has_crashed = False

    def dismiss(self, node_id: int, reason: str) -> None:
        """Stop waiting for a node's reply from the next poll on, even if it is responsive."""
        self._nodes[node_id].dismissal = reason

    def end_connection(self, node_id: int, is_unreached: bool) -> None:
        """Record that a lease is over, and whether the node is unreached until its next lease."""
        node = self._nodes[node_id]
        node.connection = None
        node.is_unreached = is_unreached

    def poll(
        self, now: float, health: HealthCheck, busy: Collection[int]
    ) -> tuple[dict[int, str], list[Action]]:
        """Return node -> reason for the nodes that are lost now, and the actions for an outage.

        The ``busy`` nodes still work on an abandoned order. Raises ``NoNodesLeft`` if an outage has
        lasted too long.
        """
        self._polled_at = now
        self._has_had_connections |= bool(health.connections)
        for node_id, node in self._nodes.items():
            node.see(now, node_id in health.online, health.connections.get(node_id))
            node.review(node_id in busy)
        available = [node for _, node in sorted(self._nodes.items()) if node.is_available]
        self._half_seen_at = _by_half([node.heartbeat_at for node in available])
        actions = self._follow_outage(now, available, health)
        for node in self._in_common_gap(now, available, health.lacks_relay):
            node.excused_at = now
        if self.outage is None:
            self._lose_overdue(now, available)
        lost = {}
        for node_id, node in self._nodes.items():
            if node.dismissal or (node.is_lost and node.is_silent):
                lost[node_id] = node.dismissal or node.reason
            node.dismissal = ""
        return lost, actions

    def _follow_outage(
        self, now: float, available: Sequence[Presence], health: HealthCheck
    ) -> list[Action]:
        outage = self.outage
        unresponsive = {node.name: node.reason for node in available if not node.is_responsive}
        num_responsive = len(available) - len(unresponsive)
        num_silent = len(unresponsive) + len(self.in_doubt())
        has_half = not unresponsive or num_silent <= num_responsive
        if health.lacks_relay and unresponsive and num_silent == num_responsive:
            # The other half is probably healthy, and no round is lost if its relay returns.
            has_half = outage is not None and now - outage.started_at >= RELAY_S
        if outage is None:
            return [] if has_half else self._begin_outage(now, available, health.wall_time)
        actions = outage.follow(
            now, list(unresponsive), num_responsive, has_half, health.is_stopped
        )
        if outage.is_over:
            self.outage = None
            self._calm_since = now
            self._stood_s += now - outage.started_at
            for node in available:  # their time to return is over
                node.is_unreached = False
                node.lose_if_silent()
        return actions

    def _begin_outage(
        self, now: float, available: Sequence[Presence], wall_time: float
    ) -> list[Action]:
        started_at = min(now, max(self._half_seen_at, self._calm_since))
        # Include the connections that are about to count as silent too.
        quiet_at = now - self._silence_s / 2
        affected = [n for n in available if not n.is_responsive or n.heartbeat_at < quiet_at]
        reasons = {n.name: "" if n.is_responsive else n.reason for n in affected}
        cause = f"the ServerApp hears {len(available) - len(affected)} of {len(available)} nodes"
        self.outage = Outage(
            started_at, wall_time - (now - started_at), cause, self._has_had_connections
        )
        return self.outage.announcement(reasons)

    def _in_common_gap(
        self, now: float, available: Sequence[Presence], lacks_relay: bool
    ) -> list[Presence]:
        """Return the nodes to excuse because most connections have a gap, as at a relay restart.

        Connections return at different times, so each gets its full timeout from the end of the
        gap. This applies to gaps of at least a quarter of the timeout. Outside an outage, a
        connection that is already silent is excused only while no relay answers.
        """
        quiet = [node for node in available if node.heartbeat_at < now - self._silence_s / 4]
        num_active = len(available) - len(quiet)
        if len(quiet) < num_active or (len(quiet) == num_active and not lacks_relay):
            return []
        # Slow links have gaps again and again, which must not excuse a dead node forever.
        return [node for node in quiet if self.outage or lacks_relay or not node.is_silent]

    def _lose_overdue(self, now: float, available: Sequence[Presence]) -> None:
        # In an outage, connections do not all fall silent in the same second. So lose a node only
        # if half of the nodes were still reachable after its network had failed.
        reachable_at = _by_half([node.surely_reachable_at(now) for node in available])
        for node in available:
            is_excused = node.excused_at > now - self._silence_s
            if not is_excused and reachable_at > node.surely_silent_at(self._silence_s):
                node.lose_if_silent()

    # ----- queries

    def had_outage(self, since: float) -> bool:
        """Return whether there has been an outage since the time ``since``."""
        return self.outage is not None or self._calm_since >= since

    def stood_s(self, now: float) -> float:
        """Return the total duration of all outages so far."""
        return self._stood_s + (now - self.outage.started_at if self.outage else 0.0)

    def last_seen_at(self, now: float) -> float:
        """Return the time up to which it is known that there was no new outage."""
        return -math.inf if self.outage else min(self._half_seen_at, now)

    def is_lost(self, node_id: int) -> bool:
        """Return whether the run does not wait for a node."""
        return node_id in self._nodes and self._nodes[node_id].is_lost

    def is_available(self, node_id: int) -> bool:
        """Return whether a node is live, and not lost."""
        return self._nodes[node_id].is_available

    def unheard(self) -> set[int]:
        """Return the live nodes that are unresponsive now."""
        return {id for id, node in self._nodes.items() if node.is_member and not node.is_responsive}

    def quiet(self, seconds: float) -> set[int]:
        """Return the live nodes that are lost, or whose connections were quiet for ``seconds``."""
        since = self._polled_at - seconds
        return {
            id
            for id, node in self._nodes.items()
            if node.is_member and (node.is_lost or max(node.heartbeat_at, node.excused_at) < since)
        }

    def in_doubt(self) -> set[int]:
        """Return the nodes of the current order that are lost, but may still be training."""
        return {id for id, node in self._nodes.items() if node.is_in_doubt}

    def offered(self, online: Sequence[int]) -> list[int]:
        """Return the nodes to offer for sampling, given the nodes that Flower lists as ``online``.

        Offline nodes that are not lost keep their positions, so that a strategy samples as in an
        uninterrupted run.
        """
        tracked = {id for id, node in self._nodes.items() if node.is_member or node.connection}
        present = {id for id in tracked.union(online) if not self.is_lost(id)}
        all_online = present.issubset(online)
        order = online if all_online else dict.fromkeys([*self._order, *online, *sorted(present)])
        self._order = [node_id for node_id in order if node_id in present]
        return list(self._order)

    def awaited(self) -> set[int]:
        """Return the nodes whose replies may still come, even if Flower lists them as offline."""
        nodes = self._nodes.items()
        return {
            id
            for id, node in nodes
            if node.is_available or (node.connection and not node.has_ended)
        }

    def has_supernode(self, now: float, node_id: int) -> bool:
        """Return whether Flower has seen a node's SuperNode since the client was last seen."""
        node = self._nodes[node_id]
        # After an outage, the SuperNode first delivers the reply that it has kept.
        settled_at = now - _MARGIN_S if self.outage else now
        is_back = node.last_seen_at < node.online_at <= settled_at
        is_overdue = max(node.last_seen_at, node.online_at) < now - LATEST_S - _MARGIN_S
        return node.offline_at is None and (is_back or is_overdue)

    def may_go_offline(self, now: float) -> set[int]:
        """Return the nodes that Flower will soon list as offline, if they are fully cut off."""
        first, last = now - LATEST_S - _MARGIN_S, now - EARLIEST_S + _MARGIN_S
        nodes = self._nodes.items()
        return {id for id, node in nodes if first < node.heartbeat_at < last and not node.has_ended}


def _by_half(times: Sequence[float]) -> float:
    """Return the latest time that at least half of the ``times`` have reached."""
    return sorted(times)[len(times) // 2] if times else math.inf
