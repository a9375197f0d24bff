"""Maps names to the wrappers with which ``flwr-gossip compare`` runs a strategy without a server.

A trial uses them to build its candidate (a strategy with its settings). :func:`is_refused` checks
beforehand that they accept the candidate's options, and :func:`has_masks` whether they mask.
"""

from __future__ import annotations

from typing import Any

from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
    FedAvgM,
)

from flwr_gossip.addons.serverless.function import serverless
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.strategies.bridge.strategy_info import Setting
from flwr_gossip.strategies.gossip import Gossip
from flwr_gossip.strategies.settings import Settings
from flwr_gossip.strategies.teleportation import Teleportation
from flwr_gossip.strategies.values.spec import why_unmasked

from .values import COMPLETE, Candidate, StrategyFacts, call_of, fraction_for

WRAPPERS: dict[str, Any] = {
    f.__qualname__: f for f in (serverless, Gossip, Teleportation, Teleportation.for_devices)
}
"""By the names that :func:`.call_of` returns."""


def has_masks(strategy: StrategyFacts, candidate: Candidate, num_nodes: int) -> bool:
    """Return True if a candidate masks the updates, given peers with TLS."""
    if candidate.has_server:
        return False
    if candidate.is_converted and strategy.written:
        return strategy.has_masks
    if strategy.kept.get("secure"):
        return True
    name, arguments = call_of(strategy, candidate, num_nodes)
    if name != "serverless":
        return False
    topology = arguments.pop("topology", COMPLETE)
    return not why_unmasked(Settings(**arguments | strategy.kept), topology, has_tls=True)


def is_refused(strategy: StrategyFacts, candidate: Candidate, num_nodes: int) -> bool:
    """Return True if the run of a candidate without a server would not start.

    The project's strategy exists only in a trial, so one of Flower's with the same traits is
    wrapped and planned in its place.
    """
    fraction = fraction_for(candidate.active or strategy.num_active, num_nodes)
    similar: Any = FedAvg(fraction_train=fraction)
    if strategy.is_adaptive:
        similar = FedAdam(fraction_train=fraction)
    elif strategy.has_optimizer:
        similar = FedAvgM(fraction_train=fraction, server_momentum=0.5)
    if strategy.has_central_dp:
        similar = DifferentialPrivacyServerSideFixedClipping(similar, 1.0, 1.0, num_nodes)
    name, arguments = call_of(strategy, candidate, num_nodes)
    try:
        wrapped = WRAPPERS[name](strategy=similar, **arguments | strategy.kept)
        wrapped._new_run(Setting(has_network=True))._whole_plan(num_nodes, strategy.num_rounds)
    except PlanError:
        return True
    return False
