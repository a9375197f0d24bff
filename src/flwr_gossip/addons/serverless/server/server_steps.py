"""Moves the steps of Flower's server optimizers (FedAdam etc.) from the ServerApp to the nodes.

Under ``serverless``, the strategy is then patched to only average, and each mean carries the
optimizer's settings of that moment. If the ServerApp takes the step instead, the nodes forward its
result uncompressed, since the optimizer would mistake rounding errors for part of the next update.

A Flower strategy keeps its optimizer's state from one ``start`` to the next. So when a run ends,
one node sends its moments, which go into the strategy's own attributes. In a further run, the
ServerApp takes the steps with Flower's code. That run is refused if the state was lost, or if only
the nodes could take its steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import fields
from functools import partial
from inspect import signature
from typing import Any, NoReturn
from unittest.mock import patch
from weakref import WeakSet

import numpy as np
from flwr.app import ArrayRecord

from flwr_gossip.addons.bridge.arrays.deferred import (
    content_in,
    deferred,
    has_numbers_of,
    is_unread,
    record_of,
)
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
from flwr_gossip.server_free.flower_internals import content_of, old, record_with, to_record
from flwr_gossip.server_free.plans import holders
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.values.order import Task

_BY_NAME = {kind.__name__: kind for kind in (FedAvgM, FedAdam, FedYogi, FedAdagrad)}

_MOMENTS = ("momentum_vector", "m_t", "v_t")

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


class NodeSteps:
    """Stands in for the optimizer of a strategy while the nodes take its steps.

    The attribute in which Flower's class keeps the model gets a lazy copy. The moments are sealed.

    Attributes
    ----------
    on_step : callable, optional
        Gets the optimizer whose step the nodes are to take towards the latest mean.
        It is None in a planned run, whose nodes are ahead of the strategy.
    """

    def __init__(self, info: StrategyInfo, refusals: Refusals) -> None:
        self.on_step: Callable[[Algorithm], None] | None = None
        self._info = info
        self._refusals = refusals
        self._planned = server_optimizer(info)
        self._is_adaptive = isinstance(self._planned, FedAdagrad)
        # These classes take the model from each configure_train, and the others from each step.
        self._keeps_sent_model = self._is_adaptive and not info.is_old
        self._model_name = "current_arrays"
        if info.is_old:
            self._model_name = "current_weights" if self._is_adaptive else "initial_parameters"
        self._seals: dict[str, Any] = {}
        self._load_model: Callable[[], Any] = partial(self._refuse_read, self._model_name)
        self._shown: Any = None  # the value of the model's attribute
        self._copy: Any = None  # the lazy content in that value

    @contextmanager
    def patched(self, is_resumed: bool) -> Iterator[None]:
        """Let the strategy only average within the block."""
        info = self._info
        step = "fit" if info.is_old else "train"
        methods = {
            (info.base, f"configure_{step}"): partial(self._configure, f"configure_{step}"),
            (info.base, f"aggregate_{step}"): partial(self._aggregate, f"aggregate_{step}"),
        }
        with ExitStack() as stack:
            stack.enter_context(own_methods(info.strategy, methods))
            for name in vars(info.strategy).keys() & _MOMENTS:
                self._seals[name] = deferred(None, partial(self._refuse_read, name), info.is_old)
                stack.enter_context(patch.object(info.strategy, name, self._seals[name]))
            first_model = getattr(info.strategy, self._model_name)
            stack.callback(setattr, info.strategy, self._model_name, first_model)
            if is_resumed:  # the attribute has the model of round 0
                self._show()
            yield

    def check(self, round: int) -> None:
        """Refuse if the project's code has made a change that the nodes cannot follow."""
        strategy, optimizer = self._info.strategy, server_optimizer(self._info)
        if optimizer is None or (optimizer != self._planned and not self.on_step):
            self._refusals.refuse("changes the settings of its optimizer", round, STEPS_AT_NODES)
        changed = [
            name for name, seal in self._seals.items() if getattr(strategy, name) is not seal
        ]
        if self._has_other_model():
            changed.append(self._model_name)
        for name in changed:
            self._refusals.refuse(f"changes its optimizer's {name}", round, STEPS_AT_NODES)

    def before_checkpoint(self, round: int) -> None:
        """Replace the copy of the model, so that a checkpoint stores it if other code has kept it.

        A checkpoint leaves out the lazy contents without a ``model``, since the nodes have these.
        """
        self.check(round)
        if self._copy is not None:
            self._copy.model = self._model_name
            self._show()

    def release(self) -> None:
        """Drop the copy of the model, which the run would otherwise fetch before it ends."""
        self._load_model = partial(self._refuse_read, self._model_name)
        self._show()

    def _configure(self, name: str, _: object, *args: Any, **kwargs: Any) -> Any:
        method = getattr(self._info.averaging, name)
        _, round, model, *_ = signature(method).bind(*args, **kwargs).arguments.values()
        self.check(round)
        self._follow(model)
        return method(*args, **kwargs)

    def _aggregate(self, name: str, _: object, *args: Any, **kwargs: Any) -> Any:
        method, info = getattr(self._info.averaging, name), self._info
        _, round, *_ = signature(method).bind(*args, **kwargs).arguments.values()
        optimizer = server_optimizer(info)
        token = _is_in_optimizer.set(True)
        try:
            mean, metrics = method(*args, **kwargs)
        finally:
            _is_in_optimizer.reset(token)
        self.check(round)
        # The function for the metrics may have changed the settings. Only the old FedAvgM takes its
        # step before it calls that function.
        if self._is_adaptive or not info.is_old:
            optimizer = server_optimizer(info)
        if mean is not None and optimizer and self.on_step:
            self.on_step(optimizer)
        if mean is not None and not self._keeps_sent_model:
            self._follow(mean)
        return mean, metrics

    def _follow(self, model: Any) -> None:
        """Put a lazy copy of an ``ArrayRecord`` or of ``Parameters`` into the model's attribute."""
        is_old = self._info.is_old
        content = model.tensors if is_old else content_of(model)
        if self.on_step and is_unread(content):
            self._load_model = content.load
        elif self.on_step:
            self._load_model = partial(content_in, record_of(content), is_old)
        self._show()

    def _show(self) -> None:
        """Set the model's attribute, in the form that Flower's class gives it."""
        is_old = self._info.is_old
        load = partial(_arrays_of, self._load_model) if self._is_adaptive else self._load_model
        self._copy = deferred(None, load, is_old)
        if self._is_adaptive:
            self._shown = self._copy
        elif is_old:
            self._shown = old.Parameters(self._copy, "numpy.ndarray")
        else:
            self._shown = record_with(self._copy)
        setattr(self._info.strategy, self._model_name, self._shown)

    def _has_other_model(self) -> bool:
        """Return whether the next step would start from a model that the project has changed."""
        if self._copy is None or self._keeps_sent_model:
            return False
        model = getattr(self._info.strategy, self._model_name)
        if model is self._shown and is_unread(self._copy):
            return False
        if model is None:
            return True
        if self._info.is_old:
            model = ArrayRecord(list(model)) if self._is_adaptive else record_of(model.tensors)
        return not has_numbers_of(model, record_of(self._load_model()))

    def _refuse_read(self, name: str) -> NoReturn:
        self._refusals.refuse(f"reads its optimizer's {name}", 0, STEPS_AT_NODES)


def _arrays_of(load: Callable[[], Any]) -> Any:
    """Return a content's arrays as Flower's adaptive optimizers keep them: a dict, or a list."""
    content = load()
    arrays = {name: array.numpy() for name, array in record_of(content).items()}
    return arrays if isinstance(content, Mapping) else list(arrays.values())
