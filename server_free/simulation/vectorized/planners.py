"""Extracts the plan and the supported options from a strategy, for the vectorized simulation.

:func:`simulate` never starts the strategy. It only needs a *planner*: any object whose ``plan``
method returns a :class:`Plan`. Options that have no effect here get a warning or are rejected.
"""

from __future__ import annotations

import os
from dataclasses import asdict, dataclass, replace
from logging import WARNING
from typing import Protocol, runtime_checkable

from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.arrays.models import Signature
from flwr_gossip.server_free.arrays.roles import Roles, small_size
from flwr_gossip.server_free.compression.codec import NONE, Codec, coded_sizes, warn_if_useless
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.options import (
    ChosenOptions,
    OptionScope,
    check_run,
    refuse,
    warn_without_averages,
)
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.plans.custom import check_graph
from flwr_gossip.server_free.plans.searches import Search
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.support.logs import log

PEER_TIMEOUT = 10.0


class Planner(Protocol):
    """The interface that :func:`simulate` needs from a strategy, such as ``Gossip``."""

    def plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return the plan for ``num_nodes`` nodes and ``num_rounds`` rounds."""


class Searcher(Protocol):
    """The interface that :func:`simulate_search` needs from a strategy."""

    def search(self, num_nodes: int) -> Search | None:
        """Return the search over ``num_nodes`` nodes, None if the strategy does not search."""


@runtime_checkable
class _TracksChanges(Protocol):
    """The ``settings`` of this package's strategies, which cannot be imported here."""

    def changed(self) -> ChosenOptions:
        """Return the options that differ from their defaults."""


@dataclass(frozen=True, slots=True)
class Applied:
    """The strategy's options that are not part of the plan, and that :func:`simulate` applies."""

    seed: int = 0
    weighting: str = "equal"
    codec: str = NONE
    max_staleness: int = 0
    evaluate_every: int | None = None
    folder: str | os.PathLike[str] | None = None


@dataclass(frozen=True, slots=True)
class Checked:
    """A planner with a fixed plan, whose options :func:`applied_options` has already checked."""

    fixed_plan: Plan
    options: Applied

    def plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return the plan, which is already for these nodes and rounds."""
        return self.fixed_plan


def changed_settings(strategy: object) -> ChosenOptions | None:
    """Return the options chosen for a strategy of this package; None for any other planner."""
    settings = getattr(strategy, "settings", None)
    if not isinstance(settings, _TracksChanges):
        return None
    options: ChosenOptions = getattr(strategy, "_chosen", settings.changed)()
    return options


def search_of(strategy: object, num_nodes: int) -> Search | None:
    """Return the search of a :class:`Searcher`; None if the strategy does not search."""
    search = getattr(strategy, "search", None)
    return search(num_nodes) if callable(search) else None


def applied_options(
    strategy: object, network: Network | None, model: Signature, **arguments: object
) -> Applied:
    """Return the strategy's options that apply here, and warn of the ignored options.

    ``arguments`` holds the arguments of :func:`simulate` that share a name with an option.
    """
    if isinstance(strategy, Checked):
        return strategy.options
    changed = changed_settings(strategy)
    if changed is not None:
        options = dict(changed)
    else:  # a custom planner
        settings = getattr(strategy, "settings", None)
        names = ("seed", "max_staleness", "private")
        options = {name: value for name in names if (value := getattr(settings, name, None))}
    if isinstance(codec := getattr(strategy, "codec", None), Codec) and codec.text != NONE:
        options["codec"] = codec.text
    for name, value in arguments.items():
        if value == options.get(name):
            options.pop(name, None)  # the argument does what the option asks for
        elif value is not None:
            options[f"simulate's {name}"] = value
    if network is None and (seconds := arguments["peer_timeout"]) not in (None, PEER_TIMEOUT):
        log(WARNING, "peer_timeout is %r, which has no effect without a network.", seconds)
    scope = OptionScope.NO_NETWORK if network is None else OptionScope.NETWORK
    applied = check_run(options, OptionScope.SIMULATE, scope)
    codec_spec = applied.get("codec", NONE)
    arrays = parts.empty(model)
    sizes = coded_sizes(arrays, Roles(small=small_size(arrays)), (codec_spec, NONE))
    warn_if_useless(codec_spec, sizes[codec_spec], sizes[NONE])
    return Applied(**{name: applied[name] for name in applied.keys() & asdict(Applied())})


def plan_of(strategy: Planner | Plan, num_nodes: int, num_rounds: int) -> Plan:
    """Return the strategy's plan for these nodes; raise ``PlanError`` if it has none."""
    plan: object = None
    if isinstance(strategy, Plan):
        plan = replace(strategy, num_rounds=num_rounds)
    elif callable(getattr(strategy, "plan", None)) and not isinstance(strategy, type):
        if search_of(strategy, num_nodes) is not None:
            refuse({"num_active": "auto"}, OptionScope.SIMULATE)
        plan = strategy.plan(num_nodes, num_rounds)
    if not isinstance(plan, Plan):
        value: object = strategy
        actual = f"the class {value.__name__}" if isinstance(value, type) else type(value).__name__
        raise PlanError(
            "strategy must be Gossip(...), Teleportation(...), another object whose "
            f"plan(num_nodes, num_rounds) returns a Plan, or a Plan, got {actual}."
        )
    if plan.num_nodes != num_nodes:
        raise PlanError(f"the plan is for {plan.num_nodes} nodes, but the data are of {num_nodes}.")
    if plan.mixer:
        refuse({"mixer": plan.mixer.name}, OptionScope.SIMULATE)
    options = changed_settings(strategy) or {}
    check_graph(plan, options)
    warn_without_averages(plan, options)
    return plan
