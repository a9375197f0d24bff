"""Decides when the ServerApp ends a running segment to replace its standing order.

A *standing order* has spare rounds, so that the nodes can go on training if the ServerApp fails.
The main loop creates a :class:`Renewal` for each such order, and polls it as rounds end.

Teleportation resamples from the online sites once the sites that have left, or are waiting to join,
have missed ``num_active`` local updates.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass

from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.values.order import SegmentOrder

_ROUNDS_TO_END = 2
"""A segment that is ended early still has the round in progress, and the next one."""


@dataclass(slots=True)
class Renewal:
    """Tracks the rounds of one standing order, which was sent to the nodes ``recipients``.

    The order is replaced after half of its rounds or ``longest_s``, and sooner if a model is
    missing, since only the next order can plan around that. But it lasts at least ``min_s``, unless
    fewer than ``needed`` nodes are left.

    If the active nodes are sampled from ``num_drawn`` nodes (0 if all train), a node that leaves or
    waits to enter misses only its own turns. A new segment costs all nodes about a round, so it
    begins once the missed turns add up to a round's worth.
    """

    order: SegmentOrder
    recipients: frozenset[int]
    min_s: float
    longest_s: float
    needed: int = 0
    num_drawn: int = 0
    _missed_rounds: float = 0.0
    _gone: Set[int] = frozenset()
    _missed: Set[int] = frozenset()  # the holders of missing models

    @classmethod
    def of(
        cls,
        order: SegmentOrder,
        live: Set[int],
        times_s: tuple[float, float],
        needed: int = 0,
        has_idle_nodes: bool = False,
    ) -> Renewal:
        """Begin to track an order; ``times_s`` has ``min_s`` and ``longest_s``."""
        recipients = frozenset(order.tasks.keys() & live)
        if len(live) < needed:  # the run goes on below its minimum, so no segment ends for that
            needed = 0
        return cls(order, recipients, *times_s, needed, len(live) * has_idle_nodes)

    @property
    def lets_in(self) -> bool:
        """True if a node that wants to enter ends the segment."""
        return not self.num_drawn or self._missed_rounds >= 1

    def add(self, ended: EndedRounds, live: Set[int], num_waiting: int) -> None:
        """Record the rounds that have ended, and the nodes that could not take part."""
        if self.num_drawn:
            self._gone = self.recipients - live
            num_out = max(len(self._gone), num_waiting)  # the same node may be both
            self._missed_rounds += len(ended.rounds) * num_out / self.num_drawn
        self._missed = ended.missed

    def is_due(self, reached: int, elapsed_s: float) -> bool:
        """Return whether to end the segment, now that round ``reached`` has ended."""
        order = self.order
        if reached + _ROUNDS_TO_END >= order.last:
            return False
        if self._missed_rounds >= 1:
            return True
        if elapsed_s < self.min_s:
            return False
        # If the run pauses or ends with this order, the next one could not reach further.
        is_half_used = 2 * reached >= order.first + order.last and not order.pauses
        return is_half_used or bool(self._missed - self._gone) or elapsed_s >= self.longest_s

    def would_reach_all(self, live: Set[int]) -> bool:
        """Return whether an early end would reach all nodes that still train with the others.

        A node that only the ServerApp has lost would miss it, and train on by an outdated plan.
        So the order stays until that changes, or until its rounds are used up.
        """
        return self.recipients <= live | self._missed
