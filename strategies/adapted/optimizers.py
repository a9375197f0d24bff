"""The algorithms that take the steps of Flower's server optimizers at the nodes."""

from __future__ import annotations

from ...server_free.algorithms import Algorithm
from ...server_free.errors import PlanError
from .traits import Traits


def server_optimizer(traits: Traits) -> Algorithm | None:
    """Return the algorithm for the strategy's present attributes, or None if it only averages."""
    if traits.base.__name__ in ("FedAvgM", "FedAdam", "FedYogi", "FedAdagrad"):
        raise PlanError(f"the nodes cannot take the steps of {traits.base.__name__}; use FedAvg.")
    return None
