"""The Flower messages of a simulated deployment: one keeps the ClientApps running for a while."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf


@dataclass(frozen=True, slots=True)
class LeaseTimes:
    """Tells when the leases of a run are renewed, which costs a Flower message.

    Attributes
    ----------
    lease_s, most_rounds
        A lease ends before the first order after this time, or after this many rounds.
    due_s, first
        When the current one is due, and its first round.
    """

    lease_s: float
    max_rounds: int | None
    due_s: float = -inf
    first: int = 0

    def is_due(self, round: int, now_s: float) -> bool:
        """Return whether the order for a round needs a new lease."""
        return now_s >= self.due_s or round - self.first >= (self.max_rounds or inf)

    def renewed(self, round: int, began_s: float) -> LeaseTimes:
        """Return the times with a lease that begins with this round."""
        return replace(self, due_s=began_s + self.lease_s, first=round)
