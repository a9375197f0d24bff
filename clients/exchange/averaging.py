"""The interface of the ways in which nodes average their models."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import numpy as np

from ...server_free.arrays.models import Model
from ...server_free.messages import MissingModel, StaleModel
from ...server_free.peers.types import ModelId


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


class Averaging(Protocol):
    """A form in which half-step models are published, and the way to average them."""

    def encode(self, slot: int, round: int, h: Model) -> tuple[list[Publication], Model]:
        """Return what to publish of the half-step model ``h``, and the model that readers see."""

    def average(self, slot: int, round: int) -> Mixed:
        """Return the mixed model of ``slot``, from the half-step models of ``round``."""
