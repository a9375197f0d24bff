"""The algorithms that take the steps of Flower's server optimizers at the nodes."""

from __future__ import annotations

from dataclasses import fields

from ...server_free.algorithms import Algorithm
from ...server_free.algorithms.server_optimizers import FedAdagrad, FedAdam, FedAvgM, FedYogi
from ...server_free.errors import PlanError
from .traits import Traits

_BY_NAME = {kind.__name__: kind for kind in (FedAvgM, FedAdam, FedYogi, FedAdagrad)}


def server_optimizer(traits: Traits) -> Algorithm | None:
    """Return the algorithm for the strategy's present attributes, or None if it only averages."""
    strategy, kind = traits.strategy, _BY_NAME.get(traits.base.__name__)
    if kind is None or (kind is FedAvgM and not strategy.server_opt):
        return None
    for name in ("momentum_vector", "m_t", "v_t"):
        if vars(strategy).get(name):
            raise PlanError(
                f"this {traits.name} has moments in {name} already, but the nodes begin with zero. "
                "Pass a new strategy object; to continue a run, use checkpoint= and resume=."
            )
    found: Algorithm = kind(*(float(getattr(strategy, one.name)) for one in fields(kind)))
    return found
