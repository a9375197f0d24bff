"""A start barrier with randomized backoff, so that runs that share SuperNodes do not deadlock.

A SuperNode works for one run at a time. If each of two runs held half of the sites, their clients
would wait for neighbours that never start. So the ServerApp sends nothing until all its leases have
begun. If that takes much longer than the slowest start so far, it releases the leases that it has,
and retries after a random delay.

After holding some sites for a quarter of ``timeout``, at least 2.5 minutes, the run continues
without the missing sites. It does not wait for a SuperNode that is offline, nor, without a relay,
for a site whose peer is down.

A run waits for its turn up to ``timeout`` plus ten minutes, and a new run up to three times
``join_timeout``. Flower's FedAvg waits for a whole lease in each of its messages.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from random import Random

PATIENCE_S = 20.0
"""The first wait for the remaining leases is one to two times this long.

Each further wait doubles, since the missing sites may only be slow to start.
"""


class GateStep(Enum):
    """The next step of a run whose leases are starting."""

    WAIT = auto()
    RELEASE = auto()
    OPEN = auto()
    """All leases have begun."""
    GIVE_UP = auto()
    """Continue without the missing leases; messages for their nodes stay queued."""


@dataclass(slots=True)
class Gate:
    """Holds back the messages of a run until the leases of the ``awaited`` nodes have begun."""

    awaited: set[int]
    longest_s: float
    """The limit on the total time for which the run holds only some of its leases."""
    deadline: float
    """The time at which the wait ends even if no lease has begun."""
    random: Random
    transfer_s: float = 0.0
    """The time by which the initial arrays may delay a lease. It adds to the patience."""
    _patience_s: float = field(default_factory=lambda: PATIENCE_S)
    _release_at: float | None = None
    _held_s: float = 0.0
    _held_at: float | None = None  # the time of the previous step, if a lease had begun then

    def step(self, now: float, num_begun: int, num_missing: int, start_s: float = 0.0) -> GateStep:
        """Return what to do, given how many of the awaited leases have begun.

        ``start_s`` is the longest known startup time of the awaited sites.
        """
        if not num_missing:
            return GateStep.OPEN
        if now >= self.deadline:
            return GateStep.GIVE_UP
        if not num_begun:  # this run blocks nobody, and another run may be having its turn
            self._held_at = None
            self._release_at = None
            return GateStep.WAIT
        if self._held_at is not None:
            self._held_s += now - self._held_at
        self._held_at = now
        if self._release_at is None:
            patience_s = self._patience_s * self.random.uniform(1.0, 2.0)
            self._release_at = now + self.transfer_s + patience_s
        if self._held_s >= self.longest_s:
            return GateStep.GIVE_UP
        # The cap leaves time for a release if ``start_s`` included a wait for another run.
        if now < self._release_at + min(2 * start_s, self.longest_s / 2):
            return GateStep.WAIT
        self._release_at = None
        self._patience_s *= 2
        return GateStep.RELEASE

    def delay_s(self) -> float:
        """Return the seconds between a release and the next attempt."""
        return PATIENCE_S * self.random.uniform(0.1, 0.4)
