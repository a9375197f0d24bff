"""Tracks when a simulated deployment renews its leases, so that a clock can charge for that.

A lease is the period for which one Flower message keeps a ClientApp running.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf


@dataclass(frozen=True, slots=True)
class LeaseTimes:
    """Decides when the leases of a run are renewed, which costs a Flower message.

    Attributes
    ----------
    lease_s, max_rounds
        A lease ends before the first order after this time, or after this many rounds.
    due_s, first
        When the current lease is due for renewal, and its first round.
    """

    lease_s: float
    max_rounds: int | None
    due_s: float = -inf
    first: int = 0

    def is_due(self, round: int, now_s: float) -> bool:
        """Return whether the order for a round needs a new lease."""
        return now_s >= self.due_s or round - self.first >= (self.max_rounds or inf)

    def renewed(self, round: int, start_s: float) -> LeaseTimes:
        """Return the times with a lease that begins with this round."""
        return replace(self, due_s=start_s + self.lease_s, first=round)
