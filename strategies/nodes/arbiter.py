"""Decides, for the ServerApp, which of the nodes that have paused go on; see :mod:`.quorum`.

The other nodes become absent before any is told to go on. So even if they train on unheard, only
one side has a part in the result.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from logging import INFO, WARNING
from typing import TYPE_CHECKING

from ...server_free.files import to_json
from ...server_free.lease_messages import Absences
from ...server_free.quorum import Nodes, PauseState, Standstill, has_majority, side_to_go_on
from ...server_free.requests import SegmentRequest, WorkRequest
from ...server_free.runs.events import Event
from ...server_free.support.logs import log, node_list, time_text
from .messenger import Underway
from .roster import Roster

if TYPE_CHECKING:
    from ..control.leases import Leases

SETTLE = 3.0
"""The pauses must stay the same for so many ``peer_timeout`` before a side is chosen."""

RESUME_S = 600.0
"""Seconds for which a node may go on pausing after its side was chosen. Its client hangs then, and
no timeout would end the wait, since pauses do not count."""

QUIET_S = 2.5
"""A line has a heartbeat in each second, so it is not unheard before this time."""


@dataclass(slots=True)
class Arbiter:
    """Follows the pauses in one order."""

    roster: Roster
    leases: Leases
    _events: dict[int, Event] = field(default_factory=dict)  # of the nodes that pause now
    _told: dict[int, Nodes] = field(default_factory=dict)
    _named: Nodes = frozenset()  # as ``Absences.unheard``
    _name_at: float = 0.0
    _left_out: dict[int, str] = field(default_factory=dict)  # with the reasons
    _chosen_at: dict[int, float] = field(default_factory=dict)  # of those that still pause
    _hearing: Mapping[int, Nodes] = field(default_factory=dict)
    _changed_at: float = 0.0
    _paused_at: float = math.inf
    _decided_at: float = -math.inf

    @property
    def is_calm(self) -> bool:
        """True if no node pauses, and all live ones would take an order now."""
        return not (self._events or self._unheard() & self.roster.live)

    def look(self, underway: Underway) -> list[Event]:
        """Act on the current pauses, and return the events that have begun or ended."""
        if not (underway.pauses or self._events or self._left_out):
            return []
        roster, request = self.roster, underway.requests[0]
        live = frozenset(roster.live - self._left_out.keys())
        pauses = {node: pause for node, pause in underway.pauses.items() if node in live}
        events = self._follow(pauses, request)
        in_doubt = map(roster.node_of, self.leases.contact.in_doubt())
        voters = live.union(in_doubt).intersection(request.run.nodes.voters)
        side = side_to_go_on(self._standstill(underway, voters, pauses))
        if side is not None:
            # Nobody calls on a node without a vote, so it belongs to the side that it hears.
            apart = {node for node, pause in pauses.items() if side.isdisjoint(pause.heard)}
            self._leave_out(((voters & live) | apart) - side, side)
        for node in self._not_resuming(pauses.keys() & (side or ())):
            waited = time_text(RESUME_S)
            self._dismiss(node, f"it still pauses {waited} after it was told to go on")
        # One that is awaited becomes absent by the error that takes the place of its reply.
        for node in sorted((self._left_out.keys() & roster.live) - underway.awaited):
            roster.mark_cut_off(node, self._left_out[node])
        if not roster.live.isdisjoint(self._left_out):
            return events
        absent = frozenset(range(len(roster.members))) - roster.live
        for node in pauses.keys() & roster.live:
            pause = pauses[node]
            # Within a side, single pairs may have lost each other.
            self._tell(node, absent if side is None else absent | (pause.awaited - pause.heard))
        return events

    def name_unheard(self, underway: Underway) -> None:
        """Tell the nodes whom the ServerApp does not hear, so that their turns cost no wait."""
        now, roster, request = time.monotonic(), self.roster, underway.requests[0]
        if now < self._name_at:
            return
        self._name_at = now + 0.5
        quiet = self.leases.contact.quiet(max(QUIET_S, request.run.options.silence_s))
        unheard = frozenset(map(roster.node_of, quiet))
        voters = set(request.run.nodes.voters)
        if not has_majority(voters, voters - unheard):
            unheard = frozenset()
        if unheard != self._named:
            self._named = unheard
            for node in underway.awaited:
                self._send_note(node)

    def close(self) -> list[Event]:
        """Return the end of the pauses that have lasted to the end of the order."""
        return [event.over() for event in self._events.values()]

    def _follow(self, pauses: Mapping[int, PauseState], request: WorkRequest) -> list[Event]:
        """Log when the first pause begins and the last one ends, and return the events of all."""
        now = time.monotonic()
        if pauses and not self._events:
            self._paused_at = now
            node, pause = min(pauses.items())
            text = "Pausing until the connections are back: node %d gets no model from %s, and %s."
            log(WARNING, text, node, node_list(pause.awaited), pause.cause)
        elif self._events and not pauses:
            log(INFO, "The pause has ended after %s.", time_text(now - self._paused_at))
        events = [self._events.pop(node).over() for node in self._events.keys() - pauses.keys()]
        first = request.first if isinstance(request, SegmentRequest) else request.last
        for node in sorted(pauses.keys() - self._events.keys()):
            pause, silence_s = pauses[node], request.run.options.silence_s
            round = min(max(first, pause.round + 1), request.last)
            self._events[node] = Event.now("pause", round, [node], pause.cause, silence_s)
            events.append(self._events[node])
        return events

    def _standstill(
        self, underway: Underway, voters: Nodes, pauses: Mapping[int, PauseState]
    ) -> Standstill:
        now, request = time.monotonic(), underway.requests[0]
        replied = {one.node for one in underway.requests} - underway.awaited
        reached = voters.union(pauses) - self._unheard()
        hearing = {node: pauses[node].heard if node in pauses else reached for node in reached}
        if hearing != self._hearing:
            self._hearing = hearing
            self._changed_at = now
        return Standstill(
            voters=voters,
            reached=reached,
            pauses={node: pause for node, pause in pauses.items() if node in reached},
            is_standing=isinstance(request, SegmentRequest) and request.last > request.first,
            is_settled=now - self._changed_at >= SETTLE * request.run.options.silence_s,
            paused_s=now - max(self._paused_at, self._decided_at),
            finished=voters if voters.isdisjoint(underway.awaited) else voters & replied,
        )

    def _not_resuming(self, chosen: Set[int]) -> list[int]:
        """Return those of the paused nodes of the chosen side that have taken too long."""
        now = time.monotonic()
        self._chosen_at = {node: self._chosen_at.get(node, now) for node in chosen}
        return [node for node in sorted(chosen) if now - self._chosen_at[node] >= RESUME_S]

    def _leave_out(self, nodes: Nodes, side: Nodes) -> None:
        if not nodes:
            return
        text = "The nodes do not all reach each other. The run goes on with %s, and without %s."
        log(WARNING, text, node_list(side), node_list(nodes))
        # The pause of the others now counts anew, or a further split would end it at once.
        self._decided_at = time.monotonic()
        for node in sorted(nodes):
            self._dismiss(node, f"it has lost its connection to {node_list(side)}")

    def _dismiss(self, node: int, reason: str) -> None:
        self._left_out[node] = reason
        self.leases.contact.dismiss(self.roster.members[node].node_id, reason)

    def _tell(self, node: int, without: Nodes) -> None:
        told = self._told.get(node, frozenset())
        if not without <= told:
            self._told[node] = told | without
            self._send_note(node)

    def _send_note(self, node: int) -> None:
        note = Absences(self._told.get(node, frozenset()), self._named)
        self.leases.lines.tell(self.roster.members[node].node_id, to_json(note))

    def _unheard(self) -> set[int]:
        return set(map(self.roster.node_of, self.leases.contact.unheard()))
