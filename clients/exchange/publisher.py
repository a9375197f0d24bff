"""Stores a slot's messages in the own peer: its base, its model, and its private arrays."""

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
    """The messages of a half-step model and their notes; the rest is as in :class:`.Encoded`."""

    publications: list[Publication]
    metadata: ModelMetadata
    decoded: Model
    residual: Model


Encoder = Callable[[int, int, Model, ModelMetadata, Mapping[int, Base]], Outgoing]
"""Encodes for a slot and a round the half-step model, its notes, and :meth:`.Bases.publish`."""


class Publisher(Struct, frozen=True):
    """Publishes for those ways of averaging in which other nodes may read single models."""

    plan: Plan
    peer_client: OmittingPeerClient
    bases: Bases
    parts: ModelParts
    roles: Roles

    def publish(
        self, slot: int, round: int, h: Model, private: Model, notes: ModelMetadata, encode: Encoder
    ) -> SentModel:
        """Do :meth:`.Averaging.publish` with the messages of ``encode``."""
        link = self.peer_client
        # The peer keeps the last model of a segment, whoever has read it. It will be read again: by
        # this node, by evaluations, and by other readers if the next segment has fewer live nodes.
        is_last = round == link.context.last
        at_first = link.traffic.bytes_published
        bases = self.bases.publish(slot, round, h)
        after_base = link.traffic.bytes_published

        outgoing = encode(slot, round, h, notes, bases)
        own_parts = {}
        publications = []
        for id, message, readers, _ in outgoing.publications:
            noted = outgoing.metadata.attached_to(message, self.parts.signature)
            publications.append(Publication(id, noted, readers))
            if id.kind == Kind.PART and (
                not readers or id.slot == self.parts.with_rest(slot, round)
            ):
                own_parts[id] = noted
        link.publish_all(publications, keep=is_last)
        after_model = link.traffic.bytes_published

        # The private arrays are never compressed: an algorithm would keep the errors.
        if outgoing.residual:
            private = {**private, **outgoing.residual}
        elif private and outgoing.decoded is not h and not self.plan.algorithm.steps_after_mixing:
            private = self._after_rounding(private, h, outgoing.decoded)
        self._hand_on(slot, round, private, is_last)
        private_bytes = link.traffic.bytes_published - after_model

        sizes = self._sizes(
            slot, round, after_base - at_first, after_model - after_base, private_bytes
        )
        published = Published(sizes, tuple(link.omitted(h)) if is_last else ())
        # The node has reported the missing models itself, and does not follow its own names.
        own_notes = structs.replace(notes, missing=(), is_trained=False)
        own = ValidModel(ModelId(round, slot, link.context.node), outgoing.decoded, own_notes)
        return SentModel(published, LatestPublication(own, private, own_parts))

    def publish_failure(
        self, slot: int, round: int, untrained: Model, notes: ModelMetadata
    ) -> None:
        """Publish a notice in place of the slot's model, or of each of its parts.

        The slot's next holder continues from the ``untrained`` model if no other one arrives.
        ``notes`` are those of that model, with the failure.
        """
        link, signature = self.peer_client, self.parts.signature
        own = ModelId(round, slot, link.context.node)
        is_last = round == link.context.last
        # That may be this node: a peer that it shares with faster ones must not drop these early.
        next_holders = {self.plan.next_holder(slot, round)} - {VACANT}
        readers = next_holders.union(self.parts.awaited(own.node, round))
        self.bases.publish(slot, round, untrained)  # to which the others' updates are added
        # It keeps the weight that it had in the mean of all slots.
        kept = ModelMetadata(examples=notes.examples, metrics=notes.metrics)
        untrained = kept.attached_to(untrained, signature)
        takers = readers if self.plan.mixer else next_holders  # a failed mixer is tried again
        link.publish(replace(own, kind=Kind.PRIVATE), untrained, takers, keep=is_last)
        examples = None if notes.examples is None else 0.0
        of_notice = structs.replace(notes, examples=examples, round=round, frozen=frozenset())
        notice = of_notice.attached_to({}, signature)
        for id in self.parts.ids(own):
            link.publish(id, notice, readers, keep=is_last)

    def _hand_on(self, slot: int, round: int, private: Model, is_last: bool) -> None:
        """Publish the private arrays, unless this node is sure to be their only reader."""
        algorithm, node = self.plan.algorithm, self.peer_client.context.node
        # Also an empty part, as of a model without weights: the next holder waits for it.
        if not (private or algorithm.own):
            return
        next_holders = {self.plan.next_holder(slot, round)} - {node, VACANT}
        # With a checkpoint, a new client may go on from any round.
        may_be_resumed = bool(algorithm.own) and self.peer_client.context.checkpoint >= 0
        if next_holders or is_last or algorithm.steps_after_mixing or may_be_resumed:
            id = ModelId(round, slot, node, Kind.PRIVATE)
            self.peer_client.publish(id, private, next_holders, keep=is_last)

    def _after_rounding(self, private: Model, h: Model, seen: Model) -> Model:
        """Return the algorithm's own arrays, given that the readers of ``h`` get ``seen``."""
        algorithm = self.plan.algorithm
        errors = {
            name: np.subtract(seen[name], one)
            for name, one in h.items()
            if self.roles.is_trained(name, one)
        }
        error = State(*split(errors, algorithm.mixed))
        _, own = split(private, algorithm.own)
        return join({}, for_clients(algorithm, self.roles).after_rounding(own, error))

    def _sizes(self, slot: int, round: int, base: int, model: int, private: int) -> tuple[int, int]:
        """Return ``Published.sizes`` from the bytes of the three kinds of messages."""
        # For the simulated clock, a base counts like the private arrays, which a new holder of the
        # slot fetches. Any further bases that this node has fetched are spread over its readers.
        further = self.bases.bytes_fetched - (base if self.plan.has_idle_nodes else 0)
        if further > 0:
            model += further // max(1, len(self.plan.row(slot, round)) - 1)
        return model, private + base
