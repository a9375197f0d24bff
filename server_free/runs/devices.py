"""Samples the states of simulated devices over time, for the timeline in a run's report.

A network simulation reports when each device trains or transfers. To bound memory, only the states
at a limited number of sample times (*moments*) are kept. When the run outgrows their span, the span
doubles and half of the moments are dropped.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from itertools import groupby
from math import ceil
from typing import Any, get_args

import numpy as np
from numpy.typing import NDArray

from .rows import DevicesRow, State

Online = Callable[[NDArray[np.int64], float], tuple[NDArray[np.bool_], NDArray[np.float64]]]

STATES: tuple[State, ...] = get_args(State)
"""In ascending priority: if a device is in several states at once, the last one counts."""

_MOMENTS = 1024
_MAX_NODES = 10_000
_COLUMNS = 128
_TYPICAL, _SLOWEST = 12, 4


class DeviceStates:
    """Collects the states of the devices at 512 to 1,024 moments, which are spread over the run.

    The moments are jittered, since a regular grid could hit the same phase of every round. With
    more than 10,000 nodes, only an evenly spaced sample is tracked.

    Parameters
    ----------
    num_nodes : int
    online : callable, optional
        ``Network.online``, which tells when the nodes are offline. Stored rows call that "absent".
    """

    def __init__(self, num_nodes: int, online: Online | None = None) -> None:
        self._stride = ceil(num_nodes / _MAX_NODES)
        self._nodes = np.arange(0, num_nodes, self._stride)
        self._online = online
        self._rng = np.random.default_rng(0)
        self._span = 0.0
        self._moments: list[float] = []
        self._states = np.zeros((len(self._nodes), _MOMENTS), np.uint8)  # indices of STATES
        self._busy_s = [0.0] * len(self._nodes)
        self._trainings = [0] * len(self._nodes)

    def add(self, node: int, state: State, start: float, end: float) -> None:
        """Record a node's state between two times. Intervals may overlap, and come in any order.

        A node without any other state is waiting.
        """
        index, is_untracked = divmod(node, self._stride)
        if is_untracked or not start < end < np.inf:
            return
        self._cover(end)
        if state in ("training", "transfer"):
            self._busy_s[index] += end - start
            self._trainings[index] += state == "training"
        first, last = bisect_left(self._moments, start), bisect_left(self._moments, end)
        if first < last:
            samples = self._states[index, first:last]
            np.maximum(samples, STATES.index(state), out=samples)

    def row(self, seconds: float) -> DevicesRow:
        """Return the run folder's summary row, for a run that ended at this simulated time."""
        self._cover(seconds)
        moments = self._moments[: bisect_left(self._moments, seconds)]
        if not moments:
            return DevicesRow(seconds, len(self._nodes))
        states = self._states[:, : len(moments)].copy()
        if self._online:
            online, until = np.ones(len(states), np.bool_), np.zeros(len(states))
            for index, moment in enumerate(moments):
                if (due := until <= moment).any():
                    online[due], until[due] = self._online(self._nodes[due], moment)
                states[~online, index] = STATES.index("absent")
        edges = np.linspace(0, len(moments), min(_COLUMNS, len(moments)) + 1).round().astype(int)
        columns = np.split(states, edges[1:-1], axis=1)
        shares = {
            state: [round(float(np.mean(column == index)), 5) for column in columns]
            for index, state in enumerate(STATES)
        }
        typical, slowest = (
            {int(self._nodes[i]): _run_lengths(states[i]) for i in indices}
            for indices in self._pick_devices()
        )
        return DevicesRow(seconds, len(self._nodes), shares, typical, slowest)

    def _pick_devices(self) -> tuple[NDArray[Any], NDArray[Any]]:
        """Return the indices of typical devices, fast to slow, and of the slowest devices.

        A device's pace is its mean time for training and transfers per local update.
        """
        if len(self._nodes) <= _TYPICAL + _SLOWEST:
            return np.arange(len(self._nodes)), np.arange(0)
        trained = np.flatnonzero(self._trainings)
        pace = np.take(self._busy_s, trained) / np.take(self._trainings, trained)
        others, slowest = np.split(trained[np.argsort(pace, kind="stable")], [-_SLOWEST])
        ranks = np.linspace(0, len(others) - 1, min(_TYPICAL, len(others))).round().astype(int)
        return others[ranks], slowest

    def _cover(self, seconds: float) -> None:
        """Double the moments' span until it covers ``seconds``, dropping half of them each time."""
        half = _MOMENTS // 2
        if not self._span and seconds > 0:
            self._span = seconds
            self._moments = self._jittered(0, _MOMENTS)
        while self._span < seconds:
            retained = 2 * np.arange(half) + self._rng.integers(2, size=half)
            self._span *= 2
            self._moments = [self._moments[index] for index in retained] + self._jittered(
                half, half
            )
            self._states[:, :half] = self._states[:, retained]
            self._states[:, half:] = 0

    def _jittered(self, first: int, count: int) -> list[float]:
        positions = first + np.arange(count) + self._rng.random(count)
        return [float(position) * self._span / _MOMENTS for position in positions]


def _run_lengths(states: NDArray[np.uint8]) -> list[tuple[State, int]]:
    return [(STATES[index], len(list(same))) for index, same in groupby(states.tolist())]
