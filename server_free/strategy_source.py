"""Decides from its source whether a strategy only averages, so that it can do without a server."""

from __future__ import annotations

from typing import Any

from .errors import PlanError

SUPPORTED = (
    "FedAvg",
    "FedProx",
    "FaultTolerantFedAvg",
    "FedOpt",
    "FedAvgM",
    "FedAdam",
    "FedYogi",
    "FedAdagrad",
)
"""Flower's strategies, of either API, that ``serverless`` runs."""

INSTEAD = (
    "Keep this strategy, or use Gossip: robust=1 tolerates false models, and algorithm=... changes "
    "what the nodes exchange."
)


def check_live(kind: type[Any]) -> None:
    """Raise ``PlanError`` unless objects of the class ``kind`` only average the nodes' models."""
    base = next(one for one in kind.__mro__ if one.__module__.startswith("flwr."))
    if base.__name__ not in SUPPORTED:
        raise PlanError(f"{kind.__name__} does not aggregate as FedAvg does. {INSTEAD}")
