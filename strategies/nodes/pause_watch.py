"""Handles network partitions during one order, in a run with leases.

A node that has lost connections *pauses* and reports that to the ServerApp. This module passes the
pauses to the :class:`.Control` state machine, which decides which side of the partition continues.
It marks the other side as absent in the roster, and returns events for the run's records.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from logging import INFO, WARNING
from typing import TYPE_CHECKING

from flwr_gossip.server_free.connectivity.quorum import PauseState
from flwr_gossip.server_free.messages.requests import SegmentRequest, WorkRequest
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.support.logs import log, node_list, time_text
from flwr_gossip.server_free.support.names import node_name
from flwr_gossip.strategies.control.machine.arbiter import OrderState

from .messenger import Underway
from .roster import Roster

if TYPE_CHECKING:
    from flwr_gossip.strategies.control.leases import Leases


@dataclass(slots=True)
class PauseWatch:
    """Passes one order's pauses to the state machine, and records them and its decisions."""

    roster: Roster
    leases: Leases
    has_turns: bool
    """True if the plan has idle nodes that take turns, and the run is not server-directed."""
    _events: dict[int, Event] = field(default_factory=dict)  # of the nodes that pause now
    _paused_at: float = 0.0
    _key: object = field(default_factory=object)

    def poll(self, underway: Underway) -> list[Event]:
        """Act on the current pauses, and return the events that have begun or ended."""
        roster, request = self.roster, underway.requests[0]
        order = OrderState(
            node_ids=[member.node_id for member in roster.members],
            nodes=roster.numbers,
            live=frozenset(roster.live),
            voters=frozenset(request.run.nodes.voters),
            recipients=frozenset(r.node for r in underway.requests),
            awaited=underway.awaited,
            pauses=underway.pauses,
            silence_s=request.run.options.silence_s,
            has_more_rounds=isinstance(request, SegmentRequest) and request.last > request.first,
            has_turns=self.has_turns,
        )
        with self.leases.step() as control:
            ruling = control.arbitrate(self._key, order)
            events = self._track_pauses(ruling.pauses, request)
            for node, reason in ruling.absent.items():  # before any node is told to go on
                roster.mark_cut_off(node, reason)
        return events

    def close(self) -> list[Event]:
        """End the order, and return closing events for the pauses that are still open."""
        with self.leases.step() as control:
            control.end_order(self._key)
        return [event.over() for event in self._events.values()]

    def _track_pauses(self, pauses: Mapping[int, PauseState], request: WorkRequest) -> list[Event]:
        """Log the first pause's start and the last one's end; return each node's new events."""
        now = time.monotonic()
        if pauses and not self._events:
            self._paused_at = now
            node, pause = min(pauses.items())
            text = "Pausing until the connections are back: %s gets no model from %s, and %s."
            log(WARNING, text, node_name(node), node_list(pause.awaited), pause.cause)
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
