"""The rules by which ``wait_for`` ends an order without its stragglers.

The ServerApp applies them in deployments and on the simulated clock.
"""

from __future__ import annotations

from collections.abc import Collection
from math import floor, inf

GRACE = 0.25
"""The grace period once enough nodes are ready, as a share of the order's duration so far."""


class ReadyCount:
    """Counts the replies to an order to decide when it closes. Times may be on any clock.

    The ``fresh`` nodes have received this order, and the ``ongoing`` nodes still work on an older
    one. A node that fails counts neither as ready nor as awaited.
    """

    def __init__(
        self, share: float, fresh: Collection[int], ongoing: Collection[int], started_at: float
    ) -> None:
        self._share = share
        self._fresh = set(fresh)
        self._ongoing = set(ongoing)
        self._started_at = started_at
        self._num_ready = 0
        self._has_fresh = False
        self.closes_at = inf if fresh or ongoing else started_at
        """The time at which the order ends; infinite until enough nodes are ready."""

    def add(self, node: int, is_ready: bool, now: float) -> None:
        """Count a node's reply or failure, and update ``closes_at``."""
        if node not in self._fresh and node not in self._ongoing:
            return
        self._has_fresh |= is_ready and node in self._fresh
        self._num_ready += is_ready
        self._fresh.discard(node)
        self._ongoing.discard(node)
        awaited = len(self._fresh) + len(self._ongoing)
        num_nodes = self._num_ready + awaited
        needed = max(1, floor(self._share * num_nodes + 1e-9))  # in floats, 0.57 * 100 is below 57
        # A round needs one training of its own model: only that has its statistics.
        is_enough = self._num_ready >= needed and (self._has_fresh or not self._fresh)
        if is_enough or not awaited:
            # The grace is for nodes that may be about as fast as the others.
            grace = GRACE * (now - self._started_at) if self._fresh else 0.0
            self.closes_at = min(self.closes_at, now + grace)
