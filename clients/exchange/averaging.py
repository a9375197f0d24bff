"""The interface of the ways in which nodes average their models."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import numpy as np

from ...server_free.arrays.layouts import Names
from ...server_free.arrays.models import Model
from ...server_free.messages import Findings, MissingModel, StaleModel
from ...server_free.peers.types import ModelId
from .notes import NO_NOTES, Notes


class Publication(NamedTuple):
    """A model or a part of one, and the nodes for which the peer keeps it."""

    id: ModelId
    message: Model
    readers: Collection[int]


@dataclass(frozen=True, slots=True)
class Mixed:
    """The result of mixing the models of a round for one slot.

    Attributes
    ----------
    model : dict of str to ndarray
        The mixed model z, with the arrays that travel beside it. The dict belongs to the caller,
        who may clear it to free the arrays.
    next_round : int
        The round to train. A node that has fallen behind joins the round of its neighbours.
    clipped : sequence of int
        The nodes whose models were clipped by more than half of their distance.
    stale : sequence of StaleModel
        The models of other rounds that were used.
    missing : sequence of MissingModel
        The models that did not arrive.
    is_average : bool
        False if none did, so that ``model`` is a replacement.
    """

    model: dict[str, np.ndarray]
    next_round: int
    clipped: Sequence[int] = ()
    stale: Sequence[StaleModel] = ()
    missing: Sequence[MissingModel] = ()
    is_average: bool = True
    trained_by: frozenset[int] = frozenset()
    names: Names | None = None
    findings: Findings = frozenset()
    notes: Notes = NO_NOTES


@dataclass(frozen=True, slots=True)
class HalfStep:
    """The result of a slot's round, which is to be published."""

    model: Model
    """The half-step model h, with the arrays that are mixed beside it."""
    private: Model = field(default_factory=dict)
    """The arrays that only the slot's next holder gets."""
    examples: float = 0.0
    """The weight of ``model`` in a run that weights models."""
    is_trained: bool = True
    """False if the node only passes the model on."""
    names: Names = ()
    """``ArrayLayout.names`` after the training."""
    frozen: Model = field(default_factory=dict)
    """The result of :func:`.frozen_arrays`."""


@dataclass(frozen=True, slots=True)
class Published:
    """The size of a publication."""

    sizes: tuple[int, int]
    """The bytes of the model, and those that only a new holder of the slot fetches."""
    omitted: tuple[str, ...] = ()
    """The arrays that the message has left out; known only in the last round of a segment."""


class Mean(NamedTuple):
    """The mean of the mixed models of some slots."""

    model: Model
    slots: list[int]


class Averaging(Protocol):
    """A form in which half-step models are published, and the way to average them."""

    def encode(self, slot: int, round: int, h: Model) -> tuple[list[Publication], Model]:
        """Return what to publish of the half-step model ``h``, and the model that readers see."""

    def average(self, slot: int, round: int) -> Mixed:
        """Return the mixed model of ``slot``, from the half-step models of ``round``."""
