"""The :class:`Averaging` interface through which a client publishes and mixes, and its value types.

:class:`.Exchange` calls the run's implementation, such as whole-model gossip or a secure sum.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple, Protocol

import numpy as np
from msgspec import Struct

from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.messages import Findings, MissingModel, StaleModel
from flwr_gossip.server_free.peers.types import Traffic

from .fetcher import LatestPublication
from .metadata import NO_METADATA, NOTHING_RECEIVED, ModelMetadata, ReceivedMetadata


class MixingScope(Enum):
    """Which nodes mix a round at the same time as this node, and can therefore share the work."""

    NEXT_HOLDERS = auto()
    HOLDERS = auto()
    """The round's own holders, at the end of their segment."""
    ALONE = auto()


class Mixed(Struct, frozen=True):
    """The result of mixing the models of a round for one slot. Only ``model`` has arrays."""

    model: dict[str, np.ndarray]
    """The mixed model z, with the arrays that travel beside it.

    The dict belongs to the caller, who may clear it to free the arrays.
    """
    next_round: int
    """The round to train. A node that has fallen behind joins the round of its neighbours."""
    clipped: Sequence[int] = ()
    """The nodes whose models were clipped by more than half of their distance."""
    stale: Sequence[StaleModel] = ()
    """The models of other rounds that were used instead of this round's."""
    missing: Sequence[MissingModel] = ()
    """The models that did not arrive."""
    missing_slots: Sequence[int] = ()
    """The slots missing from a server-directed mean, even if another node computed it."""
    is_average: bool = True
    """False if no model arrived, so that ``model`` is a fallback."""
    received_metadata: ReceivedMetadata = NOTHING_RECEIVED
    """The metadata of the models that were read."""
    findings: Findings = frozenset()
    """The findings of a server optimizer's step."""
    metadata: ModelMetadata = NO_METADATA
    """The metadata of ``model`` itself, for the slot's next publication."""
    is_common: bool = False
    """True if ``model`` is a group's common average, with nothing specific to this slot."""
    metrics: Mapping[str, float] = {}
    """The metrics that the user's mixer returned."""
    error: Exception | None = None
    """The exception that the user's mixer raised. ``model`` is then one of its inputs."""


class HalfStep(Struct, frozen=True):
    """The result of a slot's round, which is to be published."""

    model: Model
    """The half-step model h, with the arrays that are mixed beside it."""
    private: Model = {}
    """The arrays that only the slot's next holder gets."""
    examples: float = 0.0
    """The weight of ``model`` in a run that weights models."""
    is_trained: bool = True
    """False if the node only passes the model on."""
    is_rounded: bool = False
    """True if the training has returned wider floats than ``model`` has."""
    names: Names = ()
    """``ArrayLayout.names`` after the training."""
    frozen: Model = {}
    """The arrays that training has left unchanged; see :func:`.frozen_arrays`."""
    absent: tuple[int, ...] | None = None
    """If ``model`` is the mean of a secure sum: the slots missing from it."""
    failed: tuple[int, ...] = ()
    """The ``absent`` slots whose training has failed."""
    metrics: Mapping[str, float] = {}
    """The training metrics that the user's mixer has asked for."""
    local: Mapping[str, Model] = {}
    """``State.local``, which is not published."""


class Published(Struct, frozen=True):
    """The size of a publication."""

    sizes: tuple[int, int]
    """The bytes of the model, and the extra bytes that only a new holder of the slot fetches."""
    omitted: tuple[str, ...] = ()
    """The arrays omitted from the message; known only in the last round of a segment."""


class SentModel(NamedTuple):
    """A publication's size, and the copy that the node caches until it has mixed the round."""

    published: Published
    latest: LatestPublication


class Averaging(Protocol):
    """A method of publishing half-step models and of averaging them.

    No trained model reaches a peer except through :meth:`publish`, and none is read except in
    :meth:`average`. So each implementation decides what other nodes get to see, and what happens if
    models are missing.
    """

    def publish(
        self, slot: int, round: int, h: Model, private: Model, metadata: ModelMetadata
    ) -> SentModel:
        """Publish the half-step model ``h``; only the slot's next holder may get ``private``."""

    def average(self, slot: int, round: int, scope: MixingScope) -> Mixed:
        """Return the mixed model of ``slot``, from the half-step models of ``round``."""

    def logical_traffic(self, traffic: Traffic) -> Traffic:
        """Return ``traffic`` as if this node had fetched each model of the plan in one transfer."""
        return traffic
