"""A client's model exchange under secure aggregation.

Each node publishes its group's mean instead of its own model, so a reader needs only one model.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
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
from flwr_gossip.server_free.messages import MissingModel, replaced_by
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.types import FAILED, Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Plan, in_fetch_order
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, NOT_TRAINED, NOTHING_TO_ADD


def _without_cause(id: ModelId, has_failed: bool) -> Missing:
    """Return a model that a mean lacks, to which the ServerApp adds the cause."""
    if has_failed:
        return Missing(id, FAILED, f"node {id.node} {NOT_TRAINED}")
    return Missing(id, "known", f"node {id.node} {LEFT_OUT}")


@dataclass(frozen=True, slots=True)
class GroupMean(Averaging):
    """An :class:`.Averaging` for half-step models that are means already; see :mod:`..secure`."""

    plan: Plan
    peer_client: PeerClient
    fetcher: Fetcher
    publisher: Publisher
    fallback: Fallback
    why_missing: Callable[[ModelId, bool], Missing] = _without_cause

    def publish(
        self, slot: int, round: int, h: Model, private: Model, metadata: ModelMetadata
    ) -> SentModel:
        """Publish the mean for the slot's next holder, and for nodes that could not unmask it."""
        readers = {self.plan.next_holder(slot, round)} - {self.peer_client.context.node, VACANT}
        return publish_whole(self.publisher, slot, round, h, private, metadata, readers)

    def average(self, slot: int, round: int, scope: MixingScope) -> Mixed:
        """Return the first available copy of the mean: local, the slot holder's, or any other."""
        node = self.peer_client.context.node
        row = in_fetch_order(self.plan.row(slot, round), slot)
        received = NOTHING_RECEIVED
        not_arrived: NotArrived = []
        for source in sorted(row, key=lambda source: (source.node != node, source.slot != slot)):
            answer = self.fetcher.fetch(ModelId(round, source.slot, source.node))
            received |= received_metadata_in(answer)
            if isinstance(answer, ValidModel):
                missing = self._left_out(answer.metadata, slot, round)
                return Mixed(
                    dict(answer.model),
                    round + 1,
                    missing=missing,
                    received_metadata=_with_starts_of(received, {source.slot}),
                    metadata=ModelMetadata(mean_round=round),
                    is_common=True,
                )
            not_arrived.append((source, answer))
            report_dead_nodes(self.peer_client, not_arrived[-1:])
        return self._after_skip(slot, round, not_arrived, received)

    def _after_skip(
        self, slot: int, round: int, not_arrived: NotArrived, received: ReceivedMetadata
    ) -> Mixed:
        """Fall back on the newest starting model of any node, after a round without a mean.

        A node that has missed a mean sums with nobody. If it kept its own model, and the others
        were too few without it, no sum would open again.
        """
        latest = max((metadata.mean_round for metadata in received.by_model.values()), default=0)
        newest = {s for s, metadata in received.by_slot.items() if metadata.mean_round == latest}
        not_arrived = sorted(not_arrived, key=lambda pair: pair[0].slot not in newest)
        received = _with_starts_of(received, newest)
        mixed = self.fallback.replacement(slot, round, slot, not_arrived, received)
        missing = [entry for entry in mixed.missing if not entry.reason.endswith(NOTHING_TO_ADD)]
        return replace(mixed, missing=missing, metadata=ModelMetadata(mean_round=latest))

    def _left_out(self, metadata: ModelMetadata, slot: int, round: int) -> list[MissingModel]:
        """Return the models that a mean lacks, by its metadata."""
        not_arrived: NotArrived = []
        absent = {*metadata.failed_slots, *(metadata.missing_slots or ())}
        for source in self.plan.row(slot, round):
            if source.slot in absent:
                id = ModelId(round, source.slot, source.node)
                answer = self.why_missing(id, source.slot in metadata.failed_slots)
                not_arrived.append((source, answer))
        replacement = replaced_by(has_own=False, is_exact=True)
        return missing_models(not_arrived, self.peer_client.context.node, slot, replacement)


def publish_whole(
    publisher: Publisher,
    slot: int,
    round: int,
    h: Model,
    private: Model,
    metadata: ModelMetadata,
    readers: Collection[int] = (),
) -> SentModel:
    """Publish ``h`` in one message, without a codec."""
    id = ModelId(round, slot, publisher.peer_client.context.node)
    outgoing = Outgoing([Publication(id, h, readers)], metadata, h, {})
    return publisher.publish(slot, round, h, private, metadata, lambda *_: outgoing)


def _with_starts_of(received: ReceivedMetadata, slots: Collection[int]) -> ReceivedMetadata:
    """Return the metadata with only these slots' votes on the state of a server optimizer."""
    entries = received.by_model.items()
    return ReceivedMetadata(
        {id: entry if id.slot in slots else replace(entry, start=None) for id, entry in entries}
    )
