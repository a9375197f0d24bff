"""Searches for Teleportation's best number of active nodes, in the vectorized simulation.

Y. Takezawa, S. U. Stich, ICLR 2025, arXiv:2501.15259, Algorithm 2. Each *candidate* is a training
with one such number, and the best validation metric wins. In a deployment, a *pass* trains several
candidates at the same time, on disjoint nodes. They never exchange models, so here they run one
after another, with the same nodes, batches and results. If one diverges, the others are not
affected.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import product
from typing import Any

from torch import nn

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.plans.searches import Search
from flwr_gossip.server_free.schedules import Schedule
from flwr_gossip.server_free.support.validation import check_int, check_number
from flwr_gossip.server_free.topologies import from_spec

from .batched import BatchedModel, LossFunction
from .evaluator import Evaluator, Metric, mean_model
from .history import SimulationResult
from .node_data import NodeData, Pair
from .planners import Checked, Searcher, applied_options, search_of
from .simulate import simulate


@dataclass(frozen=True, slots=True)
class SimulatedTrial:
    """One candidate: its validation metric (NaN if it diverged) and its training."""

    num_active: int
    learning_rate: float
    value: float
    result: SimulationResult


@dataclass(frozen=True, slots=True)
class SearchOutcome:
    """All candidates in the order of the passes, and the best of them."""

    best: SimulatedTrial
    trials: tuple[SimulatedTrial, ...]


@dataclass(frozen=True, slots=True)
class _Part:
    """The schedule of one candidate: its slots in the schedule of the whole pass."""

    whole: Schedule
    first_slot: int
    num_slots: int
    num_nodes: int

    def active(self, round: int, live: Sequence[int] | None = None) -> tuple[int, ...]:
        return self.whole.active(round, live)[self.first_slot : self.first_slot + self.num_slots]


def simulate_search(
    model: nn.Module,
    loss: LossFunction,
    data: NodeData | Sequence[Pair],
    strategy: Searcher | Search,
    *,
    num_rounds: int,
    learning_rates: Sequence[float] | None = None,
    validation_data: Pair,
    metric: Metric | None = None,
    maximize: bool | None = None,
    **settings: Any,
) -> SearchOutcome:
    """Find the best number of active nodes, and the best learning rate if several are given.

    Parameters
    ----------
    model, loss, data, num_rounds, **settings
        As in :func:`simulate`. Each candidate is trained for ``num_rounds`` rounds.
    strategy : TeleportationSearch, Teleportation("auto") or Search
        Defines the candidates and their topology.
    learning_rates : sequence of float, optional
        One or more. Every candidate is trained with each of them. By default the strategy's.
    validation_data : (inputs, targets)
        The candidate with the best metric on these data wins. Its metric is that of the mean
        of its slots' models; with the strategy's ``final_average=False``, it is the mean of the
        slots' metrics, as in the paper.
    metric : callable, optional
        ``(outputs, targets) -> number``; by default the loss. The strategy's own ``metric`` cannot
        be used: it is the name of a metric that Flower clients report, and there are none here.
    maximize : bool, optional
        True if the largest value of ``metric`` wins, and False if the smallest does. ``metric``
        requires it, here or in the strategy.

    Returns
    -------
    SearchOutcome
        A candidate that diverged has the value NaN. It is chosen only if all of them diverged.

    Raises
    ------
    PlanError
        If the strategy does not search, there is no learning rate or the metric is ambiguous, and
        as in :func:`simulate`.
    ModelError
        If the metric is not a number on the validation data, and as in :func:`simulate`.
    """
    node_data = data if isinstance(data, NodeData) else NodeData.from_pairs(data)
    search = _search(strategy, node_data.num_nodes)
    rounds = check_int("num_rounds", num_rounds)
    if learning_rates is None:
        learning_rates = getattr(strategy, "learning_rates", ())
    if not isinstance(learning_rates, Iterable):
        raise PlanError(
            "learning_rates must be a list of numbers, "
            f"got {learning_rates!r}: write [{learning_rates!r}]."
        )
    rates = tuple(learning_rates)
    if not rates:
        raise PlanError("learning_rates must have at least 1 entry, got 0.")
    for rate in rates:
        check_number("each of learning_rates", rate)
    if maximize is None:
        maximize = getattr(strategy, "maximize", None)
    metric_name = getattr(strategy, "metric", None) or "loss"
    if metric is None and (maximize or metric_name != "loss"):
        goal = "the largest loss" if metric_name == "loss" else f"the strategy's {metric_name!r}"
        raise PlanError(
            f"metric is None, which selects the smallest loss, not {goal}: pass metric=a function "
            "(outputs, targets) -> number, and say with maximize whether larger is better."
        )
    if metric is not None and maximize is None:
        raise PlanError(
            "metric is given, but maximize is None: add maximize=True if larger values are "
            "better, or maximize=False if smaller ones are."
        )
    batched = BatchedModel(model, loss, settings.get("device"))
    evaluator = Evaluator(batched, "validation_data", validation_data, {"metric": metric or loss})
    shared = {name: settings.get(name) for name in ("evaluate_every", "folder", "peer_timeout")}
    averages = getattr(getattr(strategy, "settings", None), "final_average", True)
    options = applied_options(
        strategy,
        settings.get("network"),
        batched.layout.signature,
        final_average=averages,
        **shared,
    )
    trials = []
    for rate, search_pass in product(rates, search.passes(rounds)):
        for trial in search_pass.candidates:
            topology = from_spec(search.topology, trial.num_active)
            schedule = _Part(
                search_pass.plan.schedule, trial.first_slot, trial.num_active, search.num_nodes
            )
            plan = Plan(topology, schedule, rounds, algorithm=search.algorithm)
            planner = Checked(plan, options)
            result = simulate(
                model, loss, node_data, planner, num_rounds=rounds, learning_rate=rate, **settings
            )
            value = math.nan
            if result.diverged_at is None:
                models = batched.layout.padded(result.models)
                ranked = mean_model(models, result.shares)[None] if averages else models
                value = float(evaluator.slots(ranked)["metric"].mean())
            trials.append(SimulatedTrial(trial.num_active, rate, value, result))
    sign = -1.0 if maximize else 1.0
    best = min(trials, key=lambda t: sign * t.value if math.isfinite(t.value) else math.inf)
    return SearchOutcome(best, tuple(trials))


def _search(strategy: Searcher | Search, num_nodes: int) -> Search:
    search = strategy if isinstance(strategy, Search) else search_of(strategy, num_nodes)
    if search is None:
        raise PlanError(
            "strategy must be TeleportationSearch, Teleportation('auto') or a Search, "
            f"got {strategy!r}. Run other strategies with simulate()."
        )
    if search.num_nodes != num_nodes:
        raise PlanError(
            f"the search is over {search.num_nodes} nodes, the data are of {num_nodes}."
        )
    return search
