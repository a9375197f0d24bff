"""Tells the nodes of a running order who has failed or is unheard, so that none waits in vain."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from flwr_gossip.server_free.messages.leases import Absences

from .messenger import Underway
from .roster import Roster

if TYPE_CHECKING:
    from flwr_gossip.strategies.control.leases import Leases

QUIET_S = 2.5
"""The minimum silence for a node to count as unheard. Connections have one heartbeat a second."""

_INTERVAL_S = 0.5


@dataclass(slots=True)
class AbsenceNotices:
    """The notices about one order, in a run with leases."""

    roster: Roster
    leases: Leases
    has_turns: bool
    """True if the plan has idle nodes that take turns, and the run is not server-directed."""
    is_repeatable: bool = False
    """True if the peers could drop the order."""
    _sent: Absences = field(default_factory=Absences)
    _due_at: float = 0.0

    def poll(self, underway: Underway) -> None:
        """Notify the nodes that are still at work, if there is news."""
        if time.monotonic() < self._due_at:
            return
        self._due_at = time.monotonic() + _INTERVAL_S
        roster, silence_s = self.roster, underway.requests[0].run.options.silence_s
        failed = frozenset(request.node for request in underway.requests) - roster.live
        with self.leases.step() as control:
            quiet = set(map(roster.node_of, control.detector.quiet(max(QUIET_S, silence_s))))
            if not (self.has_turns and 2 * len(quiet) < len(roster.live | failed)):
                quiet = set()
            # Nodes that get the order only after the outage would be a majority of their own.
            is_apart = self.is_repeatable and underway.has_silent_peers and control.detector.outage
            is_spoiled = self._sent.is_spoiled or bool(is_apart)
            # A node that is cut off trains on, and its models must not count if it comes back.
            notice = Absences(frozenset(quiet | (failed & roster.cut_off)), failed, is_spoiled)
            if notice != self._sent:
                self._sent = notice
                control.tell((roster.members[n].node_id for n in underway.awaited), notice)
