"""Gives new ids to the results of a round that is mixed a second time.

A run that stops early with a codec such as "bf16" mixes its last round again, from the exact models
(:mod:`.bases`). The peers may still have the averages of the rounded models, and never replace a
message.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import (
    NO_DESTINATIONS,
    Destinations,
    Publication,
)
from flwr_gossip.server_free.peers.types import SECOND_MIXING, FetchTimeouts, Kind, Missing, ModelId

_RESULTS = (Kind.AVERAGE, Kind.NEXT_STEP, Kind.MIXED, Kind.MEAN)


class SecondMixing:
    """Wraps a :class:`.PeerClient`, and renames the averages and means that pass through it."""

    def __init__(self, peer_client: PeerClient) -> None:
        self._link = peer_client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._link, name)

    def publish(
        self,
        id: ModelId,
        model: Model,
        readers: Collection[int],
        replaces: Collection[ModelId] = (),
        *,
        keep: bool = False,
    ) -> None:
        """Publish a message under its new id."""
        self._link.publish(_renamed(id), model, readers, list(map(_renamed, replaces)), keep=keep)

    def publish_all(self, publications: Sequence[Publication], *, keep: bool = False) -> None:
        """Publish several messages under their new ids."""
        self._link.publish_all([p._replace(id=_renamed(p.id)) for p in publications], keep=keep)

    def fetch(self, wants: Sequence[ModelId], timeouts: FetchTimeouts) -> list[Model | Missing]:
        """Return the answers in the order of ``wants``."""
        return self._link.fetch(list(map(_renamed, wants)), timeouts)

    def fetch_each(
        self,
        wants: Sequence[ModelId],
        timeouts: FetchTimeouts,
        oldest: int = 0,
        into: Destinations = NO_DESTINATIONS,
    ) -> Iterator[Model | Missing]:
        """Yield the answers. ``into`` is ignored, since it only saves a copy."""
        return self._link.fetch_each(list(map(_renamed, wants)), timeouts, oldest)


def _renamed(id: ModelId) -> ModelId:
    return replace(id, slot=id.slot + SECOND_MIXING) if id.kind in _RESULTS else id
