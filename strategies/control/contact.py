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
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from flwr.serverapp import Grid

from .outage import Outage, OutageHistory, StopRequests

ATTRIBUTE = "_flwr_gossip_contact"
"""The attribute of a grid whose messages go over leases."""

EARLIEST_S, LATEST_S = 30.0, 60.0
"""Flower has a node offline so long after its network has failed: it waits a minute after the last
heartbeat, and these are up to 27 s apart. One that goes offline sooner has said goodbye."""

RELAY_S = 600.0
"""Seconds for which half of the nodes are waited for while no relay answers."""

_MARGIN_S = 5.0
"""Covers the time between two looks at a line or at Flower's nodes."""


class LineState(NamedTuple):
    """The line of a lease that has begun."""

    heard_at: float
    is_silent: bool
    is_refused: bool
    """True if the port of its peer, which has answered before, refuses connections."""
    problem: str


@dataclass(slots=True)
class _Node:
    name: str
    line: LineState | None = None
    word_at: float = -math.inf  # of its client, over a line or in a reply
    silent_at: float = -math.inf  # the latest time at which its line was silent
    excused_at: float = -math.inf  # the latest time at which most lines were quiet with its own
    offline_at: float | None = None
    online_at: float = -math.inf  # the time at which Flower last had it back
    has_said_goodbye: bool = False
    has_crashed: bool = False
    is_unreached: bool = False  # its line has failed, and no other one has taken its place yet

    def see(self, now: float, is_online: bool, line: LineState | None) -> None:
        self.line = line
        if line:
            self.word_at = max(self.word_at, line.heard_at)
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

    @property
    def is_silent(self) -> bool:
        """True if its line is silent, or if it has none and is offline."""
        return self.line.is_silent if self.line else self.offline_at is not None

    @property
    def line_at(self) -> float:
        """The time at which its line was last heard; infinity without one."""
        return self.line.heard_at if self.line else math.inf

    @property
    def is_heard(self) -> bool:
        return not (self.is_silent or self.is_unreached)

    @property
    def has_ended(self) -> bool:
        has_left = self.offline_at is not None and (self.has_crashed or self.has_said_goodbye)
        return self.is_silent and (has_left or bool(self.line and self.line.is_refused))

    @property
    def reason(self) -> str:
        if self.line:
            return f"the ServerApp has lost its connection to it ({self.line.problem})"
        return "the node is offline" if self.offline_at is not None else "its peer does not answer"

    def surely_heard_at(self, now: float) -> float:
        return self.word_at if self.offline_at is not None else max(self.word_at, now - LATEST_S)

    def surely_silent_at(self, silence_s: float) -> float:
        """Return a time after which no node was heard whose network failed together with its."""
        if self.line is None and self.offline_at is not None:
            return self.offline_at - EARLIEST_S
        return self.word_at + silence_s / 2


