"""Groups runs into competitors for the report's time-to-target race, and checks that it is fair.

Runs of the same name are *draws* (network seeds) of one competitor. Two competitors can be compared
if they have the same model, devices and network, and share a draw. A relay is ignored against a run
with a server, which does not use it. Models differ if their bytes, parameters or shapes do, as far
as recorded. A competitor is also unfair if its devices did not train together.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import VACANT
from flwr_gossip.server_free.support.logs import size_text

from .judge import Competitor, Finish
from .run_data import Evaluation, RunData, sign
from .simulated_network import differences, is_random

Draw = tuple[object, int]
"""The seed of a network, None if it has no randomness, and the number of earlier runs with it."""


@dataclass(frozen=True)
class Arrival(Finish):
    """The finish of a run, with its first evaluation that ``reached`` the target, if any."""

    run_data: RunData
    reached: Evaluation | None

    @property
    def round(self) -> int:
        """The round in which the run reached the target, or else its last evaluated round."""
        return (self.reached or self.run_data.evaluations[-1]).round


def draws_of(runs: Iterable[RunData]) -> list[dict[Draw, RunData]]:
    """Return the runs of each competitor by their draw."""
    by_name: dict[tuple[str, bool], dict[Draw, RunData]] = {}
    for run_data in runs:
        draws = by_name.setdefault((run_data.name, run_data.has_server), {})
        seed = run_data.network_seed if is_random(run_data) else None
        draws[seed, sum(other_seed == seed for other_seed, _ in draws)] = run_data
    return list(by_name.values())


def best_gain(run_data: RunData, metric: str, end: float = math.inf) -> float:
    """Return the best value up to a time, negated if it is a loss, so that more is better."""
    means = (e.metrics[metric].mean for e in run_data.finite_curve(metric) if not e.seconds > end)
    return max((sign(metric) * value for value in means), default=-math.inf)


def arrival(run_data: RunData, metric: str, target: float) -> Arrival:
    """Return when a run that has the metric reached the target."""
    best = best_gain(run_data, metric)
    ends = {row.round: row.simulated_seconds for row in run_data.run.rounds}
    round, seconds = 0, 0.0
    for evaluation in run_data.finite_curve(metric):
        if sign(metric) * (evaluation.metrics[metric].mean - target) >= 0:
            earliest = evaluation.seconds
            if evaluation.round > round + 1:
                collection_s = evaluation.collection_s if evaluation.collection_s > 0 else 0.0
                end = ends.get(round + 1)
                earliest = min(earliest, end + collection_s if end else seconds)
            return Arrival(evaluation.seconds, earliest, best, run_data, evaluation)
        round, seconds = evaluation.round, evaluation.seconds
    return Arrival(math.inf, seconds, best, run_data, None)


def mismatches(a: dict[Draw, RunData], b: dict[Draw, RunData]) -> list[str]:
    """Return what differs between two competitors, although it must not."""
    first, second = next(iter(a.values())), next(iter(b.values()))
    unequal = differences([first, second])
    if not unequal and not a.keys() & b.keys() and first.run.config.network:
        unequal = ["the seed of the network"] if second.run.config.network else []
    return _model_mismatches(first, second) + unequal


def _model_mismatches(first: RunData, second: RunData) -> list[str]:
    configs = first.run.config, second.run.config
    sizes = [config.model_bytes for config in configs]
    if all(sizes) and sizes[0] != sizes[1]:
        texts = [size_text(size) for size in sizes]
        texts = texts if texts[0] != texts[1] else [f"{size:,} bytes" for size in sizes]
        return [f"the size of the model ({texts[0]} against {texts[1]})"]
    counts = [config.parameters for config in configs]
    if all(counts) and counts[0] != counts[1]:
        return [f"the model's parameters ({counts[0]:,} against {counts[1]:,})"]
    shapes = _shapes(first.run.model), _shapes(second.run.model)
    # A saved model lacks the arrays that are private to the nodes.
    is_same_size = len({sum(map(math.prod, model_shapes)) for model_shapes in shapes}) == 1
    return ["the shapes of the model"] if is_same_size and shapes[0] != shapes[1] else []


def _shapes(model: Path | None) -> list[list[int]]:
    """Return the sorted shapes in a model file; its names depend on Flower's API."""
    from safetensors import SafetensorError, safe_open

    if model is None:
        return []
    try:
        with safe_open(model, framework="numpy") as file:
            return sorted(file.get_slice(name).get_shape() for name in file.keys())  # noqa: SIM118
    except (OSError, SafetensorError):
        return []


def isolation(competitor: Competitor[Arrival]) -> str:
    """Return how a competitor's devices failed to train together up to the target, or ""."""
    for finish in competitor.draws.values():
        if reason := how_isolated(finish.run_data, finish.round):
            return f"In {finish.run_data.name}, {reason}."
    return ""


def how_isolated(run_data: RunData, round: int) -> str:
    """Return how the devices of a run failed to train together up to a round, as a clause."""
    run = run_data.run
    if run_data.has_server or not round:
        return ""
    trainers = _trainers_by_round(run_data, round)
    # With one slot, and under serverless, each trainer goes on from the model of the one before.
    passes_on = run.config.num_slots < 2 or run.config.strategy.get("name") == "Serverless"
    lone_rounds = 0 if passes_on else sum(len(nodes) < 2 for nodes in trainers)
    is_one = len(set[int]().union(*trainers)) == 1 or len(run_data.verdict.few_trainers) == 1
    if is_one or 2 * lone_rounds > round:
        return "a device trained alone"
    totals = [row.bytes_between_clients for row in run.segments if row.last >= round]
    if run_data.verdict.no_exchange or totals[:1] == [0]:
        return "the devices exchanged no model"
    return ""


def num_devices(finish: Arrival) -> tuple[int, int]:
    """Return the least and the most devices that can have trained until an arrival.

    The folder of a run with a server only tells how many trained in a round.
    """
    config = finish.run_data.run.config
    if trainers := _trainers_by_round(finish.run_data, finish.round):
        count = len(set[int]().union(*trainers))
        return count, count
    return config.num_slots, min(
        config.num_nodes, config.num_slots * finish.round or config.num_nodes
    )


def _trainers_by_round(run_data: RunData, last: int) -> Sequence[frozenset[int]]:
    """Return the nodes of each round up to ``last``; nothing if they are unknown."""
    plan = run_data.plan
    if plan is None:
        return []
    cache: dict[tuple[int, ...], frozenset[int]] = {}  # in Gossip, most rounds have the same
    trainers = []
    try:
        for active in map(plan.active, range(1, min(last, plan.num_rounds) + 1)):
            if active not in cache:
                cache[active] = frozenset(active) - {VACANT}
            trainers.append(cache[active])
    except PlanError:  # a run that is still going has not written the nodes that it chose
        return []
    return trainers
