"""Moves the steps of Flower's server optimizers (FedAdam etc.) from the ServerApp to the nodes.

Under ``serverless``, the strategy is then patched to only average, and may not read its optimizer's
state. If the ServerApp takes the step instead, the nodes forward its result uncompressed, since the
optimizer would mistake rounding errors for part of the next update.

A Flower strategy keeps its optimizer's state from one ``start`` to the next. So when a run ends,
one node sends its moments, which go into the strategy's own attributes. In a further run, the
ServerApp takes the steps with Flower's code. That run is refused if the state was lost, or if only
the nodes could take its steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import fields
from functools import partial
from typing import Any, NoReturn
from unittest.mock import patch
from weakref import WeakSet

import numpy as np

from flwr_gossip.addons.bridge.arrays.deferred import deferred, is_unread
from flwr_gossip.addons.bridge.arrays.patches import own_methods
from flwr_gossip.addons.bridge.refusals import Refusals
from flwr_gossip.addons.bridge.strategy_info import StrategyInfo
from flwr_gossip.server_free.algorithms import Algorithm
from flwr_gossip.server_free.algorithms.server_optimizers import (
    FedAdagrad,
    FedAdam,
    FedAvgM,
    FedYogi,
)
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import old, to_record
from flwr_gossip.server_free.plans import holders
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.values.order import Task

_BY_NAME = {kind.__name__: kind for kind in (FedAvgM, FedAdam, FedYogi, FedAdagrad)}

_STATE = ("current_arrays", "current_weights", "momentum_vector", "m_t", "v_t")

_MAX_TRIES = 3
"""How many nodes are asked for the moments."""

WITHOUT_STATE: WeakSet[Any] = WeakSet()
"""The strategy objects that lack the state of the steps which nodes have taken for them."""

_is_in_optimizer = ContextVar("is_in_optimizer", default=False)

STEPS_AT_NODES = (
    "The nodes take the steps of its optimizer, so they cannot follow. The ServerApp takes them "
    "for a subclass that overrides a method, in a run without a checkpoint."
)


def server_optimizer(info: StrategyInfo) -> Algorithm | None:
    """Return the strategy's optimizer with its current settings, or None if it only averages."""
    if not info.has_optimizer:
        return None
    strategy, kind = info.strategy, _BY_NAME[info.base.__name__]
    optimizer: Algorithm = kind(*(float(getattr(strategy, field.name)) for field in fields(kind)))
    return optimizer


def has_state(info: StrategyInfo) -> bool:
    """Return whether the strategy's optimizer would go on from the steps of an earlier run."""
    # FedAvgM of the old API resets its momentum in round 1. The newer one ignores further initial
    # arrays in its first step, which therefore depends on the earlier run even without momentum.
    is_momentum = info.base.__name__ == "FedAvgM"
    state = vars(info.strategy).get("current_arrays" if is_momentum else "m_t")
    return info.has_optimizer and not is_unread(state) and bool(state)


def check_state(info: StrategyInfo, needs_nodes: str) -> None:
    """Raise ``PlanError`` unless a new run can begin with the state of the strategy's optimizer.

    ``needs_nodes`` names the option with which only the nodes can take the steps, if any.
    """
    if info.strategy in WITHOUT_STATE:
        raise PlanError(
            f"this {info.name} has trained before, but the state of its optimizer was left at the "
            "nodes. To continue a run, use checkpoint= and resume=. To begin with moments of zero, "
            "pass a new strategy object."
        )
    if needs_nodes and has_state(info):
        raise PlanError(
            f"the optimizer of this {info.name} has the state of an earlier run, but with "
            f"{needs_nodes} the nodes take its steps, and begin with moments of zero. Train all "
            "rounds in one run, or pass a new strategy object."
        )


def fetch_moments(run: TrainingRun, ask: Callable[[set[int]], Answers]) -> tuple[Model, ...]:
    """Return the final moments, or none. ``ask`` requests them from a node not yet tried."""
    tried: set[int] = set()
    for _ in range(_MAX_TRIES):
        if run.roster.live <= tried:
            break
        answers = ask(tried)
        for reported in answers.reports.values():
            if reported.moments and not reported.report.failure:
                return reported.moments
        tried.update(answers.recipients)
    return ()


def ask_holder(run: TrainingRun, tried: set[int]) -> Answers:
    """Ask a node of a planned run's last round, which was not ``tried``, for its moments."""
    slots = holders(run.state.plan, run.state.last)
    nodes = sorted(slots.keys() & run.roster.live - tried)
    if not nodes:
        return Answers()
    return run.request({nodes[0]: Task(slot=slots[nodes[0]], moments=True)})


def restore_state(info: StrategyInfo, run: TrainingRun, moments: Sequence[Model]) -> None:
    """Give the strategy the attributes that Flower's code would have after the run's steps."""
    strategy, record = info.strategy, run.state.result.arrays
    model = {name: array.numpy() for name, array in record.items()}
    pairs = run.state.layout(run.spec).pairs(moments[0])
    # Private arrays are empty at the nodes, and take no step.
    momentum, *scales = (
        {
            alias: moment[name] if moment[name].size else np.zeros_like(model[alias])
            for alias, name in pairs
        }
        for moment in moments
    )
    if scales:
        squares = {
            n: np.square(a, dtype=np.result_type(a, np.float32)) for n, a in scales[0].items()
        }
        state = {"current_weights" if info.is_old else "current_arrays": model}
        for name, arrays in (state | {"m_t": momentum, "v_t": squares}).items():
            setattr(strategy, name, list(arrays.values()) if info.is_old else arrays)
    else:
        if strategy.server_momentum > 0:  # Flower's is a sum of x - mean, and ours of mean - x
            strategy.momentum_vector = [np.negative(array) for array in momentum.values()]
        if info.is_old:
            strategy.initial_parameters = old.ndarrays_to_parameters(list(model.values()))
        else:
            strategy.current_arrays = to_record(model)
    WITHOUT_STATE.discard(strategy)


def check_stepped(refusals: Refusals, round: int) -> None:
    """Refuse a mean requested outside the optimizer, since the nodes take a step on every mean."""
    if not _is_in_optimizer.get():
        refusals.refuse("averages replies without its optimizer", round, STEPS_AT_NODES)


@contextmanager
def without_steps(info: StrategyInfo, refusals: Refusals) -> Iterator[None]:
    """Patch the strategy to only average within the block, and refuse reads of its state."""
    names = (
        ("configure_fit", "aggregate_fit")
        if info.is_old
        else ("configure_train", "aggregate_train")
    )
    methods = {(info.base, name): partial(_average, info, name) for name in names}
    with ExitStack() as stack:
        stack.enter_context(own_methods(info.strategy, methods))
        for name in vars(info.strategy).keys() & _STATE:
            sealed = deferred(None, partial(_refuse, refusals, name), info.is_old)
            stack.enter_context(patch.object(info.strategy, name, sealed))
        yield


def _average(info: StrategyInfo, name: str, _: object, *args: Any, **kwargs: Any) -> Any:
    token = _is_in_optimizer.set(True)
    try:
        return getattr(info.averaging, name)(*args, **kwargs)
    finally:
        _is_in_optimizer.reset(token)


def _refuse(refusals: Refusals, name: str) -> NoReturn:
    refusals.refuse(f"reads its optimizer's {name}", 0, STEPS_AT_NODES)
