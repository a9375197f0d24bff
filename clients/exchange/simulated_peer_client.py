"""Applies a simulated network's outcome to a client's fetches, making models missing or stale.

The ServerApp simulates the network, and tells each client what has :class:`.Arrived`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from flwr_gossip.server_free.arrays.models import Model, raw_metadata_of
from flwr_gossip.server_free.messages import WITHHELD, Arrived
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import NO_DESTINATIONS, Destinations
from flwr_gossip.server_free.peers.types import (
    FAILED,
    INITIAL,
    FetchTimeouts,
    Kind,
    Missing,
    ModelId,
)

from .validator import not_trained


class SimulatedPeerClient:
    """Wraps a :class:`.PeerClient`, and returns only the models that have ``arrived``."""

    def __init__(self, peer_client: PeerClient, arrived: Arrived) -> None:
        self._peer_client = peer_client
        self._arrived = arrived

    def __getattr__(self, name: str) -> Any:
        return getattr(self._peer_client, name)

    def fetch(self, wants: Sequence[ModelId], timeouts: FetchTimeouts) -> list[Model | Missing]:
        """Return the answers in the order of ``wants``."""
        return [self._answer(id, timeouts) for id in wants]

    def fetch_each(
        self,
        wants: Sequence[ModelId],
        timeouts: FetchTimeouts,
        oldest: int = 0,
        into: Destinations = NO_DESTINATIONS,
    ) -> Iterator[Model | Missing]:
        """Yield the answers. ``oldest`` is ignored: the network has chosen the stale models."""
        return (self._answer(id, timeouts) for id in wants)

    def _answer(self, id: ModelId, timeouts: FetchTimeouts) -> Model | Missing:
        arrived = self._arrived
        is_decided = id.kind == Kind.HALF_STEP and id.round == arrived.round and id != INITIAL
        if is_decided and id.slot in arrived.missing:
            return Missing(id, "known", WITHHELD)
        if is_decided and id.slot in arrived.older:
            return self._fetch_stale(replace(id, round=arrived.older[id.slot]), timeouts)
        return self._peer_client.fetch([id], timeouts)[0]

    def _fetch_stale(self, id: ModelId, timeouts: FetchTimeouts) -> Model | Missing:
        (answer,) = self._peer_client.fetch([id], timeouts)
        if isinstance(answer, Missing) or FAILED not in raw_metadata_of(answer):
            return answer
        # Return the failure under its own round. Given the notice, the reader would report it for
        # the requested round.
        return Missing(id, FAILED, not_trained(id.node, raw_metadata_of(answer)[FAILED]))
