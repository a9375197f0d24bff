"""Tells an outage at the ServerApp's own end from the failure of a site.

Both look alike for a single node: its line falls silent, and later Flower has it offline. So the
ServerApp counts. While it hears at least half of the live nodes, a silent one is *lost*, and the
run goes on without it. Otherwise there is an *outage*: no node is lost, and deadlines stand still.
A node that is known to have *ended* is lost at once, and is not counted.

- A node is heard while its client's line is; a line is silent after 10 s, or ``peer_timeout`` if
  that is more. Without a line, a node is heard while Flower has it online.
- It has ended if its port refuses connections, if it is offline after its client has crashed, or if
  it goes offline too soon after its last word for a timeout. Behind a relay, a machine whose
  SuperNode and peer are killed together cannot be told from one that is cut off.
- A node that was given up because it fell silent still counts among the silent ones until the next
  order, as it does for the sites. With nodes that fall silent later, it may form a majority that
  trains on.
- A gap that most lines share, as at the restart of a relay, is held against no node. Lines return
  at different times, so each has its full time from the end of the gap. That holds for gaps of a
  quarter of that time or more; for a line that is silent already, only while no relay answers.
- Exactly half are an outage too while no relay answers, for ten minutes.
- An outage is over when all nodes are back, or at most three minutes after half of them are.
- After six hours, the run goes on with the nodes that are heard, or else ends. So it does after
  30 s if the user stops it, and after ten minutes if no node has ever had a line.
- A lost site keeps its lease. If it was only cut off, it returns over that, without Flower.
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
"""Flower has a node offline so long after its network has failed: it waits a minute after the last
heartbeat, and these are up to 27 s apart. One that goes offline sooner has said goodbye."""

RELAY_S = 600.0
"""Seconds for which half of the nodes are waited for while no relay answers."""

_MARGIN_S = 5.0
"""Covers the time between two looks at a line or at Flower's nodes."""


class ConnectionState(NamedTuple):
    """The line of a lease that has begun."""

    last_seen_at: float
    is_refused: bool
    """True if the port of its peer, which has answered before, refuses connections."""
    problem: str
    is_silent: bool = False


class HealthCheck(NamedTuple):
    """All that the ServerApp sees when it looks around, a few times in each second."""

    online: Collection[int]
    """The nodes that Flower has online."""
    connections: Mapping[int, ConnectionState]
    lacks_relay: bool = False
    """True if the run has relays, and none of them answers."""
    is_stopped: bool = False
    """True if the user has asked to end the run."""
    wall_time: float = 0.0
    """Seconds since 1970, for the log."""


class MemberStatus(Enum):
    """A node goes from the first to a later one, and back when it is heard and idle."""

    AWAITED = auto()
    LOST = auto()
    """It has fallen silent, and may train on unheard."""
    DISMISSED = auto()
    """The run has decided to go on without it."""


