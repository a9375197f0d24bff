"""Handles models that do not arrive at a client: reports them, and finds a fallback model.

A slot's *row* is the set of models that it mixes. If the whole row is missing, these fallbacks are
tried in turn: the model with which a failed training began, in Gossip the model of a node further
away, the slot's latest model that can still be fetched, this node's last model, and the initial
arrays.
"""

from __future__ import annotations

from msgspec import Struct

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.messages import (
    FROM_SCRATCH,
    NO_ANSWER,
    Arrived,
    MissingModel,
    Replacement,
)
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FAILED, FetchTimeouts, Missing, ModelId
from flwr_gossip.server_free.plans import Plan, Source, further_away
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.topologies.live import is_given_sequence

from .averaging import Mixed
from .fetcher import Fetcher, initial_arrays, without_waiting
from .metadata import NOTHING_RECEIVED, ReceivedMetadata
from .validator import ValidModel, received_metadata_in

_SLOT_REACH = 4
"""Rounds to search backwards for a slot's latest model; peers keep at least the last two."""

_OWN_REACH = 64
"""Rounds to search backwards for this node's last model; unlimited if the user gives the graphs."""

_MAX_TIMEOUTS = 16
"""The search beyond the neighbours stops after this many nodes have not answered."""

_NODE_IS_DOWN = frozenset({"unreachable", "silent", "not-started", "late", "gone"})
"""Values of ``Missing.kind`` that concern the whole node, and not just a single model."""

NotArrived = list[tuple[Source, Missing]]


def report_dead_nodes(peer_client: PeerClient, missing: NotArrived) -> None:
    """Report dead nodes to the local peer, so that other nodes need not wait for them too."""
    dead = {
        source.node: answer.reason
        for source, answer in missing
        if answer.kind in _NODE_IS_DOWN and source.node != peer_client.context.node
        # A node whose client failed in the previous segment may have a new client by now.
        if answer.kind != "gone" or answer.id.round >= peer_client.context.first
    }
    new_dead = {
        node: reason for node, reason in dead.items() if node not in peer_client.known_missing
    }
    if new_dead:
        peer_client.report_missing(new_dead)


def missing_models(
    missing: NotArrived, reader: int, reader_slot: int, replacement: Replacement
) -> list[MissingModel]:
    """Return a report entry for each missing model, stating its ``replacement``."""
    return [
        MissingModel(
            round=answer.id.round,
            slot=source.slot,
            holder=source.node,
            reader=reader,
            reader_slot=reader_slot,
            kind=answer.kind,
            reason=answer.reason,
            **replacement._asdict(),
        )
        for source, answer in missing
    ]


class Fallback(Struct, frozen=True):
    """Finds a replacement for a mixed model if none of its sources has arrived.

    On a simulated network, only the ServerApp knows in which rounds a slot was trained. It names
    the latest such round in ``arrived``.
    """

    plan: Plan
    peer_client: PeerClient
    timeouts: FetchTimeouts
    fetcher: Fetcher
    arrived: Arrived | None = None

    def replacement(
        self,
        slot: int,
        round: int,
        reader_slot: int,
        missing: NotArrived,
        received: ReceivedMetadata,
    ) -> Mixed:
        """Return the model from which ``reader_slot`` continues if the row of ``slot`` is missing.

        ``received`` is the metadata that arrived instead of the models, such as failure notices.
        """
        # If every training has failed, the model stays as it was, as with FedAvg. The local slot
        # comes first; a node that has just returned needs another slot's model.
        if self.plan._averages(round):  # its sources begin with slot 0, whose model may differ
            missing = sorted(missing, key=lambda entry: entry[0].slot != slot)
        for failed_slot in (source.slot for source, answer in missing if answer.kind == FAILED):
            untrained = self.fetcher.untrained(failed_slot, round)
            if untrained is not None:
                model, metadata = untrained.model, received_metadata_in(untrained)
                substitute = Replacement.untrained(failed_slot)
                missing = [(s, a) for s, a in missing if s.slot != failed_slot] or missing
                break
        else:
            model, substitute, metadata = self._find_other_model(
                reader_slot if self.arrived else slot, round
            )
        return Mixed(
            dict(model),
            next_round=round + 1,
            missing=missing_models(missing, self.peer_client.context.node, reader_slot, substitute),
            is_average=False,
            received_metadata=received | metadata,
        )

    def _find_other_model(
        self, slot: int, round: int
    ) -> tuple[Model, Replacement, ReceivedMetadata]:
        """Return a model from outside the row, its description, and the metadata read meanwhile."""
        received, node = NOTHING_RECEIVED, self.peer_client.context.node
        # Neighbours that return together have only old models, while the run has gone on. They
        # return between two segments, when the other nodes have published the round and keep it.
        num_timeouts = 0
        for far_node in () if self.arrived else further_away(self.plan, slot, round):
            id = ModelId(round, far_node, far_node)
            answer = self.fetcher.fetch(id, without_waiting(self.timeouts))
            received |= received_metadata_in(answer)
            if isinstance(answer, ValidModel):
                return answer.model, Replacement.trained(round, far_node, far_node), received
            num_timeouts += answer.kind in NO_ANSWER
            if num_timeouts == _MAX_TIMEOUTS:
                break
        holders = self.plan.holders_before(slot, round, _SLOT_REACH)
        if self.arrived:
            if self.arrived.fallback is None:
                return (
                    initial_arrays(self.peer_client, self.timeouts),
                    Replacement(FROM_SCRATCH),
                    received,
                )
            holders = (self.arrived.fallback,)
            if isinstance(self.plan.schedule, AllActive):  # the model may be of another slot
                _, slot = self.arrived.fallback
        for old_round, holder in holders:
            # An idle node notices an absence before its turn, when this model may yet be published.
            may_be_due = (
                self.plan.has_idle_nodes and old_round >= self.peer_client.context.first > 0
            )
            timeouts = self.timeouts if may_be_due else without_waiting(self.timeouts)
            answer = self.fetcher.fetch(ModelId(old_round, slot, holder), timeouts)
            received |= received_metadata_in(answer)
            if isinstance(answer, ValidModel):
                return answer.model, Replacement.trained(old_round, slot, holder), received
        last_model: ValidModel | Missing | None = self.fetcher.latest
        if last_model is None:
            last_model = self._fetch_last_model(round)
            received |= received_metadata_in(last_model) if last_model else NOTHING_RECEIVED
        if isinstance(last_model, ValidModel):
            description = f"this node's model of round {last_model.id.round}"
            return last_model.model, Replacement(description, node, last_model.id.round), received
        if node >= self.plan.num_nodes - len(self.plan.joined):
            # Its readers would mix an untrained model into theirs.
            raise PeerError(
                f"node {node} has joined the run late and got no model of round {round} to "
                "start from. Check that its peer can reach those of the other nodes."
            )
        initial = initial_arrays(self.peer_client, without_waiting(self.timeouts))
        return initial, Replacement(FROM_SCRATCH), received

    def _fetch_last_model(self, round: int) -> ValidModel | Missing | None:
        """Ask the local peer for this node's last model; if it is gone, so are all older models."""
        node = self.peer_client.context.node
        reach = round if is_given_sequence(self.plan.topology) else _OWN_REACH
        for old_round in range(round, max(0, round - reach), -1):
            slot = self.plan.slot(node, old_round)
            if slot is not None:
                id = ModelId(old_round, slot, node)
                return self.fetcher.fetch(id, without_waiting(self.timeouts))
        return None
