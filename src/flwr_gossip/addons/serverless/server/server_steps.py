"""Moves the steps of Flower's server optimizers (FedAdam etc.) from the ServerApp to the nodes.

Under ``serverless``, the strategy is then patched to only average, and may not read its optimizer's
state. If the ServerApp takes the step instead, the nodes forward its result uncompressed, since the
optimizer would mistake rounding errors for part of the next update.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import fields
from functools import partial
from typing import Any, NoReturn
from unittest.mock import patch

from flwr_gossip.server_free.algorithms import Algorithm
from flwr_gossip.server_free.algorithms.server_optimizers import (
    FedAdagrad,
    FedAdam,
    FedAvgM,
    FedYogi,
)
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.strategies.bridge.arrays.deferred import deferred, is_unread
from flwr_gossip.strategies.bridge.arrays.patches import own_methods
from flwr_gossip.strategies.bridge.refusals import Refusals
from flwr_gossip.strategies.bridge.strategy_info import StrategyInfo

_BY_NAME = {kind.__name__: kind for kind in (FedAvgM, FedAdam, FedYogi, FedAdagrad)}

_MOMENTS = ("momentum_vector", "m_t", "v_t")
_STATE = ("current_arrays", "current_weights", *_MOMENTS)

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


def check_no_moments(info: StrategyInfo) -> None:
    """Raise ``PlanError`` if the strategy's optimizer has taken steps before."""
    for name in _MOMENTS:
        moments = vars(info.strategy).get(name)
        if not is_unread(moments) and moments:
            raise PlanError(
                f"this {info.name} has moments in {name} already, but the nodes begin with zero. "
                "Pass a new strategy object; to continue a run, use checkpoint= and resume=."
            )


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
