"""Measured training times without the warm-up of a process, such as imports and loading data.

With ``--slowdown``, a run's first training in each process or worker thread counts as the median of
the other trainings of its round, or else of the round before. If there are none yet, it counts as 0
s, and the log says so. What an app loads once for each node is not discounted.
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
"""Attribute of a reply: the :class:`TimedCall` of the ClientApp that has made it."""


class TimedCall(NamedTuple):
    """The process or thread that ran a ClientApp, when it began by that clock, and its duration."""

    worker: Hashable = None
    started_at: float = 0.0
    seconds: float = 0.0


def call_of(reply: Message | None) -> TimedCall:
    """Return the call that has made a reply; it is empty if no ClientApp has."""
    return getattr(reply, CALL, TimedCall())


class WarmUp:
    """Discounts each worker's first training in a run, so that the order of runs does not count."""

    def __init__(self) -> None:
        self._warm: set[Hashable] = {None}
        self._usual_s = 0.0

    def discounted(self, calls: Mapping[K, TimedCall]) -> dict[K, float]:
        """Return the seconds of a round's trainings, with the others' median for the first ones."""
        seconds: dict[K, float] = {}
        for key, call in sorted(calls.items(), key=lambda item: item[1].started_at):
            if call.worker in self._warm:
                seconds[key] = call.seconds
            self._warm.add(call.worker)
        if measured := [one for one in seconds.values() if one]:
            self._usual_s = median(measured)
        elif len(seconds) < len(calls) and not self._usual_s:
            log(
                INFO,
                "This round's local updates count as 0 s: each was the warm-up of its process.",
            )
        return dict.fromkeys(calls, self._usual_s) | seconds
