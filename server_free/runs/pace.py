"""Estimates a run's remaining time from its latest rounds, for the log and ``watch``."""

from __future__ import annotations

from collections import deque

_MIN_ROUNDS = 2
"""The fewest rounds that an estimate rests on."""


class Pace:
    """The mean time of a round, with its evaluations, in the later half of the rounds so far.

    It counts from the first round that it is given, so neither the start-up nor the rounds before a
    resume are in it. Using only the later half lets it forget an outage or a slow beginning.
    """

    def __init__(self) -> None:
        self._first = 0
        self._ends: deque[tuple[int, float]] = deque()  # (round, seconds at its end)

    def add(self, round: int, seconds: float) -> None:
        """Record when a round has ended; a round that is not new is ignored."""
        if not self._ends:
            self._first = round
        elif round <= self._ends[-1][0]:
            return
        self._ends.append((round, seconds))
        oldest = min((self._first + round) // 2, round - _MIN_ROUNDS)
        while len(self._ends) > 1 and self._ends[1][0] <= oldest:
            self._ends.popleft()

    @property
    def round_s(self) -> float | None:
        """The seconds of a round; None until enough rounds have been timed."""
        if not self._ends:
            return None
        (first, first_s), (last, last_s) = self._ends[0], self._ends[-1]
        if last - first >= _MIN_ROUNDS and last_s > first_s:  # an unknown time is NaN
            return (last_s - first_s) / (last - first)
        return None
