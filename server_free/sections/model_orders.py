"""The model that an order is about, if a project's strategy decides on it and not the plan."""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, NamedTuple

import msgspec

from flwr_gossip.server_free.arrays.layouts import Names

INITIAL_NUMBER = 0


COPIES = 2
"""Nodes of a deployment that store a model which they cannot compute, so that one may die."""

MOST_HOLDERS = 4
"""Nodes that are asked for an ordered model before it counts as lost."""


class Update(msgspec.Struct, frozen=True, kw_only=True):
    """The change that a node's training has made to its model, as kept for ``wait_for``."""

    round: int
    """That of the training."""
    arrived: int
    """The round in which the node has replied."""
    place: int
    """Which of the two updates at the node's peer it is."""
    examples: float

    def delay(self, round: int) -> int:
        """Return the rounds that its training has missed, or the next one has, if that is more."""
        return max(self.arrived - self.round, round - self.arrived)


class ModelAtNodes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A model that the nodes have, or can compute. The default is the initial model."""

    number: int = INITIAL_NUMBER
    """Tells the models of a training apart."""
    round: int = 0
    weights: dict[int, float] = {}
    """Slot -> the weight of its trained model of ``round``; empty unless this is their mean."""
    holders: tuple[int, ...] = ()
    """The nodes whose peers have it. Without any, it is computed."""
    stored: int = 0
    """The round under which they have stored it."""
    names: Names = ()
    """Those of its :class:`.ArrayLayout`."""
    stand_ins: dict[int, Update | None] = {}
    """In a mean: the slot of each late node -> the update that stands in for its model, if any."""
    start: ModelAtNodes | None = None
    """With ``stand_ins``: the model from which ``round`` began, to which these are added."""
    catch_up: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    """With ``stand_ins``: the factor c of :mod:`.stale_updates`. Below 1, it needs their models."""

    @property
    def included_slots(self) -> set[int]:
        """The slots whose trained models are in it."""
        return {slot for slot, weight in self.weights.items() if weight}

    def without(self, slots: Collection[int]) -> ModelAtNodes:
        """Return the mean of the other slots' models; without any, it cannot be computed."""
        if not slots:
            return self
        weights = {slot: 0.0 if slot in slots else one for slot, one in self.weights.items()}
        return msgspec.structs.replace(self, weights=weights if any(weights.values()) else {})


class Vote(NamedTuple):
    """The ServerApp's decision on an ordered mean; the default is that no node lacked a model."""

    absent: frozenset[int] = frozenset()
    """The slots whose models the mean does without from now on."""
    holders: frozenset[int] = frozenset()
    """Nodes that have stored it."""
    outvoted: frozenset[int] = frozenset()
    """The nodes that have stored another average under its id."""
    diverged: frozenset[int] = frozenset()
    """The nodes that have done the work of the order with another average."""


class ModelOrder(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Tells the nodes of an order how they get its model, and which of them keep it."""

    model: ModelAtNodes = ModelAtNodes()
    averagers: tuple[int, ...] = ()
    """Slot -> the node that averages its part, or -1. Empty if one node computes the whole mean."""
    parents: dict[int, int] = {}
    """Node -> the node of the same order that passes the model on to it."""
    keepers: frozenset[int] = frozenset()
    """They store the model under the last round of the order."""
    upload: int = 0
    """If set, the arrays in the message replace the model's, and the result has this number."""
    change_from: int = -1
    """The node that may send the mean as a change, since the ServerApp has its round's start."""
    update_places: dict[int, int] = {}
    """Node -> the :attr:`Update.place` for the update of its training, if it is to keep that."""

    @property
    def is_initial(self) -> bool:
        """True if the order is about the initial model."""
        return self.model.number == INITIAL_NUMBER and not self.upload
