"""The terms of a mean under the default masks, and how they wait at a peer until it is computed.

A term is encoded relative to its *base*, the model from which it was trained. If a mean is computed
after the training, as in a server-directed run or a simulation, the peer stores that model too.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.clients.exchange.fetcher import Fetcher, without_waiting
from flwr_gossip.clients.exchange.metadata import ModelMetadata
from flwr_gossip.clients.exchange.validator import ValidModel
from flwr_gossip.server_free.arrays.mixing import mix
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId


class Term(NamedTuple):
    """A node's trained model, or the mean of a block of nodes, with its weight."""

    model: Model
    base: StartModel
    weight: float
    missing: tuple[int, ...] = ()
    """The nodes of the block whose models are not in its mean."""

    @staticmethod
    def of(trained: Model, start: Model, weight: float, signature: Signature) -> Term:
        """Return a node's term. A vector that has grown in the training starts from zeros."""
        base = {}
        for name in (spec.name for spec in signature):  # all members need the same order
            has_grown = start[name].shape != trained[name].shape
            base[name] = np.zeros_like(trained[name]) if has_grown else start[name]
        return Term(trained, StartModel(base), weight)

    def lengths(self, roles: Roles) -> list[int]:
        """Return the lengths of the growing vectors, in which all terms of a sum must agree."""
        return [self.model[name].size for name in roles.growing]


class StoredTerms(NamedTuple):
    """Stores and reads the two models of a term; the trained ones have this ``kind``."""

    peer_client: PeerClient
    fetcher: Fetcher
    timeouts: FetchTimeouts
    signature: Signature
    roles: Roles
    kind: Kind

    def publish_start(
        self, slot: int, round: int, start: Model, trained: Model, metadata: ModelMetadata
    ) -> None:
        """Store the model with which a training began, without a server optimizer's state."""
        context = self.peer_client.context
        model = {spec.name: start[spec.name] for spec in self.signature}
        message = ModelMetadata(start=metadata.start).attached_to(model, ())
        id = ModelId(round, slot, context.node, Kind.BASE)
        self.peer_client.publish(id, message, (), keep=round == context.last)

    def start(self, round: int, slot: int, node: int) -> ValidModel:
        """Return the model with which a training began; raises ``PeerError`` if it is gone."""
        return self._read(ModelId(round, slot, node, Kind.BASE))

    def term(
        self, round: int, node: int, weights: Mapping[int, float], start: ValidModel | None = None
    ) -> Term:
        """Return the term of a node, given its slots' weights; it may have trained several.

        Pass the ``start`` of its first slot if that was read: only one read comes from the cache.
        """
        models = {slot: self._read(ModelId(round, slot, node, self.kind)).model for slot in weights}
        first, total = min(weights), math.fsum(weights.values())
        trained = models[first]
        if len(models) > 1:
            shares = {slot: weight / total for slot, weight in weights.items()}
            trained = mix(models, shares, first, self.roles)
        start = start or self.start(round, first, node)
        return Term.of(trained, start.model, total, self.signature)

    def _read(self, id: ModelId) -> ValidModel:
        answer = self.fetcher.fetch(id, without_waiting(self.timeouts))
        if isinstance(answer, Missing):
            raise PeerError(f"node {id.node} has lost its training of round {id.round}.")
        return answer
