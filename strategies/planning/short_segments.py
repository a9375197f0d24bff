"""Warns if the segments are too short for bounded staleness (``max_staleness``) to save time.

With that option, a straggler may skip rounds. But all nodes train the last round of a segment, so
the others wait for it there. The ServerApp plans segments by time: with local updates of minutes,
they have only one or two rounds.
"""

from __future__ import annotations

from collections import deque

from flwr_gossip.server_free.support.logs import warn_once
from flwr_gossip.strategies.settings import Settings

_SEGMENTS = 3
"""The number of segments to judge by: a run's first is always short, and its second can be."""

_SHORT_ROUNDS = 2
"""A straggler trains a segment's first and last round, so it cannot skip any in one this short."""

_GAINS_LITTLE = (
    "max_staleness gains little: all nodes have waited for the slowest one %d times in %d rounds. "
    "They do so after each series of rounds that the ServerApp plans. %s"
)
_PLAN_MORE = "To make these longer, set rounds_per_message, for example to {}."
_PAUSE_LESS = (
    "A series ends wherever your server code runs, so raise evaluate_every or remove callbacks."
)


class StalenessWatch:
    """Tracks the lengths of recent segments, in a deployment or on a simulated network."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._firsts: deque[int] = deque(maxlen=_SEGMENTS + 1)
        self._warned: set[str] = set()

    def begin_segment(self, first: int) -> None:
        """Record a segment's first round, and warn once if the preceding segments were short."""
        if not self._settings.max_staleness or first in self._firsts:
            return
        self._firsts.append(first)
        rounds = first - self._firsts[0]
        if len(self._firsts) > _SEGMENTS and rounds <= _SEGMENTS * _SHORT_ROUNDS:
            warn_once(self._warned, "short", _GAINS_LITTLE, _SEGMENTS, rounds, self._advice())

    def _advice(self) -> str:
        if (self._settings.rounds_per_message or 0) > _SHORT_ROUNDS:
            return _PAUSE_LESS
        return _PLAN_MORE.format(max(10, 2 * self._settings.max_staleness))
