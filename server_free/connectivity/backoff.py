"""The growing pause of a node that keeps failing, at the client and at the ServerApp."""

from __future__ import annotations

from dataclasses import dataclass

from flwr_gossip.server_free.plans import VACANT, Plan

PATIENCE = 5
"""Failures in a row after which a node pauses. Until then it tries every round, as with FedAvg."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """The failures of a node since its last successful training.

    Each pause has half as many rounds as have passed since the first of them.

    Attributes
    ----------
    count : int
        The number of failures.
    since : int
        The round of the first one.
    paused_until : int
        The last round of the current pause.
    is_harmless : bool
        Whether the latest failure has cost the other nodes nothing, so that no pause follows.
    has_crashed : bool
        Whether the latest failure has ended the node's client. Such a node is absent during its
        pause; any other one passes models on.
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
        """Return the failures with one more, in ``round``.

        If all active nodes average exactly, the others count alike without this node's model, as
        with FedAvg. Only a crash does harm then, since they may have to wait for the node.
        """
        active = plan.active(round)
        first = next(slot for slot, node in enumerate(active) if node != VACANT)
        num_held = len(active) - active.count(VACANT)
        is_harmless = not has_crashed and len(plan.group(first, round, least=2)) == num_held
        count = self.count + 1
        since = self.since or round
        paused_until = self.paused_until
        if count >= PATIENCE and not is_harmless:
            paused_until = round + (round - since + 1) // 2
        return Backoff(count, since, paused_until, is_harmless, has_crashed)