class Contact:
    """The nodes that the ServerApp hears, by Flower node id. Any thread may call its methods.

    A line counts as silent after ``silence_s``.
    """

    def __init__(self, silence_s: float) -> None:
        self.stop_requests = StopRequests()
        self.outages = OutageHistory()
        self._silence_s = silence_s
        self._has_had_lines = False
        self._looked_at = -math.inf
        self._lock = threading.Lock()
        self._nodes: dict[int, _Node] = {}
        self._members: set[int] = set()
        self._lost: set[int] = set()
        self._given_up: set[int] = set()  # those of the lost ones that were dismissed
        self._dismissed: dict[int, str] = {}  # with the reason, until the next update
        self._order: list[int] = []  # as last offered
        self._heard_at = math.inf  # the time up to which half of the members were heard

    # ----- what happens

    def expect(self, names: Mapping[int, str]) -> None:
        """Count these nodes from now on: the live ones."""
        with self._lock:
            self._members = set(names)
            self._add(names)

    def follow(self, node_id: int, name: str) -> None:
        """Follow the line of a node that does not count yet."""
        with self._lock:
            self._add({node_id: name})

    def _add(self, names: Mapping[int, str]) -> None:
        for node_id in names.keys() - self._nodes.keys():
            self._nodes[node_id] = _Node(names[node_id])

    def add_crash(self, node_id: int) -> None:
        """Note that a node's peer has seen its client die."""
        with self._lock:
            self._nodes[node_id].has_crashed = True

    def add_reply(self, node_id: int) -> None:
        """Note that Flower has brought a reply that a node has written."""
        with self._lock:
            if node := self._nodes.get(node_id):
                node.word_at = time.monotonic()
                node.has_crashed = False

    def dismiss(self, node_id: int, reason: str) -> None:
        """Go on without a node's reply, whether it is heard or not."""
        with self._lock:
            self._dismissed[node_id] = reason

    def end_line(self, node_id: int, is_unreached: bool) -> None:
        """Note that a lease is over, and whether the node stays unheard until its next one."""
        with self._lock:
            node = self._nodes[node_id]
            node.line = None
            node.is_unreached = is_unreached

    def update(
        self,
        online: Collection[int],
        lines: Mapping[int, LineState],
        busy: Collection[int],
        lacks_relay: bool,
    ) -> dict[int, str]:
        """Return node -> reason for the nodes that are lost now.

        The ``busy`` nodes still work on an order that was given up, and stay lost until its end.
        Raises ``NoNodesLeft`` if an outage has lasted too long.
        """
        with self._lock:
            now, nodes = time.monotonic(), self._nodes
            self._looked_at = now
            self._has_had_lines |= bool(lines)
            for node_id, node in nodes.items():
                node.see(now, node_id in online, lines.get(node_id))
            silent = {node_id for node_id, node in nodes.items() if node.is_silent}
            dismissed, self._dismissed = self._dismissed, {}
            self._lost &= silent.union(busy)
            self._lost |= dismissed.keys()
            self._given_up = (self._given_up & self._lost) | dismissed.keys()
            self._lost |= {id for id in silent if nodes[id].has_ended or id not in self._members}
            counted = [nodes[node_id] for node_id in sorted(self._members - self._lost)]
            self._heard_at = _by_half([one.line_at for one in counted])
            was_in_outage = self.is_in_outage
            self._follow_outage(now, counted, lacks_relay)
            for node in self._in_common_gap(now, counted, lacks_relay):
                node.excused_at = now
            if was_in_outage and not self.is_in_outage:  # the others have had their time
                self._lost |= silent
                for node in counted:
                    node.is_unreached = False
            if not self.is_in_outage:
                # The lines of an outage do not all fall silent in the same second.
                sure_at = _by_half([one.surely_heard_at(now) for one in counted])
                margin_s = self._silence_s
                overdue = {id for id in silent if nodes[id].excused_at <= now - self._silence_s}
                self._lost |= {
                    id for id in overdue if sure_at > nodes[id].surely_silent_at(margin_s)
                }
            return {node_id: nodes[node_id].reason for node_id in self._lost & silent} | dismissed

    # ----- what follows from it

    @property
    def is_in_outage(self) -> bool:
        """True from the beginning of an outage until the nodes have had their time to return."""
        return self.outages.current is not None

    def is_lost(self, node_id: int) -> bool:
        """Return whether the run does not wait for a node."""
        return node_id in self._lost

    def is_counted(self, node_id: int) -> bool:
        """Return whether a node is live, and not lost."""
        return node_id in self._members and node_id not in self._lost

    def unheard(self) -> set[int]:
        """Return the live nodes of which nothing is heard now."""
        with self._lock:
            return {node_id for node_id in self._members if not self._nodes[node_id].is_heard}

    def quiet(self, seconds: float) -> set[int]:
        """Return the live nodes that are lost, or whose lines have been quiet for this time."""
        with self._lock:
            since = self._looked_at - seconds
            last = {id: max(one.line_at, one.excused_at) for id, one in self._nodes.items()}
            return {id for id in self._members if id in self._lost or last[id] < since}

    def in_doubt(self) -> set[int]:
        """Return the nodes of the current order that are lost, but may train on unheard."""
        with self._lock:
            return self._in_doubt()

    def offered(self, online: Sequence[int]) -> list[int]:
        """Return the nodes to work with, given those that Flower has online.

        Those that Flower lacks keep their places, so that a strategy samples as in an unbroken run.
        """
        with self._lock:
            with_line = {node_id for node_id, node in self._nodes.items() if node.line}
            present = self._members.union(online, with_line) - self._lost
            is_whole = present.issubset(online)
            order = online if is_whole else dict.fromkeys([*self._order, *online, *sorted(present)])
            self._order = [node_id for node_id in order if node_id in present]
            return list(self._order)

    def awaited(self) -> set[int]:
        """Return the nodes whose replies may still come, even if Flower has them offline."""
        with self._lock:
            nodes = self._nodes.items()
            with_line = {node_id for node_id, node in nodes if node.line and not node.has_ended}
            return with_line | (self._members - self._lost)

    def has_supernode(self, node_id: int) -> bool:
        """Return whether Flower has heard a node's SuperNode since its client's last word."""
        with self._lock:
            node, now = self._nodes[node_id], time.monotonic()
            # After an outage, it first delivers the reply that it has kept.
            settled_at = now - _MARGIN_S if self.is_in_outage else now
            is_back = node.word_at < node.online_at <= settled_at
            is_overdue = max(node.word_at, node.online_at) < now - LATEST_S - _MARGIN_S
            return node.offline_at is None and (is_back or is_overdue)

    def may_go_offline(self) -> set[int]:
        """Return the nodes that Flower is about to miss, if their SuperNodes are cut off too."""
        with self._lock:
            now = time.monotonic()
            first, last = now - LATEST_S - _MARGIN_S, now - EARLIEST_S + _MARGIN_S
            nodes = self._nodes.items()
            return {id for id, node in nodes if first < node.line_at < last and not node.has_ended}

    @property
    def heard_at(self) -> float:
        """The time up to which it is known that there was no new outage."""
        return -math.inf if self.is_in_outage else min(self._heard_at, time.monotonic())

    def _in_doubt(self) -> set[int]:
        lost = (self._members & self._lost) - self._given_up
        return {id for id in lost if self._nodes[id].is_silent and not self._nodes[id].has_ended}

    def _in_common_gap(
        self, now: float, counted: Sequence[_Node], lacks_relay: bool
    ) -> list[_Node]:
        quiet = [node for node in counted if node.line_at < now - self._silence_s / 4]
        num_heard = len(counted) - len(quiet)
        if len(quiet) < num_heard or (len(quiet) == num_heard and not lacks_relay):
            return []
        # Slow lines have gaps again and again, which must not keep a dead node for ever.
        return [node for node in quiet if self.is_in_outage or lacks_relay or not node.is_silent]

    def _follow_outage(self, now: float, counted: Sequence[_Node], lacks_relay: bool) -> None:
        outage = self.outages.current
        unheard = {node.name: node.reason for node in counted if not node.is_heard}
        num_heard = len(counted) - len(unheard)
        num_in_doubt = len(self._in_doubt())
        has_half = not unheard or len(unheard) + num_in_doubt <= num_heard
        if lacks_relay and unheard and len(unheard) + num_in_doubt == num_heard:
            # The other half is probably well. With its relay back, no round is lost.
            has_half = outage is not None and outage.seconds >= RELAY_S
        if outage is None and not has_half:
            began = min(now, max(self._heard_at, self.outages.calm_since))
            # Other lines are about to count as silent too.
            quiet_at = now - self._silence_s / 2
            named = [one for one in counted if not one.is_heard or one.line_at < quiet_at]
            reasons = {one.name: unheard.get(one.name, "") for one in named}
            self.outages.begin(Outage.begin(began, reasons, len(counted), self._has_had_lines))
        elif outage and outage.is_over(unheard, num_heard, has_half, bool(self.stop_requests)):
            self.outages.end(outage, now)


def _by_half(times: Sequence[float]) -> float:
    """Return the latest time that at least half of the ``times`` have reached."""
    return sorted(times)[len(times) // 2] if times else math.inf


def contact_of(grid: Grid) -> Contact | None:
    """Return the contact of a grid whose messages go over leases, else None."""
    return getattr(grid, "__dict__", {}).get(ATTRIBUTE)


class Stopwatch:
    """The monotonic clock for one wait on a grid. It stands still in an outage."""

    def __init__(self, grid: Grid) -> None:
        self._contact = contact_of(grid)
        self._before_s = self._contact.outages.stood_s if self._contact else 0.0

    @property
    def is_stopped(self) -> bool:
        """True during an outage."""
        return self._contact is not None and self._contact.is_in_outage

    def now(self) -> float:
        """Return the time to compare with a deadline. It lags while an outage may be starting."""
        if self._contact is None:
            return time.monotonic()
        heard_at = self._contact.heard_at  # first: an outage may end between the two
        return heard_at - (self._contact.outages.stood_s - self._before_s)
