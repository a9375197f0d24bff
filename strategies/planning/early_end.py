"""Ends a running segment early, when the run is stopped or its order is outdated.

A *standing order* has spare rounds, so that the nodes can go on training if the ServerApp fails.
The main loop creates a :class:`Renewal` for each such order, and polls it as rounds end.
Teleportation resamples from the online sites once the sites that have left, or are waiting to join,
have missed ``num_active`` local updates.

:class:`EarlyEnd` then asks the nodes' peers, with retries and exponential backoff. A segment can be
shortened only once; ``peers/server/stops.py`` has the peers' side.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass
from logging import WARNING

from flwr_gossip.server_free.errors import GossipError, OrderNotTaken, one_line
from flwr_gossip.server_free.messages.requests import WorkRequest
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.values.order import SegmentOrder

AGAIN_S = 5.0
"""Seconds before the first retry. The delay doubles, since each attempt blocks the ServerApp."""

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


@dataclass(slots=True)
class EarlyEnd:
    """The attempts to end one segment."""

    shorten: Callable[[Sequence[WorkRequest]], int | None]
    """Asks the peers to end the segment of these requests; returns the new last round, if any."""
    is_calm: Callable[[], bool] | None
    """Returns whether all live nodes are in contact and unpaused. Only leases can show that."""
    _next_at: float = -math.inf
    _failures: int = 0

    def ask(self, requests: Sequence[WorkRequest]) -> int | None:
        """Try to end the segment, if an attempt is due; return the new last round if it changed."""
        if time.monotonic() < self._next_at:
            return None
        if self._failures and self.is_calm and not self.is_calm():
            return None
        # No further attempt, unless a retry is scheduled below.
        self._next_at = math.inf
        try:
            return self.shorten(requests)
        except (GossipError, OSError) as error:
            text = "The run changes or stops only after round %d: %s."
            if isinstance(error, OrderNotTaken) and self.is_calm:
                self._next_at = time.monotonic() + AGAIN_S * 2**self._failures
                self._failures += 1
                text = "The rounds up to %d cannot end early yet: %s. Trying again soon."
            log(WARNING, text, requests[0].last, one_line(error))
            return None
