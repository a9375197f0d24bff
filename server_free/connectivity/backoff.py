"""Exponential backoff, in rounds, for a node whose training keeps failing.

The client and the ServerApp both use it to determine the rounds in which that node pauses.
"""

from __future__ import annotations

from dataclasses import dataclass

from flwr_gossip.server_free.plans import VACANT, Plan

PATIENCE = 5
"""Consecutive failures after which a node pauses. Until then it tries every round, as in FedAvg."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """The failures of a node since its last successful training.

    Each pause lasts half as many rounds as have passed since the first failure.

    Attributes
    ----------
    count : int
        The number of failures.
    since : int
        The round of the first failure.
    paused_until : int
        The last round of the current pause.
    is_harmless : bool
        Whether the latest failure has cost the other nodes nothing, so that no pause follows.
    has_crashed : bool
        Whether the latest failure has ended the node's client. Such a node is absent during its
        pause, whereas other pausing nodes still pass models on.
    """

    count: int = 0
    since: int = 0
    paused_until: int = 0
    is_harmless: bool = False
    has_crashed: bool = False

    def pauses_in(self, round: int) -> bool:
        """Return whether ``round`` belongs to the current pause."""
        return round <= self.paused_until

    def after_failure(self, plan: Plan, round: int, has_crashed: bool = False) -> Backoff:
        """Return the backoff after another failure, in ``round``.

        If all active nodes average exactly, the others keep equal weights without this node's
        model, as with FedAvg. Only a crash does harm then, since they may have to wait for the
        node.
        """
        active = plan.active(round)
        first_slot = next(slot for slot, node in enumerate(active) if node != VACANT)
        num_holders = len(active) - active.count(VACANT)
        is_harmless = not has_crashed and len(plan.group(first_slot, round, least=2)) == num_holders
        count = self.count + 1
        since = self.since or round
        paused_until = self.paused_until
        if count >= PATIENCE and not is_harmless:
            paused_until = round + (round - since + 1) // 2
        return Backoff(count, since, paused_until, is_harmless, has_crashed)