@dataclass(slots=True)
class Presence:
    """The signs of life of one node."""

    name: str
    is_member: bool = False
    status: MemberStatus = MemberStatus.AWAITED
    dismissal: str = ""  # the reason, until the next look
    connection: ConnectionState | None = None
    word_at: float = -math.inf  # of its client, over a line or in a reply
    silent_at: float = -math.inf  # the latest time at which its line was silent
    excused_at: float = -math.inf  # the latest time at which most lines were quiet with its own
    offline_at: float | None = None
    online_at: float = -math.inf  # the time at which Flower last had it back
    has_said_goodbye: bool = False
    has_crashed: bool = False
    is_unreached: bool = False  # its line has failed, and no other one has taken its place yet

    def see(self, now: float, is_online: bool, line: ConnectionState | None) -> None:
        """Take the signs of one look."""
        self.connection = line
        if line:
            self.word_at = max(self.word_at, line.last_seen_at)
            self.is_unreached = line.is_silent
            self.silent_at = now if line.is_silent else self.silent_at
        if is_online:
            self.online_at = self.online_at if self.offline_at is None else now
            self.offline_at = None
        elif self.offline_at is None:
            self.offline_at = now
            # After a gap, the line may be back sooner than the SuperNode's connection.
            had_gap = now - self.silent_at < LATEST_S
            self.has_said_goodbye = now - self.word_at < EARLIEST_S - _MARGIN_S and not had_gap
        elif self.word_at > self.offline_at + _MARGIN_S:  # its client would have followed
            self.has_said_goodbye = False

    def review(self, is_busy: bool) -> None:
        """Change its status as far as that does not depend on the other nodes.

        It ``is_busy`` while it works on an order that was given up, and stays lost until its end.
        """
        if self.dismissal:
            self.status = MemberStatus.DISMISSED
        elif not (self.is_silent or is_busy):
            self.status = MemberStatus.AWAITED
        if self.has_ended or not self.is_member:
            self.lose_if_silent()

    def lose_if_silent(self) -> None:
        """Stop waiting for it, unless it is heard."""
        if self.is_silent and not self.is_lost:
            self.status = MemberStatus.LOST

    @property
    def is_lost(self) -> bool:
        """True if the run does not wait for it."""
        return self.status is not MemberStatus.AWAITED

    @property
    def is_available(self) -> bool:
        """True if it is live, and not lost."""
        return self.is_member and not self.is_lost

    @property
    def is_in_doubt(self) -> bool:
        """True if it has the current order and is lost, but may train on unheard."""
        may_train = self.is_silent and not self.has_ended
        return self.is_member and self.status is MemberStatus.LOST and may_train

    @property
    def is_silent(self) -> bool:
        """True if its line is silent, or if it has none and is offline."""
        return self.connection.is_silent if self.connection else self.offline_at is not None

    @property
    def line_at(self) -> float:
        """The time at which its line was last heard; infinity without one."""
        return self.connection.last_seen_at if self.connection else math.inf

    @property
    def is_responsive(self) -> bool:
        """False also while a line that has failed has no successor."""
        return not (self.is_silent or self.is_unreached)

    @property
    def has_ended(self) -> bool:
        """True if its silence is known not to come from the network."""
        has_left = self.offline_at is not None and (self.has_crashed or self.has_said_goodbye)
        return self.is_silent and (has_left or bool(self.connection and self.connection.is_refused))

    @property
    def reason(self) -> str:
        """The known cause of its silence."""
        if self.connection:
            return f"the ServerApp has lost its connection to it ({self.connection.problem})"
        return "the node is offline" if self.offline_at is not None else "its peer does not answer"

    def surely_heard_at(self, now: float) -> float:
        """Return a time at which its network still worked."""
        return self.word_at if self.offline_at is not None else max(self.word_at, now - LATEST_S)

    def surely_silent_at(self, silence_s: float) -> float:
        """Return a time after which no node was heard whose network failed together with its."""
        if self.connection is None and self.offline_at is not None:
            return self.offline_at - EARLIEST_S
        return self.word_at + silence_s / 2


