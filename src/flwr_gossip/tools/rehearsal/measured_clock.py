"""Simulates the timing of a run, with the times that the nodes have measured in a rehearsal.

A rehearsal (:mod:`.rehearsal`) trains a few real rounds, and uses this discrete-event simulation to
forecast the duration of the whole run. A node's *turn* is a round in which it trains.

A transfer was timed while all nodes exchanged their models, so its time already includes the
contention for bandwidth. It is therefore simulated as the latency of a link with unlimited
bandwidth.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np

from flwr_gossip.server_free.plans import Plan, holders
from flwr_gossip.server_free.run_forecast import Pair
from flwr_gossip.server_free.simulation.network.distributions import Floats, Ints
from flwr_gossip.server_free.simulation.network.jobs import Job, RoundJobs
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.network.replay import affordable_rounds
from flwr_gossip.server_free.simulation.network.timeline import Timeline

_MIN_SIMULATED, _MAX_SIMULATED = 8, 1000
"""Limits on the number of rounds that are simulated for a forecast."""

_Kind = tuple[bool, bool]
"""Whether a round is the first of its order, and whether its nodes evaluate."""


@dataclass(frozen=True)
class MeasuredSpeed:
    """The speed of the nodes and of the links between them, in seconds.

    Parameters
    ----------
    first_s, round_s : sequence of float
        Node -> seconds for the first round of an order, and for each further one, from the moment
        when all models are there until its own is published. The first one takes longer, since the
        client's process has just started.
    evaluation_s : sequence of float
        Node -> seconds of the evaluate function.
    links : dict of (reader, holder) to float
        Seconds for the transfer of a model, while all nodes exchange theirs.
    sequential : bool (default: False)
        True if the nodes work one after another, as in a simulation.
    postpones : bool (default: True)
        True if a node that will be idle evaluates after it has published its model. It cannot with
        private layers, which the training replaces.
    """

    first_s: Sequence[float]
    round_s: Sequence[float]
    evaluation_s: Sequence[float]
    links: Mapping[Pair, float] = field(default_factory=dict)
    sequential: bool = False
    postpones: bool = True

    def scaled(self, work: float, transfer: float) -> MeasuredSpeed:
        """Return the speed with all times of the nodes, and of the links, multiplied."""
        return replace(
            self,
            first_s=[work * seconds for seconds in self.first_s],
            round_s=[work * seconds for seconds in self.round_s],
            evaluation_s=[work * seconds for seconds in self.evaluation_s],
            links={pair: transfer * seconds for pair, seconds in self.links.items()},
        )

    def shortened(self, seconds: float) -> MeasuredSpeed:
        """Return the speed with each round shorter by ``seconds``."""
        return replace(
            self,
            first_s=[max(0.0, s - seconds) for s in self.first_s],
            round_s=[max(0.0, s - seconds) for s in self.round_s],
        )

    def transfer_s(self, holders: Ints, readers: Ints) -> Floats:
        """Return the seconds of transfers; an unmeasured pair gets the time of its slower end."""
        reading, sending = self._fastest_transfers
        seconds = [
            self.links.get((reader, holder), max(reading.get(reader, 0), sending.get(holder, 0)))
            for reader, holder in zip(readers.tolist(), holders.tolist(), strict=True)
        ]
        return np.array(seconds)

    @cached_property
    def _fastest_transfers(self) -> tuple[dict[int, float], dict[int, float]]:
        """Each node's fastest transfer as a reader and as a holder, which reflects its own link."""
        reading: dict[int, float] = {}
        sending: dict[int, float] = {}
        for (reader, holder), seconds in self.links.items():
            reading[reader] = min(seconds, reading.get(reader, seconds))
            sending[holder] = min(seconds, sending.get(holder, seconds))
        return reading, sending


class SimulatedOrder(NamedTuple):
    """The seconds that each round adds to an order, and the time until the first node finishes."""

    rounds_s: list[float]
    earliest_s: float


