"""Publishes the result of a client's round to its local peer, from which other nodes fetch it.

There are up to three kinds of messages: the *base* against which a delta codec encodes, the model
or its parts, and the *private* arrays that only the slot's next holder gets. After a failed
training, a notice replaces the model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from msgspec import Struct, structs

from flwr_gossip.clients.user.records import join, split
from flwr_gossip.server_free.algorithms import State
from flwr_gossip.server_free.algorithms.weights_only import for_clients
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.compression import Base
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.types import Kind, ModelId
from flwr_gossip.server_free.plans import VACANT, Plan

from .averaging import Published, SentModel
from .bases import Bases
from .fetcher import LatestPublication
from .metadata import ModelMetadata
from .model_parts import ModelParts
from .omissions import OmittingPeerClient
from .validator import ValidModel


class Outgoing(NamedTuple):
    """A half-step model's messages and metadata; the other fields are as in :class:`.Encoded`."""

    publications: list[Publication]
    metadata: ModelMetadata
    decoded: Model
    residual: Model


Encoder = Callable[[int, int, Model, ModelMetadata, Mapping[int, Base]], Outgoing]
"""(slot, round, half-step model, metadata, result of :meth:`.Bases.publish`) -> the messages."""


class Publisher(Struct, frozen=True):
    """Publishes for every :class:`.Averaging` that lets other nodes read individual models."""

    plan: Plan
    peer_client: OmittingPeerClient
    bases: Bases
    parts: ModelParts
    roles: Roles

    def publish(
        self,
        slot: int,
        round: int,
        h: Model,
        private: Model,
        metadata: ModelMetadata,
        encode: Encoder,
    ) -> SentModel:
        """Implement :meth:`.Averaging.publish` with the messages that ``encode`` returns."""
        peer_client = self.peer_client
        # The peer keeps the last model of a segment, whoever has read it. It will be read again: by
        # this node, by evaluations, and by other readers if the next segment has fewer live nodes.
        is_last = round == peer_client.context.last
        before_base = peer_client.traffic.bytes_published
        bases = self.bases.publish(slot, round, h)
        after_base = peer_client.traffic.bytes_published

        outgoing = encode(slot, round, h, metadata, bases)
        local_parts = {}
        publications = []
        for id, message, readers, _ in outgoing.publications:
            annotated = outgoing.metadata.attached_to(message, self.parts.signature)
            publications.append(Publication(id, annotated, readers))
            if id.kind == Kind.PART and (
                not readers or id.slot == self.parts.counters_part(slot, round)
            ):
                local_parts[id] = annotated
        peer_client.publish_all(publications, keep=is_last)
        after_model = peer_client.traffic.bytes_published

        # The private arrays are never compressed: an algorithm would accumulate the errors.
        if outgoing.residual:
            private = {**private, **outgoing.residual}
        elif private and outgoing.decoded is not h and not self.plan.algorithm.steps_after_mixing:
            private = self._after_rounding(private, h, outgoing.decoded)
        self._publish_private(slot, round, private, is_last)
        private_bytes = peer_client.traffic.bytes_published - after_model
        if is_last:
            self.bases.keep_exact(h, publications)

        sizes = self._sizes(
            slot, round, after_base - before_base, after_model - after_base, private_bytes
        )
        published = Published(sizes, tuple(peer_client.omitted(h)) if is_last else ())
        # In the cached copy, drop the missing models, which this node has already reported. Mark it
        # as untrained, so that the node does not adopt its own array names.
        local_meta = structs.replace(metadata, missing=(), is_trained=False)
        cached = ValidModel(
            ModelId(round, slot, peer_client.context.node), outgoing.decoded, local_meta
        )
        return SentModel(published, LatestPublication(cached, private, local_parts))

    def publish_failure(
        self, slot: int, round: int, untrained: Model, metadata: ModelMetadata
    ) -> None:
        """Publish a failure notice in place of the slot's model, or of each of its parts.

        The slot's next holder continues from the ``untrained`` model if no other model arrives.
        ``metadata`` belongs to that model, and includes the failure.
        """
        peer_client, signature = self.peer_client, self.parts.signature
        model_id = ModelId(round, slot, peer_client.context.node)
        is_last = round == peer_client.context.last
        # Include this node if it is the next holder: a peer that it shares with faster nodes must
        # not evict these messages early.
        next_holders = {self.plan.next_holder(slot, round)} - {VACANT}
        readers = next_holders.union(self.parts.awaited(model_id.node, round))
        self.bases.publish(slot, round, untrained)  # the other nodes' updates are added to it
        # The untrained model keeps the weight that it had in the mean of all slots.
        retained = ModelMetadata(examples=metadata.examples, metrics=metadata.metrics)
        untrained = retained.attached_to(untrained, signature)
        recipients = readers if self.plan.mixer else next_holders  # readers retry a failed mixer
        peer_client.publish(
            replace(model_id, kind=Kind.PRIVATE), untrained, recipients, keep=is_last
        )
        examples = None if metadata.examples is None else 0.0
        failure = structs.replace(metadata, examples=examples, round=round, frozen=frozenset())
        notice = failure.attached_to({}, signature)
        for id in self.parts.ids(model_id):
            peer_client.publish(id, notice, readers, keep=is_last)

    def _publish_private(self, slot: int, round: int, private: Model, is_last: bool) -> None:
        """Publish the private arrays, unless this node is sure to be their only reader."""
        algorithm, node = self.plan.algorithm, self.peer_client.context.node
        # If the algorithm has private state, publish it even if it is empty, as for a model without
        # weights: the next holder waits for it.
        if not (private or algorithm.own):
            return
        next_holders = {self.plan.next_holder(slot, round)} - {node, VACANT}
        # With a checkpoint, a new client may go on from any round.
        may_be_resumed = bool(algorithm.own) and self.peer_client.context.checkpoint >= 0
        if next_holders or is_last or algorithm.steps_after_mixing or may_be_resumed:
            id = ModelId(round, slot, node, Kind.PRIVATE)
            self.peer_client.publish(id, private, next_holders, keep=is_last)

    def _after_rounding(self, private: Model, h: Model, decoded: Model) -> Model:
        """Return the private state, adjusted for the compression error ``decoded - h``."""
        algorithm = self.plan.algorithm
        errors = {
            name: np.subtract(decoded[name], array)
            for name, array in h.items()
            if self.roles.is_trained(name, array)
        }
        error = State(*split(errors, algorithm.mixed))
        _, local_state = split(private, algorithm.own)
        return join({}, for_clients(algorithm, self.roles).after_rounding(local_state, error))

    def _sizes(self, slot: int, round: int, base: int, model: int, private: int) -> tuple[int, int]:
        """Return ``Published.sizes`` from the bytes of the three kinds of messages."""
        # For the simulated clock, a base counts like the private arrays, which a new holder of the
        # slot fetches. Any further bases that this node has fetched are spread over its readers.
        extra_bytes = self.bases.bytes_fetched - (base if self.plan.has_idle_nodes else 0)
        if extra_bytes > 0:
            model += extra_bytes // max(1, len(self.plan.row(slot, round)) - 1)
        return model, private + base
