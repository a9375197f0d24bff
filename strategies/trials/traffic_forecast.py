"""Counts the bytes that each node of a run will exchange with the others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import permutations

from ...server_free.arrays import parts
from ...server_free.arrays.serialization import encoded_bytes
from ...server_free.forecast import Pair, fetches, holders
from ...server_free.ordered_models import passing_tree
from ...server_free.plans import Plan
from ..loop.start_arguments import StartArguments
from ..loop.training_run import TrainingRun
from ..planning.mean_model import is_shared

Transfers = tuple[Counter[Pair], float]
"""(reader, holder) -> the number of their transfers, and the bytes of each."""

NodeBytes = tuple[Counter[int], Counter[int]]
"""Node -> the bytes that it receives, and node -> those that it sends."""


@dataclass(frozen=True, slots=True)
class TrafficForecast:
    """The traffic of a run with ``plan`` and ``arguments``, after the rehearsal ``run``."""

    run: TrainingRun
    plan: Plan
    arguments: StartArguments
    num_computed: int
    """The rounds that are counted one by one; the others have the same traffic on average."""

    @property
    def _share(self) -> float:
        """The number of rounds for which a counted one stands, except the last."""
        return (self.plan.num_rounds - 1) / max(1, self.num_computed - 1)

    @property
    def _mean_bytes(self) -> int:
        """The size of a model without a codec, and without the arrays that do not travel."""
        spec = self.run.spec
        return encoded_bytes(spec.signature) - spec.model_bytes + self.run.state.sent_bytes(spec)

    def of_plan(self, half_step: float) -> NodeBytes:
        """Return the traffic of nodes that mix by the plan; a model has ``half_step`` bytes."""
        return _by_node(self._planned(half_step))

    def of_orders(self) -> NodeBytes:
        """Return the traffic of a strategy that orders each step, and trains the plan's nodes."""
        transfers = [
            (pairs, self._share * nbytes)
            for round in range(1, self.num_computed)
            for pairs, nbytes in self._ordered(round)
        ]
        return _by_node([*transfers, *self._ordered(self.plan.num_rounds)])

    def _planned(self, half_step: float) -> Iterator[Transfers]:
        plan, arguments, run = self.plan, self.arguments, self.run
        last, every = plan.num_rounds, arguments.evaluate_every
        share, mean = self._share, self._mean_bytes
        evaluations = run.evaluations
        for t in range(1, self.num_computed):
            yield fetches(plan, t, holders(plan, t + 1)), share * half_step
            if not every or t % every:
                continue
            if arguments.evaluate_fn or arguments.should_stop:
                yield fetches(plan, t, holders(plan, t)), share * half_step
            if arguments.evaluate_fn:
                yield self._averaged(t)[1], share * mean
            if arguments.should_stop:
                yield fetches(plan, t, evaluations.evaluators.sample(plan, t)), share * half_step
        yield fetches(plan, last, holders(plan, last)), half_step
        mean_holder, averaged = self._averaged(last)
        yield averaged, mean
        evaluators = evaluations.evaluators.sample(plan, last) if evaluations.enabled else {}
        if is_shared(run.spec, run.state.plan) and not plan.robust:
            nodes = list(dict.fromkeys([*evaluators, *run.roster.saving]))
            sources = run.planner.mean_sources(run.spec, run.state, nodes, mean_holder)
            whole = encoded_bytes(run.spec.signature)
            for node in sources.keys() - {mean_holder}:
                source = sources[node]
                yield Counter([(node, source)]), mean if source == mean_holder else whole
        else:
            yield fetches(plan, last, evaluators), half_step

    def _averaged(self, round: int) -> tuple[int, Counter[Pair]]:
        """Return the node that computes the mean model after ``round``, and what it fetches."""
        run, active = self.run, self.plan.active(round)
        slots = run.planner.serving(run.spec, list(holders(self.plan, round).values()))
        serving = [active[slot] for slot in slots]
        able = list(run.roster.live) if run.runtime.sequential else serving
        reader = run.planner.averagers(able)[0]
        if self.plan.robust:
            serving = []  # the server gets them all
        return reader, Counter((reader, holder) for holder in serving if holder != reader)

    def _ordered(self, round: int) -> Iterator[Transfers]:
        """Yield the transfers for the one mean of a round, and for passing it on."""
        run, plan, every = self.run, self.plan, self.arguments.evaluate_every
        is_last = round == plan.num_rounds
        trainers = sorted(holders(plan, round))
        is_evaluated = run.evaluations.enabled and (is_last or (every and round % every == 0))
        evaluators = set(range(plan.num_nodes)) if is_evaluated else set()
        followers = set(run.roster.saving if is_last else holders(plan, round + 1))
        size = run.codecs.sizes[run.codecs.current]
        if not run.runtime.deployed:  # one node computes the mean, and each order fetches it anew
            first, *others = trainers
            yield Counter((first, other) for other in others), size
            for nodes in (evaluators, followers):
                yield Counter((node, first) for node in nodes - {first}), self._mean_bytes
            return
        in_parts = run.spec.allows_parts and parts.group(plan, 0, round, run.spec.model_bytes)
        yield Counter(permutations(trainers, 2)), size * (2 / len(trainers) if in_parts else 1)
        readers = sorted((evaluators | followers).difference(trainers))
        sources = {node: trainers[node % len(trainers)] for node in readers}
        sources |= passing_tree(trainers, readers, has_it=True)
        yield Counter(sources.items()), self._mean_bytes


def _by_node(transfers: Iterable[Transfers]) -> NodeBytes:
    received: Counter[int] = Counter()
    sent: Counter[int] = Counter()
    for pairs, nbytes in transfers:
        for (reader, holder), number in pairs.items():
            received[reader] += round(number * nbytes)
            sent[holder] += round(number * nbytes)
    return received, sent
