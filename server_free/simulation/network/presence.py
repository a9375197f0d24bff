"""Tracks which simulated nodes are online, and finds the next time at which enough of them are."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

import numpy as np

from .distributions import Bools
from .networks import Network

MAX_POLLS = 10_000
"""Bounds the search for a time with several nodes online, which random outages may never bring."""


class Presence:
    """The availability of some ``nodes``, each looked up only if it may have changed."""

    def __init__(self, network: Network, nodes: Sequence[int]) -> None:
        self.nodes = np.array(nodes, np.int64)
        self._network = network
        self._online = np.ones(len(nodes), np.bool_)
        self._until = np.zeros(len(nodes))
        self._time_s = 0.0

    def at(self, time_s: float) -> Bools:
        """Return which of the nodes are online; the next call overwrites the array."""
        if time_s < self._time_s:
            self._until[:] = 0.0
        self._time_s = time_s
        if (due := np.flatnonzero(self._until <= time_s)).size:
            self._online[due], self._until[due] = self._network.online(self.nodes[due], time_s)
        return self._online

    def online_at(self, time_s: float) -> tuple[int, ...]:
        """Return the nodes that are online."""
        return tuple(self.nodes[self.at(time_s)].tolist())

    def next_change(self) -> float:
        """Return the earliest time after the last call at which a node may come or go."""
        return float(self._until.min(initial=inf))

    def time_with(self, min_nodes: int, time_s: float) -> float:
        """Return the first time from ``time_s`` on with this many nodes online, or infinity."""
        polls = 0
        while time_s < inf and polls < MAX_POLLS:
            count = self.at(time_s).sum()
            if count >= min_nodes:
                return time_s
            polls += bool(count)
            time_s = self.next_change()
        return inf
