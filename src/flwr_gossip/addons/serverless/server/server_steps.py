"""The steps of Flower's server optimizers, if the nodes take them.

If the ServerApp takes the step, the nodes pass its result on uncompressed: the optimizer would take
any rounding of it for a part of the next update.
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


def server_optimizer(traits: StrategyInfo) -> Algorithm | None:
    """Return the algorithm for the strategy's present attributes, or None if it only averages."""
    if not traits.has_optimizer:
        return None
    strategy, kind = traits.strategy, _BY_NAME[traits.base.__name__]
    found: Algorithm = kind(*(float(getattr(strategy, one.name)) for one in fields(kind)))
    return found


def check_no_moments(traits: StrategyInfo) -> None:
    """Raise ``PlanError`` if the strategy's optimizer has taken steps before."""
    for name in _MOMENTS:
        moments = vars(traits.strategy).get(name)
        if not is_unread(moments) and moments:
            raise PlanError(
                f"this {traits.name} has moments in {name} already, but the nodes begin with zero. "
                "Pass a new strategy object; to continue a run, use checkpoint= and resume=."
            )


def check_stepped(refusals: Refusals, round: int) -> None:
    """Stop unless the optimizer's own method asks for a mean, since the nodes step every mean."""
    if not _is_in_optimizer.get():
        refusals.refuse("averages replies without its optimizer", round, STEPS_AT_NODES)


@contextmanager
def without_steps(traits: StrategyInfo, refusals: Refusals) -> Iterator[None]:
    """Let the strategy only average during the block, and stop code that reads its state."""
    names = (
        ("configure_fit", "aggregate_fit")
        if traits.is_old
        else ("configure_train", "aggregate_train")
    )
    methods = {(traits.base, name): partial(_average, traits, name) for name in names}
    with ExitStack() as stack:
        stack.enter_context(own_methods(traits.strategy, methods))
        for name in vars(traits.strategy).keys() & _STATE:
            sealed = deferred(None, partial(_refuse, refusals, name), traits.is_old)
            stack.enter_context(patch.object(traits.strategy, name, sealed))
        yield


def _average(traits: StrategyInfo, name: str, _: object, *args: Any, **kwargs: Any) -> Any:
    token = _is_in_optimizer.set(True)
    try:
        return getattr(traits.averaging, name)(*args, **kwargs)
    finally:
        _is_in_optimizer.reset(token)


def _refuse(refusals: Refusals, name: str) -> NoReturn:
    refusals.refuse(f"reads its optimizer's {name}", 0, STEPS_AT_NODES)
