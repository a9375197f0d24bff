"""The timeline of a ClientApp, whose training times and model sizes are known only afterwards."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf, isnan
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from ...plans import VACANT, Plan
from .distributions import Floats
from .jobs import Job, Node, Round, Transfer
from .networks import Network
from .server_link import ServerFlows
from .timeline import Step, Timeline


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
        self._server_bytes: dict[int, int] = {}
        self._server_free_s = 0.0
        self._rounds[0].ended_at = network.message_s  # the message that asks the nodes who they are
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
        times = [
            (job.finish - job.start, _transfer_s(job) + _transfer_s(current.averaging.get(slot)))
            for slot, job in current.jobs.items()
            if job.trained
        ]
        training_s, transfer_s = max(times, key=sum, default=(0.0, 0.0))
        s_per_byte = transfer_s / (self._model_bytes.pop(current.number - 1, 0.0) or 1.0)
        return Played(step, self._server_bytes.pop(step.round, 0), training_s, s_per_byte)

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

    def way_back(self, holders: Sequence[int], round: int) -> tuple[float, int, int]:
        """Return the seconds, and the bytes between nodes and to the server, for the final model.

        The first of the ``holders`` fetches the models of the others, and uploads their mean.
        """
        network, size = self.network, self._initial_bytes
        if network.server_bytes_per_s is None or not holders:
            return 0.0, 0, 0
        nodes = np.array(holders, np.int64)
        (up, down), others = network.rates(nodes), nodes[1:]
        latency = network.latency(others, np.full_like(others, nodes[0]), round)
        mean_s = (latency + _shared_link_s(down[0], up[1:], size)).max(initial=0.0)
        upload_s = size / min(up[0], network.server_bytes_per_s)
        seconds = mean_s + network.server_latency(nodes[:1], round)[0] + upload_s
        return float(seconds), size * len(others), size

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
        rate, size, clock = self.network.server_bytes_per_s, self._initial_bytes, self._clock
        if rate is None:
            return
        new = [job for job in round.jobs.values() if job.node.node not in self.started]
        nodes = np.array([job.node.node for job in new], np.int64)
        began = max(clock.now, self._server_free_s)
        ends = began + _shared_link_s(rate, self.network.rates(nodes)[1], size)
        ends += self.network.server_latency(nodes, round.number)
        self._server_free_s = began + len(new) * size / rate
        self._server_bytes[round.number] = len(new) * size
        for job, end in zip(new, ends.tolist(), strict=True):
            self.started[job.node.node] = round.number
            job.pending += 1
            clock.at(end, clock.arrive, Transfer(job.node, job.node, size, job, job.slot))
            if self.states:
                self.states.add(job.node.node, "transfer", began, end)


def _shared_link_s(rate: float, others: Floats, size: int) -> Floats:
    """Return the times of simultaneous transfers between one link and each of the ``others``."""
    hub = Node(-1, rate, rate)
    flows, job = ServerFlows(hub), Job(Round(0), 0, hub, 0.0)
    for place, other in enumerate(others.tolist()):
        flows.start(Transfer(hub, Node(place, other, other), size, job, place), 0.0)
    times, now = np.zeros(len(others)), 0.0
    while (now := flows.next_end(now)) < inf:
        times[[transfer.slot for transfer in flows.ended(now)]] = now
    return times


def _transfer_s(job: Job | None) -> float:
    """Return the mean time of the transfers that have reached a job from other nodes."""
    times = [one.arrived - one.began for one in job.inputs] if job else []
    return fmean([seconds for seconds in times if not isnan(seconds)] or [0.0])
