"""Tracks from when on the ServerApp knows the speeds of the simulated links."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf

import numpy as np

from flwr_gossip.server_free.arrays import speeds
from flwr_gossip.server_free.arrays.trees import MAX_SUBGROUP_SIZE

from .networks import Network

_KEPT_ORDERS = 3
"""A timeline is at most this many orders ahead of a round whose exchange is simulated again."""


@dataclass(slots=True)
class KnownSpeeds:
    """The nodes' link speeds as the ServerApp knows them from the reports of earlier orders.

    A speed is a bandwidth relative to the median. Faster nodes reduce more parts.
    """

    _rates: dict[int, float] = field(default_factory=dict)
    _orders: tuple[tuple[int, dict[int, float]], ...] = ((0, {}),)  # by their first round

    def copy(self) -> KnownSpeeds:
        """Return a copy, to try out further steps."""
        return KnownSpeeds(dict(self._rates), self._orders)

    def add(self, network: Network, nodes: Collection[int], part_bytes: int) -> None:
        """Note that nodes have timed parts of this size. Small ones show only slow links."""
        most = inf
        if part_bytes < speeds.MIN_STREAMED_BYTES:
            most = (min(len(nodes), MAX_SUBGROUP_SIZE) - 1) * part_bytes / speeds.MIN_TIMED_S
        rates = np.minimum(*network.rates(np.fromiter(nodes, np.int64))).clip(max=most)
        self._rates |= zip(nodes, rates.tolist(), strict=True)

    def latest(self) -> dict[int, float]:
        """Return node -> its speed, if that is not 1, after all exchanges so far."""
        return speeds.unusual(self._rates)

    def begin_order(self, first: int) -> None:
        """Begin an order at round ``first``, which uses the speeds from all exchanges so far."""
        previous = [order for order in self._orders if order[0] < first]
        self._orders = (*previous[-_KEPT_ORDERS:], (first, self.latest()))

    def in_order(self, round: int) -> dict[int, float]:
        """Return the speeds that go with the order that has ``round``."""
        return next((by_node for first, by_node in reversed(self._orders) if first <= round), {})