class MeasuredTimeline(Timeline):
    """A timeline whose nodes have the measured ``speed``, and evaluate between their trainings."""

    def __init__(self, plan: Plan, speed: MeasuredSpeed) -> None:
        super().__init__(Network(latency_s=speed.transfer_s), plan, model_bytes=0)
        self._speed = speed
        self._order = range(1)
        self._every: int | None = None
        self._started: set[int] = set()  # the nodes that have had a turn in this order
        self._last_turns: set[tuple[int, int]] = set()  # as (node, round)
        self._postponed = RoundJobs(0)  # its jobs are the evaluations that follow a publication

    def simulate_order(self, last: int, evaluate_every: int | None = None) -> SimulatedOrder:
        """Simulate the next rounds up to ``last`` as one order, which all nodes begin at once.

        With ``evaluate_every``, nodes evaluate the models of its multiples before they train them.
        A node that will be idle at that point evaluates in its last turn.
        """
        plan, start_s = self._plan, self._clock.now
        self._order = range(self._order.stop, last + 1)
        self._every = evaluate_every
        self._started, self._last_turns = set(), set()
        if evaluate_every and plan.has_idle_nodes:
            for round in plan.next_evaluations(self._order.start, last, evaluate_every):
                self._last_turns.update(plan.last_turns(round, evaluate_every).items())
        if self._speed.sequential:  # no node waits for a model
            rounds_s = [sum(self._turn_s(n, t) for n in holders(plan, t)) for t in self._order]
            return SimulatedOrder(rounds_s, sum(rounds_s))
        ends = [start_s]
        for round in self._order:
            step = self.play(round)
            ends.append(step.seconds)
        while self._postponed.unfinished:
            self._clock.advance()
        ends[-1] = self._clock.now
        published = step.finish if step.mixed is None else np.maximum(step.finish, step.mixed)
        return SimulatedOrder(np.diff(ends).tolist(), float(np.nanmin(published)) - start_s)

    def _turn_s(self, node: int, round: int) -> float:
        """Return the seconds for which a node works in a round before others can go on."""
        speed = self._speed
        seconds = speed.round_s[node] if node in self._started else speed.first_s[node]
        self._started.add(node)
        if _evaluates(round, self._every):
            seconds += speed.evaluation_s[node]
        if (node, round) in self._last_turns and (speed.sequential or not speed.postpones):
            seconds += speed.evaluation_s[node]
        return seconds

    def _ordered_at(self, first: int, ended_s: float) -> float:
        return self._clock.now

    def _segment_end(self, first: int) -> int:
        return self._order[-1]

    def _seconds(self, slot_holders: Mapping[int, int], round: int) -> Floats:
        return np.array([self._turn_s(node, round) for node in slot_holders.values()])

    def _add_inputs(self, round: RoundJobs) -> None:
        super()._add_inputs(round)
        for job in round.jobs.values():
            node = job.node.node
            evaluation_s = self._speed.evaluation_s[node]
            if self._speed.postpones and (node, round.number) in self._last_turns:
                self._postponed.add(node, job.node, evaluation_s)
            if self._overlaps and _evaluates(round.number, self._every):
                # An evaluation needs the mixed model, so the transfers cannot hide it.
                for transfer in job.inputs:
                    transfer.latency += evaluation_s

    def _on_job_end(self, job: Job) -> None:
        if job.round is not self._postponed:
            super()._on_job_end(job)


class OrderTimes:
    """Estimates the durations of a run's orders, by simulating only the run's first rounds.

    A later round takes as long as the simulated rounds of its kind did on average: the first round
    of an order is slower than the others, and so is a round with an evaluation. A node's first turn
    in an order costs extra, and the simulated rounds have more first turns than later rounds. So a
    second, warm timeline simulates them without that cost, which is then added to the rounds that
    have a first turn.
    """

    def __init__(self, plan: Plan, speed: MeasuredSpeed, evaluate_every: int | None) -> None:
        self._plan = plan
        self._timeline = MeasuredTimeline(plan, speed)
        self._warm = MeasuredTimeline(plan, replace(speed, first_s=speed.round_s))
        self._every = evaluate_every
        self._evaluation_s = max(speed.evaluation_s)
        self._num_simulated = plan.num_rounds
        if not speed.sequential:
            self._num_simulated = min(
                _MAX_SIMULATED, max(_MIN_SIMULATED, 2 * affordable_rounds(plan))
            )
        self._sums_s = defaultdict[_Kind, float](float)
        self._counts = Counter[_Kind]()
        self._extra_s = 0.0
        self._num_cold = 0  # the simulated rounds with a first turn

    def order_s(self, first: int, last: int) -> float:
        """Return the seconds of the next order, until all nodes have finished its rounds."""
        end = min(last, self._num_simulated)
        simulated_s = (
            sum(self._timeline.simulate_order(end, self._every).rounds_s) if first <= end else 0
        )
        if self._num_simulated >= self._plan.num_rounds:
            return simulated_s
        cold = _with_first_turns(self._plan, first, last)
        if first <= end:
            warm_s = self._warm.simulate_order(end, self._every).rounds_s
            self._extra_s += simulated_s - sum(warm_s)
            self._num_cold += sum(round <= end for round in cold)
            for round, seconds in enumerate(warm_s, first):
                if round > 1:  # round 1 has no exchange
                    self._sums_s[self._kind(round, first)] += seconds
                    self._counts[self._kind(round, first)] += 1
        later = range(max(first, end + 1), last + 1)
        extra_s = self._extra_s / self._num_cold * sum(round > end for round in cold)
        return simulated_s + extra_s + sum(self._mean_s(self._kind(t, first)) for t in later)

    def _kind(self, round: int, first: int) -> _Kind:
        return round == first, _evaluates(round, self._every)

    def _mean_s(self, kind: _Kind) -> float:
        if self._counts[kind]:
            return self._sums_s[kind] / self._counts[kind]
        _, evaluates = kind
        return sum(self._sums_s.values()) / self._counts.total() + evaluates * self._evaluation_s


def _with_first_turns(plan: Plan, first: int, last: int) -> list[int]:
    """Return the rounds of an order in which a node has its first turn."""
    started: set[int] = set()
    rounds = []
    for round in range(first, last + 1):
        if len(started) == plan.num_nodes:
            break
        if not started.issuperset(holders(plan, round)):
            started.update(holders(plan, round))
            rounds.append(round)
    return rounds


def _evaluates(round: int, every: int | None) -> bool:
    """Return whether the nodes of a round evaluate the models of the round before."""
    return every is not None and round > 1 and (round - 1) % every == 0
