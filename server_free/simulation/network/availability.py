"""Models of node availability (churn) in a simulated network: random outages, or a recorded trace.

A node that is offline neither computes nor sends nor receives.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import PlanError

from .distributions import Bools, Floats, Ints, uniforms

_EVENTS_PER_CELL = 4.0
_BATCH_NODES = 8192  # bounds the memory
_BLOCK_NODES = 64
_COUNT = 0xFFFFFFFF  # no event has this index; its random number gives the number of events


class Availability(Protocol):
    """The times at which nodes are online: a pure function of (seed, node, time)."""

    def online(self, nodes: Ints, time_s: float, seed: int) -> tuple[Bools, Floats]:
        """Return whether each node is online at a time, and until when this is certain, both (m,).

        The second time is later than ``time_s``. The state may change then, so ask again.
        """


@dataclass(frozen=True, slots=True)
class OnOff:
    """Nodes alternate between online and offline, for independent, exponentially distributed times.

    Parameters
    ----------
    mean_on_s, mean_off_s : float
        Mean seconds online (> 0, may be infinite) and offline (> 0). At any time, including 0, a
        node is online with probability ``mean_on_s / (mean_on_s + mean_off_s)``.

    Notes
    -----
    The process is simulated by uniformization (Jensen 1953). At the events of a Poisson process of
    rate ``1/mean_on_s + 1/mean_off_s``, a new state is drawn that is online with the probability
    above. Time is divided into cells with about four events each. The events of a cell are drawn
    independently of other cells, so a query takes equally long at any time.
    """

    mean_on_s: float
    mean_off_s: float

    def __post_init__(self) -> None:
        if not self.mean_on_s > 0:
            raise PlanError(
                f"OnOff: mean_on_s must be a number of seconds above 0, got {self.mean_on_s!r}."
            )
        if not 0 < self.mean_off_s < inf:
            raise PlanError(
                "OnOff: mean_off_s must be a finite number of seconds above 0, "
                f"got {self.mean_off_s!r}. If nodes never go offline, leave the availability out."
            )

    @property
    def share(self) -> float:
        """The fraction of time for which a node is online."""
        return (1.0 / self.mean_off_s) / self._rate

    @property
    def _rate(self) -> float:
        return 1.0 / self.mean_on_s + 1.0 / self.mean_off_s

    def online(self, nodes: Ints, time_s: float, seed: int) -> tuple[Bools, Floats]:
        """Return which nodes are online, and until when at least; see :class:`Availability`."""
        parts = [
            self._online(nodes[start : start + _BATCH_NODES], time_s, seed)
            for start in range(0, len(nodes), _BATCH_NODES)
        ]
        if not parts:
            return np.zeros(0, np.bool_), np.zeros(0)
        return np.concatenate([on for on, _ in parts]), np.concatenate([to for _, to in parts])

    def _online(self, nodes: Ints, time_s: float, seed: int) -> tuple[Bools, Floats]:
        length = _EVENTS_PER_CELL / self._rate
        cell = int(time_s // length)
        first = max(0, cell - 1)
        if len(nodes) == 1:  # as a clock asks, and the events of many nodes cost little more
            block, row = divmod(int(nodes[0]), _BLOCK_NODES)
            times, states = _block(self, block, first, cell + 2, seed)
            times, states = times[row, None], states[row, None]
        else:
            times, states = self._events(nodes, first, cell + 2, seed)
        state = _state_at(times, states, time_s)
        unknown = np.flatnonzero(state < 0)
        while unknown.size and first > 0:  # no event in these cells, so search earlier ones
            last, first = first, max(0, first - 2)
            state[unknown] = _state_at(*self._events(nodes[unknown], first, last, seed), time_s)
            unknown = unknown[state[unknown] < 0]
        state[unknown] = uniforms(seed, "online-at-0", nodes[unknown])[0] < self.share
        changes = np.where((times > time_s) & (states != state[:, None]), times, inf)
        until = np.minimum(changes.min(axis=1, initial=inf), (cell + 2) * length)
        return state == 1, until

    def _events(
        self, nodes: Ints, first: int, last: int, seed: int
    ) -> tuple[Floats, NDArray[np.int8]]:
        """Return times and new states of the events in cells first..last-1, sorted by time.

        Both are (m, e). Rows with fewer than e events are padded with infinite times.
        """
        from scipy.special import pdtr

        cells = np.arange(first, last)
        drawn, _ = uniforms(seed, "online", nodes[:, None], cells, _COUNT)
        # The inverse of the Poisson distribution; larger counts have a probability of 1e-25.
        counts = np.searchsorted(pdtr(np.arange(40), _EVENTS_PER_CELL), drawn, side="right")
        inside = np.arange(counts.max(initial=1)) < counts[..., None]
        row, cell, index = np.nonzero(inside)
        offset, state = uniforms(seed, "online", nodes[row], cells[cell], index)
        shape = (len(nodes), inside[0].size)
        times, states = np.full(shape, inf), np.zeros(shape, np.int8)
        times[inside.reshape(shape)] = (cells[cell] + offset) * (_EVENTS_PER_CELL / self._rate)
        states[inside.reshape(shape)] = state < self.share
        order = np.argsort(times, axis=1)
        return np.take_along_axis(times, order, 1), np.take_along_axis(states, order, 1)


@lru_cache(maxsize=1024)
def _block(
    model: OnOff, block: int, first: int, last: int, seed: int
) -> tuple[Floats, NDArray[np.int8]]:
    """Return the events of a block of consecutive nodes."""
    return model._events(block * _BLOCK_NODES + np.arange(_BLOCK_NODES), first, last, seed)


class OnlineTrace:
    """Nodes are online in given intervals, and offline at all other times.

    Parameters
    ----------
    intervals : mapping of node to iterable of (from_s, to_s)
        Half-open intervals, in any order, which may overlap; ``to_s`` may be infinite. A node
        with an empty list is never online. Asking for a node that is not in the mapping raises
        ``PlanError``.
    """

    def __init__(self, intervals: Mapping[int, Iterable[tuple[float, float]]]) -> None:
        self._edges = {node: _edges(node, spans) for node, spans in intervals.items()}

    @property
    def nodes(self) -> tuple[int, ...]:
        """The nodes of the trace, sorted."""
        return tuple(sorted(self._edges))

    def online(self, nodes: Ints, time_s: float, seed: int = 0) -> tuple[Bools, Floats]:
        """Return which nodes are online, and until when at least; see :class:`Availability`."""
        states = [self._online(int(node), time_s) for node in nodes]
        return np.array([f[0] for f in states], np.bool_), np.array([f[1] for f in states])

    def _online(self, node: int, time_s: float) -> tuple[bool, float]:
        if node not in self._edges:
            raise PlanError(
                f"node {node} is not in the availability trace; give it an interval, "
                "(0, inf) if it is always online, (0, 0) if it never is."
            )
        edges = self._edges[node]
        index = bisect_right(edges, time_s)
        return index % 2 == 1, edges[index] if index < len(edges) else inf


def trace_numbers(trace: OnlineTrace) -> Floats:
    """Return numbers that are equal only for equal traces: each node, and then its times."""
    return np.array([x for node in trace.nodes for x in (-1 - node, *trace._edges[node])], float)


def _edges(node: int, intervals: Iterable[tuple[float, float]]) -> tuple[float, ...]:
    """Return the times at which a node goes online, offline, online, ..., in rising order."""
    edges: list[float] = []
    for start, end in sorted(intervals):
        if not 0 <= start <= end or start == inf:
            raise PlanError(
                f"node {node} is online from {start} s to {end} s, but an interval must have 0 <= "
                "from <= to."
            )
        if start == end:
            continue
        if edges and start <= edges[-1]:
            edges[-1] = max(edges[-1], end)
        else:
            edges += [start, end]
    return tuple(edges)


def _state_at(times: Floats, states: NDArray[np.int8], time_s: float) -> NDArray[np.int8]:
    """Return the state after the last event up to ``time_s``, (m,); -1 if there was none."""
    past = (times <= time_s).sum(axis=1)
    latest = np.take_along_axis(states, np.maximum(past - 1, 0)[:, None], 1)[:, 0]
    return np.where(past > 0, latest, np.int8(-1))
