"""The interface of the ways in which nodes average their models, and the values that they pass."""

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
    """The nodes that mix a round at the same time as this one, so that they can share the work."""

    NEXT_HOLDERS = auto()
    HOLDERS = auto()
    """Those of the round itself, after their segment."""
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
    """The models of other rounds that were used."""
    missing: Sequence[MissingModel] = ()
    """The models that did not arrive."""
    missing_slots: Sequence[int] = ()
    """The slots whose models are not in an ordered mean, also if another node has computed it."""
    is_average: bool = True
    """False if none did, so that ``model`` is a replacement."""
    received_metadata: ReceivedMetadata = NOTHING_RECEIVED
    """The notes of the models that were read."""
    findings: Findings = frozenset()
    """Those of a server optimizer's step."""
    metadata: ModelMetadata = NO_METADATA
    """The notes of ``model`` itself, for the next publication of the slot."""
    is_common: bool = False
    """True if it is the average of a team, with nothing that only this slot has."""
    metrics: Mapping[str, float] = {}
    """Those of the user's mixer."""
    error: Exception | None = None
    """That of the user's mixer. ``model`` is then one of those that have arrived."""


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
    names: Names = ()
    """``ArrayLayout.names`` after the training."""
    frozen: Model = {}
    """The result of :func:`.frozen_arrays`."""
    absent: tuple[int, ...] | None = None
    """If ``model`` is the mean of a secure sum: the slots whose models are not in it."""
    failed: tuple[int, ...] = ()
    """Those of them whose training has failed."""
    metrics: Mapping[str, float] = {}
    """As in :class:`.ModelMetadata`."""
    local: Mapping[str, Model] = {}
    """``State.local``, which is not published."""


class Published(Struct, frozen=True):
    """The size of a publication."""

    sizes: tuple[int, int]
    """The bytes of the model, and those that only a new holder of the slot fetches."""
    omitted: tuple[str, ...] = ()
    """The arrays that the message has left out; known only in the last round of a segment."""


class SentModel(NamedTuple):
    """A publication, and what the node keeps of it until it has mixed the round."""

    published: Published
    latest: LatestPublication


class Averaging(Protocol):
    """A form in which half-step models are published, and the way to average them.

    No trained model reaches a peer except through :meth:`publish`, and none is read except in
    :meth:`average`. So each way decides by itself what others get to see, and what happens if
    models are missing.
    """

    def publish(
        self, slot: int, round: int, h: Model, private: Model, notes: ModelMetadata
    ) -> SentModel:
        """Publish the half-step model ``h``; only the slot's next holder may get ``private``."""

    def average(self, slot: int, round: int, company: MixingScope) -> Mixed:
        """Return the mixed model of ``slot``, from the half-step models of ``round``."""

    def logical_traffic(self, traffic: Traffic) -> Traffic:
        """Return the traffic of a link as that of a node which fetches the models of the plan."""
        return traffic