class FailureDetector:
    """The nodes that the ServerApp hears, by Flower node id; a line is silent after ``silence_s``.

    Attributes
    ----------
    outage : Outage | None
        The one that goes on. It lasts until the nodes have had their time to return.
    """

    def __init__(self, silence_s: float) -> None:
        self.outage: Outage | None = None
        self._silence_s = silence_s
        self._nodes: dict[int, Presence] = {}
        self._has_had_lines = False
        self._looked_at = -math.inf
        self._heard_at = math.inf  # the time up to which half of the members were heard
        self._calm_since = -math.inf  # the end of the latest outage
        self._stood_s = 0.0  # in earlier outages
        self._order: list[int] = []  # as last offered

    # ----- what happens

    def expect(self, names: Mapping[int, str]) -> None:
        """Count these nodes from now on: the live ones."""
        for node_id, name in names.items():
            self.follow(node_id, name)
        for node_id, node in self._nodes.items():
            node.is_member = node_id in names

    def follow(self, node_id: int, name: str) -> None:
        """Follow the line of a node, even if it does not count yet."""
        node = self._nodes.setdefault(node_id, Presence(name))
        node.name = name  # it has a number only once it has joined

    def add_crash(self, node_id: int) -> None:
        """Note that a node's peer has seen its client die."""
        self._nodes[node_id].has_crashed = True

    def add_reply(self, now: float, node_id: int) -> None:
        """Note that Flower has brought a reply that a node has written."""
        if node := self._nodes.get(node_id):
            node.word_at = now
            node.has_crashed = False

    def dismiss(self, node_id: int, reason: str) -> None:
        """Go on without a node's reply from the next look on, whether it is heard or not."""
        self._nodes[node_id].dismissal = reason

    def end_connection(self, node_id: int, is_unreached: bool) -> None:
        """Note that a lease is over, and whether the node stays unheard until its next one."""
        node = self._nodes[node_id]
        node.connection = None
        node.is_unreached = is_unreached

    def poll(
        self, now: float, look: HealthCheck, busy: Collection[int]
    ) -> tuple[dict[int, str], list[Action]]:
        """Return node -> reason for the nodes that are lost now, and the news of an outage.

        The ``busy`` nodes still work on an order that was given up. Raises ``NoNodesLeft`` if an
        outage has lasted too long.
        """
        self._looked_at = now
        self._has_had_lines |= bool(look.connections)
        for node_id, node in self._nodes.items():
            node.see(now, node_id in look.online, look.connections.get(node_id))
            node.review(node_id in busy)
        counted = [node for _, node in sorted(self._nodes.items()) if node.is_available]
        self._heard_at = _by_half([node.line_at for node in counted])
        news = self._follow_outage(now, counted, look)
        for node in self._in_common_gap(now, counted, look.lacks_relay):
            node.excused_at = now
        if self.outage is None:
            self._lose_overdue(now, counted)
        lost = {}
        for node_id, node in self._nodes.items():
            if node.dismissal or (node.is_lost and node.is_silent):
                lost[node_id] = node.dismissal or node.reason
            node.dismissal = ""
        return lost, news

    def _follow_outage(
        self, now: float, counted: Sequence[Presence], look: HealthCheck
    ) -> list[Action]:
        outage = self.outage
        unheard = {node.name: node.reason for node in counted if not node.is_responsive}
        num_heard = len(counted) - len(unheard)
        num_silent = len(unheard) + len(self.in_doubt())
        has_half = not unheard or num_silent <= num_heard
        if look.lacks_relay and unheard and num_silent == num_heard:
            # The other half is probably well. With its relay back, no round is lost.
            has_half = outage is not None and now - outage.started_at >= RELAY_S
        if outage is None:
            return [] if has_half else self._begin_outage(now, counted, look.wall_time)
        news = outage.follow(now, list(unheard), num_heard, has_half, look.is_stopped)
        if outage.is_over:
            self.outage = None
            self._calm_since = now
            self._stood_s += now - outage.started_at
            for node in counted:  # they have had their time
                node.is_unreached = False
                node.lose_if_silent()
        return news

    def _begin_outage(
        self, now: float, counted: Sequence[Presence], wall_time: float
    ) -> list[Action]:
        began = min(now, max(self._heard_at, self._calm_since))
        # Other lines are about to count as silent too.
        quiet_at = now - self._silence_s / 2
        named = [one for one in counted if not one.is_responsive or one.line_at < quiet_at]
        reasons = {one.name: "" if one.is_responsive else one.reason for one in named}
        cause = f"the ServerApp hears {len(counted) - len(named)} of {len(counted)} nodes"
        self.outage = Outage(began, wall_time - (now - began), cause, self._has_had_lines)
        return self.outage.announcement(reasons)

    def _in_common_gap(
        self, now: float, counted: Sequence[Presence], lacks_relay: bool
    ) -> list[Presence]:
        quiet = [node for node in counted if node.line_at < now - self._silence_s / 4]
        num_heard = len(counted) - len(quiet)
        if len(quiet) < num_heard or (len(quiet) == num_heard and not lacks_relay):
            return []
        # Slow lines have gaps again and again, which must not keep a dead node for ever.
        return [node for node in quiet if self.outage or lacks_relay or not node.is_silent]

    def _lose_overdue(self, now: float, counted: Sequence[Presence]) -> None:
        # The lines of an outage do not all fall silent in the same second.
        sure_at = _by_half([node.surely_heard_at(now) for node in counted])
        for node in counted:
            is_excused = node.excused_at > now - self._silence_s
            if not is_excused and sure_at > node.surely_silent_at(self._silence_s):
                node.lose_if_silent()

    # ----- what follows from it

    def had_outage(self, since: float) -> bool:
        """Return whether there has been an outage at any time ``since`` then."""
        return self.outage is not None or self._calm_since >= since

    def stood_s(self, now: float) -> float:
        """Return the seconds of all outages so far."""
        return self._stood_s + (now - self.outage.started_at if self.outage else 0.0)

    def last_seen_at(self, now: float) -> float:
        """Return the time up to which it is known that there was no new outage."""
        return -math.inf if self.outage else min(self._heard_at, now)

    def is_lost(self, node_id: int) -> bool:
        """Return whether the run does not wait for a node."""
        return node_id in self._nodes and self._nodes[node_id].is_lost

    def is_available(self, node_id: int) -> bool:
        """Return whether a node is live, and not lost."""
        return self._nodes[node_id].is_available

    def unheard(self) -> set[int]:
        """Return the live nodes of which nothing is heard now."""
        return {id for id, node in self._nodes.items() if node.is_member and not node.is_responsive}

    def quiet(self, seconds: float) -> set[int]:
        """Return the live nodes that are lost, or whose lines have been quiet for this time."""
        since = self._looked_at - seconds
        return {
            id
            for id, node in self._nodes.items()
            if node.is_member and (node.is_lost or max(node.line_at, node.excused_at) < since)
        }

    def in_doubt(self) -> set[int]:
        """Return the nodes of the current order that are lost, but may train on unheard."""
        return {id for id, node in self._nodes.items() if node.is_in_doubt}

    def offered(self, online: Sequence[int]) -> list[int]:
        """Return the nodes to work with, given those that Flower has online.

        Those that Flower lacks keep their places, so that a strategy samples as in an unbroken run.
        """
        known = {id for id, node in self._nodes.items() if node.is_member or node.connection}
        present = {id for id in known.union(online) if not self.is_lost(id)}
        is_whole = present.issubset(online)
        order = online if is_whole else dict.fromkeys([*self._order, *online, *sorted(present)])
        self._order = [node_id for node_id in order if node_id in present]
        return list(self._order)

    def awaited(self) -> set[int]:
        """Return the nodes whose replies may still come, even if Flower has them offline."""
        nodes = self._nodes.items()
        return {
            id
            for id, node in nodes
            if node.is_available or (node.connection and not node.has_ended)
        }

    def has_supernode(self, now: float, node_id: int) -> bool:
        """Return whether Flower has heard a node's SuperNode since its client's last word."""
        node = self._nodes[node_id]
        # After an outage, it first delivers the reply that it has kept.
        settled_at = now - _MARGIN_S if self.outage else now
        is_back = node.word_at < node.online_at <= settled_at
        is_overdue = max(node.word_at, node.online_at) < now - LATEST_S - _MARGIN_S
        return node.offline_at is None and (is_back or is_overdue)

    def may_go_offline(self, now: float) -> set[int]:
        """Return the nodes that Flower is about to miss, if their SuperNodes are cut off too."""
        first, last = now - LATEST_S - _MARGIN_S, now - EARLIEST_S + _MARGIN_S
        nodes = self._nodes.items()
        return {id for id, node in nodes if first < node.line_at < last and not node.has_ended}


def _by_half(times: Sequence[float]) -> float:
    """Return the latest time that at least half of the ``times`` have reached."""
    return sorted(times)[len(times) // 2] if times else math.inf
