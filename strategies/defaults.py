"""Chooses the weights, the graph and the global averages that the user has left open.

Without a topology, Gossip and Teleportation are set up to give FedAvg's objective. Naming one asks
for the papers' algorithm on that graph:

| line | weights | graph | global averages |
|---|---|---|---|
| ``Gossip()`` | by examples | pairs; complete if code selects nodes | about ten |
| ``Teleportation(k)`` | by examples | complete | in every round |
| with a topology | equal; by examples with ``strategy=`` | as named | none |

An explicit option takes precedence. Weights and averages are decided separately, and each gives way
to an option or a graph that rules it out.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from flwr_gossip.server_free.arrays.weighting import EQUAL, EXAMPLES
from flwr_gossip.server_free.compression import Codec
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.options import ChosenOptions, obstacle_to_averages, refuse
from flwr_gossip.server_free.topologies import Topology, from_spec
from flwr_gossip.server_free.topologies.specs import LAZY

from .settings import ONE_PEER, DefaultSpec, Settings

Period = int | Literal["auto"] | None

COMPLETE = "complete"
PAIRS = "base-graph:1"

BY_SIZE = DefaultSpec(COMPLETE)
"""Stands for "complete" with up to ``MAX_COMPLETE`` nodes, and for ``GROUPS`` with more."""
MAX_COMPLETE = 32
GROUPS = "base-graph:3"

_AS_FEDAVG = "Without a named topology, the defaults follow FedAvg"
_NAMED = "A topology is named"
_AS_PAPERS = f"{_NAMED}, so this is the published algorithm"


@dataclass(frozen=True, slots=True)
class Line:
    """The user's call of Gossip or Teleportation, or of a subclass."""

    settings: Settings
    options: ChosenOptions
    """The options that are not at their defaults, and the user's own rules."""
    given: Collection[str]
    """The names of the options in the call, also of those that have their default value."""
    topology: str | Topology | None
    teleports: bool
    has_strategy: bool
    selects: bool
    """True if the user's code may keep nodes from training."""
    has_own_plan: bool
    """True if a search or an overridden ``plan`` has the last word on the graph."""


@dataclass(frozen=True, slots=True)
class Defaults:
    """The result of :func:`choose_defaults`."""

    weighting: str
    topology: str | Topology
    average_every: Period
    """Applies if that option is not given, and no other one rules out periodic averages."""
    reason: str
    """Says in the log which case applies; "" if options have decided."""


def choose_defaults(line: Line) -> Defaults:
    """Return the weights, the graph and the averages for a line; see the module's table."""
    is_open = line.topology is None and not line.has_own_plan
    weighting = line.settings.weighting
    if "weighting" not in line.given:
        is_wanted = is_open or (line.has_strategy and not line.has_own_plan)
        weighting = EXAMPLES if is_wanted and _can_weigh(line) else EQUAL

    average_every: Period = None
    if is_open and "average_every" not in line.given:
        average_every = 1 if line.teleports else "auto"
    if line.topology is not None:
        is_published = weighting == EQUAL and not line.settings.average_every
        return Defaults(weighting, line.topology, None, _AS_PAPERS if is_published else _NAMED)

    is_averaged = is_open and bool(average_every or line.settings.average_every)
    is_averaged = is_averaged and not obstacle_to_averages(line.options)
    is_weighted = weighting == EXAMPLES
    topology = _graph(line, is_weighted, is_averaged)
    return Defaults(weighting, topology, average_every, _AS_FEDAVG if is_weighted else "")


def _can_weigh(line: Line) -> bool:
    """Return whether the options and the graph allow weights by examples."""
    options = {**line.options, "weighting": EXAMPLES}
    topology = line.topology
    if topology and line.teleports:
        options["Teleportation's topology"] = topology
    elif isinstance(topology, Topology):
        options["topology"] = topology
    elif topology and ":" not in topology.replace(f"{LAZY}:", ""):  # others are all symmetric
        # The number of nodes is still open, and the smallest directed graphs are symmetric.
        with suppress(PlanError):
            options["topology"] = from_spec(topology, num_nodes=8)
    try:
        refuse(options, only="weighting")
    except PlanError:
        return False
    return True


def _graph(line: Line, is_weighted: bool, is_averaged: bool) -> str:
    """Return the spec for a line without a topology, before the number of nodes is known."""
    settings = line.settings
    sends_updates = Codec(settings.codec).sends_updates
    if settings.wait_for < 1 or settings.secure:
        return COMPLETE
    if line.teleports:  # its slots change their weights in each round, which no sparse rule follows
        return COMPLETE if is_weighted or is_averaged or sends_updates else str(ONE_PEER)
    if settings.robust:
        return robust_spec(settings.robust)
    if settings.needs_fixed_neighbours:
        return COMPLETE if settings.overlap else "ring"  # overlap diverges on most rings
    if not (is_weighted or is_averaged or sends_updates):
        return str(ONE_PEER)
    # A sparse graph loses an update if all nodes that have mixed it sit out the next round.
    if sends_updates or line.selects:
        return COMPLETE
    # Large sites rarely meet in pairs, so pairs need the averages.
    return PAIRS if is_averaged else BY_SIZE


def robust_spec(robust: int) -> str:
    """Return a topology for ``robust`` Byzantine neighbours. An even degree fits any size."""
    return f"random-regular:{2 * robust + 2}"
