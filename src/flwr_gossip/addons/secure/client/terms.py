"""The terms of a mean under the default masks, and how they wait at a peer until it is computed.

A term is encoded relative to its *base*, the model from which it was trained. If a mean is computed
after the training, as in a simulation, the peer stores that model too.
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
    """A node's trained model with its weight."""

    model: Model
    base: StartModel
    weight: float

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
        return [self.model[name].size for name in roles.growing if name in self.base.model]


def mean_of_slots(models: Mapping[int, Model], weights: Mapping[int, float], roles: Roles) -> Model:
    """Return the mean of the models that one node has trained in a round."""
    first, total = min(weights), math.fsum(weights.values())
    if len(models) == 1:
        return models[first]
    return mix(models, {slot: weight / total for slot, weight in weights.items()}, first, roles)


class StoredTerms(NamedTuple):
    """Stores the start of a simulated node's training, and reads its term."""

    peer_client: PeerClient
    fetcher: Fetcher
    timeouts: FetchTimeouts
    signature: Signature
    roles: Roles

    def publish_start(
        self, slot: int, round: int, start: Model, trained: Model, metadata: ModelMetadata
    ) -> None:
        """Store the model with which a training began, without a server optimizer's state."""
        context = self.peer_client.context
        model = {spec.name: start[spec.name] for spec in self.signature}
        message = ModelMetadata(start=metadata.start).attached_to(model, ())
        id = ModelId(round, slot, context.node, Kind.BASE)
        self.peer_client.publish(id, message, (), keep=round == context.last)

    def term(self, round: int, node: int, weights: Mapping[int, float]) -> Term:
        """Return the term of a node, given its slots' weights; it may have trained several."""
        models = {slot: self._read(ModelId(round, slot, node)).model for slot in weights}
        start = self._read(ModelId(round, min(weights), node, Kind.BASE)).model
        trained = mean_of_slots(models, weights, self.roles)
        return Term.of(trained, start, math.fsum(weights.values()), self.signature)

    def _read(self, id: ModelId) -> ValidModel:
        answer = self.fetcher.fetch(id, without_waiting(self.timeouts))
        if isinstance(answer, Missing):
            raise PeerError(f"node {id.node} has lost its training of round {id.round}.")
        return answer
