"""Removes a process's warm-up, such as imports and loading data, from measured training times.

With ``--slowdown``, the simulated clock uses the measured durations of local updates. A run's first
update in each process or worker thread then counts as the median of the other updates of its round,
or else of the round before. If there are none yet, it counts as 0 s, and the log says so. What an
app loads once for each node is not discounted.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from logging import INFO
from statistics import median
from typing import NamedTuple, TypeVar

from flwr.app import Message

from flwr_gossip.server_free.support.logs import log

K = TypeVar("K")

CALL = "_call"
"""The attribute of a reply that holds the :class:`TimedCall` that produced it."""


class TimedCall(NamedTuple):
    """A ClientApp call: its process or thread, its start by that worker's clock, its duration."""

    worker: Hashable = None
    started_at: float = 0.0
    seconds: float = 0.0


def call_of(reply: Message | None) -> TimedCall:
    """Return the call that produced a reply, or an empty call if no ClientApp did."""
    return getattr(reply, CALL, TimedCall())


class WarmUp:
    """Discounts each worker's first training in a run, so that the order of runs is irrelevant."""

    def __init__(self) -> None:
        self._warm: set[Hashable] = {None}
        self._usual_s = 0.0

    def discounted(self, calls: Mapping[K, TimedCall]) -> dict[K, float]:
        """Return the seconds of a round's trainings; warm-up calls get the median of the others."""
        seconds: dict[K, float] = {}
        for key, call in sorted(calls.items(), key=lambda item: item[1].started_at):
            if call.worker in self._warm:
                seconds[key] = call.seconds
            self._warm.add(call.worker)
        if measured := [s for s in seconds.values() if s]:
            self._usual_s = median(measured)
        elif len(seconds) < len(calls) and not self._usual_s:
            log(
                INFO,
                "This round's local updates count as 0 s: each was the warm-up of its process.",
            )
        return dict.fromkeys(calls, self._usual_s) | seconds
