"""The models of a run with secure sums: each node publishes its group's mean, so one is enough."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from flwr_gossip.clients.exchange.averaging import Averaging, Mixed, MixingScope, SentModel
from flwr_gossip.clients.exchange.fallback import (
    Fallback,
    NotArrived,
    missing_models,
    report_dead_nodes,
)
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.clients.exchange.metadata import NOTHING_RECEIVED, ModelMetadata, ReceivedMetadata
from flwr_gossip.clients.exchange.publisher import Outgoing, Publisher
from flwr_gossip.clients.exchange.validator import ValidModel, received_metadata_in
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.compression import Base
from flwr_gossip.server_free.messages import MissingModel, replaced_by
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.types import FAILED, Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Plan, in_fetch_order
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, NOT_TRAINED


@dataclass(frozen=True, slots=True)
class GroupMean(Averaging):
    """An :class:`.Averaging` for half-step models that are means already; see :mod:`..secure`."""

    plan: Plan
    peer_client: PeerClient
    fetcher: Fetcher
    publisher: Publisher
    fallback: Fallback

    def publish(
        self, slot: int, round: int, h: Model, private: Model, notes: ModelMetadata
    ) -> SentModel:
        """Publish the mean for the slot's next holder, and for nodes that could not open it."""
        return self.publisher.publish(slot, round, h, private, notes, self._encode)

    def average(self, slot: int, round: int, company: MixingScope) -> Mixed:
        """Return the mean from the first node that has it: this one, the slot's holder, any."""
        node = self.peer_client.context.node
        row = in_fetch_order(self.plan.row(slot, round), slot)
        heard = NOTHING_RECEIVED
        lacking: NotArrived = []
        for source in sorted(row, key=lambda one: (one.node != node, one.slot != slot)):
            answer = self.fetcher.fetch(ModelId(round, source.slot, source.node))
            heard |= received_metadata_in(answer)
            if isinstance(answer, ValidModel):
                missing = self._left_out(answer.metadata, slot, round)
                return Mixed(
                    dict(answer.model),
                    round + 1,
                    missing=missing,
                    received_metadata=_with_starts_of(heard, {source.slot}),
                    metadata=ModelMetadata(mean_round=round),
                    is_common=True,
                )
            lacking.append((source, answer))
            report_dead_nodes(self.peer_client, lacking[-1:])
        return self._after_skip(slot, round, lacking, heard)

    def _after_skip(
        self, slot: int, round: int, lacking: NotArrived, heard: ReceivedMetadata
    ) -> Mixed:
        """Return the newest model with which a node has begun a round that has no mean.

        A node that has missed a mean sums with nobody. If it kept its own model, and the others
        were too few without it, no sum would open again.
        """
        latest = max((notes.mean_round for notes in heard.by_model.values()), default=0)
        newest = {one for one, notes in heard.by_slot.items() if notes.mean_round == latest}
        lacking = sorted(lacking, key=lambda one: one[0].slot not in newest)
        heard = _with_starts_of(heard, newest)
        mixed = self.fallback.replacement(slot, round, slot, lacking, heard)
        return replace(mixed, metadata=ModelMetadata(mean_round=latest))

    def _encode(
        self, slot: int, round: int, h: Model, notes: ModelMetadata, bases: Mapping[int, Base]
    ) -> Outgoing:
        node = self.peer_client.context.node
        readers = {self.plan.next_holder(slot, round)} - {node, VACANT}
        return Outgoing([Publication(ModelId(round, slot, node), h, readers)], notes, h, {})

    def _left_out(self, notes: ModelMetadata, slot: int, round: int) -> list[MissingModel]:
        """Return the models that a mean lacks, by its ``notes``; the ServerApp adds the causes."""
        lacking: NotArrived = []
        for source in self.plan.row(slot, round):
            id = ModelId(round, source.slot, source.node)
            if source.slot in notes.failed_slots:
                lacking.append((source, Missing(id, FAILED, f"node {id.node} {NOT_TRAINED}")))
            elif source.slot in (notes.missing_slots or ()):
                reason = f"node {id.node} {LEFT_OUT}"
                lacking.append((source, Missing(id, "known", reason)))
        used = replaced_by(has_own=False, is_exact=True)
        return missing_models(lacking, self.peer_client.context.node, slot, used)


def _with_starts_of(heard: ReceivedMetadata, slots: Collection[int]) -> ReceivedMetadata:
    """Return the notes with only these slots' votes on the state of a server optimizer."""
    notes = heard.by_model.items()
    return ReceivedMetadata(
        {id: one if id.slot in slots else replace(one, start=None) for id, one in notes}
    )
