"""Reconstructs when a run's rounds and events happened, for the HTML report's timeline and charts.

*Events* are the outages, resumes, absences and the like in a run folder. For a folder without them,
they are derived from the plan.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from itertools import pairwise

import numpy as np

from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.events import Event, Kind
from flwr_gossip.server_free.runs.reader import Run


@dataclass(frozen=True, slots=True)
class WallClock:
    """Maps rounds to the times at which they ended, in seconds since 1970.

    Between the ``rounds`` whose ``times`` are known, it interpolates. Of the runs before a resume,
    only their events are known.
    """

    rounds: tuple[float, ...]
    times: tuple[float, ...]
    opened: float
    """The start of the run that has written the folder."""
    zone: tzinfo

    @staticmethod
    def of(run: Run) -> WallClock:
        """Return the clock of a run."""
        opened, zone = 0.0, None
        with suppress(ValueError, OverflowError, OSError):
            started = datetime.fromisoformat(run.config.started)
            opened, zone = started.timestamp(), started.tzinfo
        points = []
        for event in run.events:
            if event.kind in ("start", "resume"):
                opened = event.began if event.ended is None else event.ended
            if event.kind in ("start", "resume") or event.round <= run.config.resumed_after:
                points += [(event.began, event.round - 1), (event.ended, event.round - 1)]
        points.append((opened, run.config.resumed_after))
        points += [(opened + row.seconds, row.round) for row in (*run.rounds, run.end) if row]
        points += [(opened + row.seconds, row.last) for row in run.segments]
        valid = sorted((at, round) for at, round in points if at is not None and math.isfinite(at))
        times, rounds = zip(*valid, strict=True)
        rising = np.maximum.accumulate(np.array(rounds, float))  # some rounds were trained twice
        return WallClock(tuple(rising.tolist()), times, opened, zone or UTC)

    def start_of(self, round: int) -> float:
        """Return the last time at which the round before was the latest one."""
        return self._between(bisect_right(self.rounds, round - 1), round - 1)

    def end_of(self, round: int) -> float:
        """Return the first time at which a round had ended."""
        return self._between(bisect_left(self.rounds, round), round)

    def text(self, at: float, format: str) -> str:
        """Return a time as the ServerApp's machine has shown it."""
        try:
            return datetime.fromtimestamp(at, self.zone).strftime(format)
        except (ValueError, OverflowError, OSError):
            return "?"

    def _between(self, index: int, round: int) -> float:
        """Interpolate between the entries at ``index - 1`` and ``index``."""
        if not 0 < index < len(self.times):
            return self.times[min(index, len(self.times) - 1)]
        pair = slice(index - 1, index + 1)
        return float(np.interp(round, self.rounds[pair], self.times[pair]))


def events_of(run: Run, plan: Plan | None, clock: WallClock) -> list[Event]:
    """Return a run's events; for a folder of an earlier release, derive them from its plan."""
    if run.events:
        return list(run.events)
    derived: list[tuple[Kind, int, set[int]]] = []
    if run.config.resumed_after:
        derived.append(("resume", run.config.resumed_after + 1, set()))
    if plan and plan.live:
        members = set(range(plan.num_nodes - len(plan.joined)))
        for (_, was_live), (round, live) in pairwise([(0, tuple(members)), *plan.live]):
            changes: dict[Kind, set[int]] = {
                "absence": set(was_live).difference(live),
                "return": members.intersection(live).difference(was_live),
                "join": set(live) - members,
            }
            members.update(live)
            if round <= run.last_round:
                derived += [(kind, round, nodes) for kind, nodes in changes.items() if nodes]
    return [
        Event(kind=kind, round=round, nodes=tuple(sorted(nodes)), began=clock.start_of(round))
        for kind, round, nodes in sorted(derived, key=lambda change: change[1])
    ]
