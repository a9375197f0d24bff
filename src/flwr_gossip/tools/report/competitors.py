"""The contestants of a race: their draws of the network, and what keeps them from a fair race.

Runs of the same name are draws of one contestant. Two contestants can be compared if they have the
same model, devices and network, and share a draw. A relay is no difference to a run with a server,
which does not use it. Models differ if their bytes, parameters or shapes do, as far as recorded.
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
        """The round of the arrival, or else that of the last evaluation."""
        return (self.reached or self.run_data.evaluations[-1]).round


def draws_of(readings: Iterable[RunData]) -> list[dict[Draw, RunData]]:
    """Return the runs of each contestant by their draw."""
    found: dict[tuple[str, bool], dict[Draw, RunData]] = {}
    for reading in readings:
        own = found.setdefault((reading.name, reading.has_server), {})
        seed = reading.network_seed if is_random(reading) else None
        own[seed, sum(earlier == seed for earlier, _ in own)] = reading
    return list(found.values())


def best_gain(reading: RunData, metric: str, end: float = math.inf) -> float:
    """Return the best value up to a time, negated if it is a loss, so that more is better."""
    found = (e.metrics[metric].mean for e in reading.curve(metric) if not e.seconds > end)
    return max((sign(metric) * value for value in found), default=-math.inf)


def arrival(reading: RunData, metric: str, target: float) -> Arrival:
    """Return when a run that has the metric reached the target."""
    best = best_gain(reading, metric)
    ends = {row.round: row.simulated_seconds for row in reading.run.rounds}
    round, seconds = 0, 0.0
    for one in reading.curve(metric):
        if sign(metric) * (one.metrics[metric].mean - target) >= 0:
            earliest = one.seconds
            if one.round > round + 1:
                collection_s = one.collection_s if one.collection_s > 0 else 0.0
                end = ends.get(round + 1)
                earliest = min(earliest, end + collection_s if end else seconds)
            return Arrival(one.seconds, earliest, best, reading, one)
        round, seconds = one.round, one.seconds
    return Arrival(math.inf, seconds, best, reading, None)


def mismatches(a: dict[Draw, RunData], b: dict[Draw, RunData]) -> list[str]:
    """Return what differs between two contestants, although it must not."""
    one, other = next(iter(a.values())), next(iter(b.values()))
    found = differences([one, other])
    if not found and not a.keys() & b.keys() and one.run.config.network:
        found = ["the seed of the network"] if other.run.config.network else []
    return _model_mismatches(one, other) + found


def _model_mismatches(one: RunData, other: RunData) -> list[str]:
    configs = one.run.config, other.run.config
    sizes = [config.model_bytes for config in configs]
    if all(sizes) and sizes[0] != sizes[1]:
        texts = [size_text(size) for size in sizes]
        texts = texts if texts[0] != texts[1] else [f"{size:,} bytes" for size in sizes]
        return [f"the size of the model ({texts[0]} against {texts[1]})"]
    counts = [config.parameters for config in configs]
    if all(counts) and counts[0] != counts[1]:
        return [f"the model's parameters ({counts[0]:,} against {counts[1]:,})"]
    shapes = _shapes(one.run.model), _shapes(other.run.model)
    # A saved model lacks the arrays that are private to the nodes.
    is_same_size = len({sum(map(math.prod, own)) for own in shapes}) == 1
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


def isolation(contestant: Competitor[Arrival]) -> str:
    """Return how a contestant's devices failed to train together until it arrived, or ""."""
    for one in contestant.draws.values():
        if reason := how_isolated(one.run_data, one.round):
            return f"In {one.run_data.name}, {reason}."
    return ""


def how_isolated(reading: RunData, round: int) -> str:
    """Return how the devices of a run failed to train together up to a round, as a clause."""
    run = reading.run
    if reading.has_server or not round:
        return ""
    turns = _turns(reading, round)
    # With one slot, and under serverless, each trainer goes on from the model of the one before.
    passes_on = run.config.num_slots < 2 or run.config.strategy.get("name") == "Serverless"
    lone_rounds = 0 if passes_on else sum(len(nodes) < 2 for nodes in turns)
    is_one = len(set[int]().union(*turns)) == 1 or len(reading.verdict.few_trainers) == 1
    if is_one or 2 * lone_rounds > round:
        return "a device trained alone"
    totals = [row.bytes_between_clients for row in run.segments if row.last >= round]
    if reading.verdict.no_exchange or totals[:1] == [0]:
        return "the devices exchanged no model"
    return ""


def num_devices(one: Arrival) -> tuple[int, int]:
    """Return the least and the most devices that can have trained until an arrival.

    The folder of a run with a server only tells how many trained in a round.
    """
    config = one.run_data.run.config
    if turns := _turns(one.run_data, one.round):
        count = len(set[int]().union(*turns))
        return count, count
    return config.num_slots, min(config.num_nodes, config.num_slots * one.round or config.num_nodes)


def _turns(reading: RunData, last: int) -> Sequence[frozenset[int]]:
    """Return the nodes of each round up to ``last``; nothing if they are unknown."""
    plan = reading.plan
    if plan is None:
        return []
    known: dict[tuple[int, ...], frozenset[int]] = {}  # in Gossip, most rounds have the same
    turns = []
    try:
        for active in map(plan.active, range(1, min(last, plan.num_rounds) + 1)):
            if active not in known:
                known[active] = frozenset(active) - {VACANT}
            turns.append(known[active])
    except PlanError:  # a run that is still going has not written the nodes that it chose
        return []
    return turns
