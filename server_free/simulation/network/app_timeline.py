"""The timeline of a ClientApp, whose training times and model sizes are known only afterwards."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import isnan
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from ...plans import VACANT, Plan
from .distributions import Floats, Ints
from .jobs import Job, Node, Round, Transfer
from .networks import Network
from .recording import add_work
from .timeline import Step, Timeline

_SERVER = -1


class Cost(NamedTuple):
    """The cost of a training: its time in units of ``compute_s``, and the bytes of its result."""

    amount: float
    model_bytes: float
    slot_bytes: float


class Costs:
    """The costs of the rounds that were trained, and estimates for the later ones.

    An estimate is the node's latest cost, else the mean of the others, else ``guess``.
    """

    def __init__(self, num_nodes: int, guess: Cost) -> None:
        self._guess = np.array(guess)
        self._latest = np.full((num_nodes, len(guess)), np.nan)
        self._known: dict[int, Floats] = {}
        self._given: dict[int, list[Floats]] = {}  # the estimates that timelines have used

    def of(self, round: int, nodes: Sequence[int]) -> Floats:
        """Return the costs of a round whose slots these nodes hold, (k, 3)."""
        if round in self._known:
            return self._known[round]
        costs = self._latest[list(nodes)]
        costs[np.isnan(costs[:, 0])] = self._guess
        self._given.setdefault(round, []).append(costs)
        return costs

    def add(self, round: int, nodes: Sequence[int], found: Mapping[int, Cost]) -> bool:
        """Add slot -> its cost in a round; return False if an estimate of one was wrong."""
        slots, costs = list(found), self.of(round, nodes).copy()
        costs[slots] = np.reshape([*found.values()], (-1, len(self._guess)))
        self._known[round] = costs
        # A training that has failed says nothing about the next one.
        if trained := [slot for slot in slots if found[slot].model_bytes]:
            self._latest[[nodes[slot] for slot in trained]] = costs[trained]
            self._guess = np.nanmean(self._latest, axis=0)
        return all((given[slots] == costs[slots]).all() for given in self._given.pop(round)[:-1])


@dataclass(frozen=True, slots=True)
class Played:
    """A round of an :class:`AppTimeline`.

    Attributes
    ----------
    server_bytes : int
        The bytes of the initial model that went to the nodes which were new in this round.
    training_s, s_per_byte : float
        The slowest node's training time, and the time that a byte of a model took to reach it.
    """

    step: Step
    server_bytes: int
    training_s: float
    s_per_byte: float


class AppTimeline(Timeline):
    """A :class:`.Timeline` with the ``costs`` of each training, and with a server.

    ``last_round(first, seconds)`` returns the end of the segment that begins at this time. If it
    ``replans``, a segment leaves out the nodes that are offline at its start. The ``options`` are
    those of the base class. If the server's link is given, a node gets ``initial_bytes`` from the
    server before its first training, unless it is in ``started``.
    """

    def __init__(
        self,
        network: Network,
        plan: Plan,
        costs: Costs,
        last_round: Callable[[int, float], int],
        *,
        initial_bytes: int,
        replans: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(network, plan, 0, segment_s=network.message_s, **options)
        self.started: dict[int, int] = {}  # node -> the round for which it gets the initial model
        self._replans = replans and network.availability is not None
        self._candidates = plan.live_in(plan.num_rounds) or self._candidates
        self._costs, self._last_round = costs, last_round
        self._initial_bytes = initial_bytes + network.overhead_bytes
        rate = network.server_bytes_per_s
        self._server = None if rate is None else Node(_SERVER, rate, rate)
        self._from_server: dict[int, list[Transfer]] = {}
        self._model_bytes: dict[int, float] = {}  # round -> mean size, as it was played

    def begin_after(self, step: Step, earlier: AppTimeline) -> None:
        """Continue another timeline, whose plan has changed, with a new segment after ``step``."""
        self._rounds.clear()
        self._rounds[step.round] = round = Round(step.round, ended_at=step.seconds)
        self._clock.now = step.seconds
        self._played = self._last = step.round
        held = {s: node for s, node in enumerate(self._plan.active(step.round)) if node != VACANT}
        for slot, node in zip(held, self._clock.nodes.get(list(held.values())), strict=True):
            trained = step.active[slot] != VACANT
            node.newest = step.round * trained
            round.jobs[slot] = Job(round, slot, node, 0.0, trained=trained, newest=node.newest)
        self.started = {node: t for node, t in earlier.started.items() if t <= step.round}
        self.states = earlier.states

    def next(self) -> Played:
        """Play the next round, or the exchange after the last one."""
        self._open_next()
        current = self._rounds[self._played + 1]
        step = self._play(current.number)
        first_models = self._from_server.pop(current.number, [])
        if self.states:
            add_work(self.states, (), first_models)
        times = [
            (job.finish - job.start, _transfer_s(job) + _transfer_s(current.averaging.get(slot)))
            for slot, job in current.jobs.items()
            if job.trained
        ]
        training_s, transfer_s = max(times, key=sum, default=(0.0, 0.0))
        s_per_byte = transfer_s / (self._model_bytes.pop(current.number - 1, 0.0) or 1.0)
        return Played(step, sum(one.sent for one in first_models), training_s, s_per_byte)

    def next_without_estimates(self, known: int, plan: Plan, last: int) -> Played | None:
        """Play on until the next round is over, or until a node would need a round after ``known``.

        Returns None in the second case. The ``plan`` and the ``last`` round of the current segment
        may change between two calls, but only after round ``known``.
        """
        self._plan, self._last = plan, min(self._last, last)
        if self._played >= known:
            return None
        self._open_next()
        while self._rounds[self._played + 1].unfinished:
            if known in self._rounds and known < self._last:  # its first job creates the next round
                return None
            self._clock.advance()
        return self.next()

    def way_back_s(self, step: Step) -> float:
        """Return the time that the final model takes to the server, from the best placed node."""
        nodes = np.array([node for node in step.active if node != VACANT], np.int64)
        if self._server is None or not len(nodes):
            return 0.0
        rates = np.minimum(self.network.rates(nodes)[0], self._server.down)
        latency = self._server_latency(nodes, step.round)
        return float((latency + self._initial_bytes / rates).min())

    def _open_next(self) -> None:
        if self._played >= self._last:
            self._begin_segment(self._played + 1)
        self._round(self._played + 1)

    def _segment_end(self, first: int) -> int:
        return self._last_round(first, self._rounds[first - 1].ended_at)

    def _seconds(self, held: Mapping[int, int], round: int) -> Floats:
        amounts = self._costs.of(round, self._plan.active(round))[list(held), 0]
        return self.network.compute(np.array([*held.values()], np.int64), round) * amounts

    def _sizes(self, round: int) -> tuple[Sequence[int], Sequence[int]]:
        sizes = self._costs.of(round, self._plan.active(round))[:, 1:]
        self._model_bytes[round] = float(sizes[:, 0].mean())
        models, kept = sizes.round().astype(np.int64).T.tolist()
        return models, kept

    def _add_inputs(self, round: Round) -> None:
        super()._add_inputs(round)
        if self._server is None:
            return
        new = [job for job in round.jobs.values() if job.node.node not in self.started]
        nodes = np.array([job.node.node for job in new], np.int64)
        transfers = self._from_server[round.number] = []
        for job, latency in zip(new, self._server_latency(nodes, round.number), strict=True):
            self.started[job.node.node] = round.number
            size = self._initial_bytes
            transfers.append(Transfer(self._server, job.node, size, job, _SERVER, float(latency)))
            job.pending += 1
            self._clock.fetch(transfers[-1])

    def _server_latency(self, nodes: Ints, round: int) -> Floats:
        return self.network.latency(nodes, nodes, round) / 2


def _transfer_s(job: Job | None) -> float:
    """Return the mean time of the transfers that have reached a job from other nodes."""
    times = [one.arrived - one.began for one in job.inputs] if job else []
    return fmean([seconds for seconds in times if not isnan(seconds)] or [0.0])
