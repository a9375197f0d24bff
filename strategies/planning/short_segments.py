"""Warns if the segments are too short for ``max_staleness`` to save time.

All nodes train the last round of a segment, so the others wait for a straggler there. Segments are
planned by time: with local updates of minutes, they have only one or two rounds.
"""

from __future__ import annotations

from collections import deque

from flwr_gossip.server_free.support.logs import warn_once
from flwr_gossip.strategies.settings import Settings

_SEGMENTS = 3
"""The first segment of a run is always short, and the second one can be."""

_SHORT_ROUNDS = 2
"""A straggler trains a segment's first and last round, so it can skip none of so few."""

_GAINS_LITTLE = (
    "max_staleness gains little: all nodes have waited for the slowest one %d times in %d rounds. "
    "They do so after each series of rounds that the ServerApp plans. %s"
)
_PLAN_MORE = "To make these longer, set rounds_per_message, for example to {}."
_PAUSE_LESS = (
    "A series ends wherever your server code runs, so raise evaluate_every or remove callbacks."
)


class StalenessWatch:
    """Follows the segments of a deployment, or those that a simulated network imitates."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._firsts: deque[int] = deque(maxlen=_SEGMENTS + 1)
        self._warned: set[str] = set()

    def begin_segment(self, first: int) -> None:
        """Note the first round of a segment, and warn once if those before it were short."""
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
