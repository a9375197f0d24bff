"""Models that do not arrive: who is told of them, and what replaces a whole row of them.

If all models of a sum are missing, these are tried in turn: the model with which a failed training
began, in Gossip the model of a node further away, the slot's latest model that can still be
fetched, the node's own last model, and the initial arrays.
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
"""Rounds to search backwards for the node's own last model; a given sequence has no limit."""

_MOST_TIMEOUTS = 16
"""Dead nodes beyond the neighbours after which no further one is asked for its model."""

_NODE_IS_DOWN = frozenset({"unreachable", "silent", "not-started", "late", "gone"})
"""Values of ``Missing.kind`` that concern the whole node, and not just a single model."""

NotArrived = list[tuple[Source, Missing]]


def report_dead_nodes(link: PeerClient, missing: NotArrived) -> None:
    """Report dead nodes to the own peer, so that other nodes need not wait for them too."""
    dead = {
        source.node: answer.reason
        for source, answer in missing
        if answer.kind in _NODE_IS_DOWN and source.node != link.context.node
        # A node whose client has failed in the segment before may have a new one in this.
        if answer.kind != "gone" or answer.id.round >= link.context.first
    }
    new = {node: reason for node, reason in dead.items() if node not in link.known_missing}
    if new:
        link.report_missing(new)


def missing_models(
    missing: NotArrived, reader: int, reader_slot: int, used: Replacement
) -> list[MissingModel]:
    """Return the entries for a report; ``used`` is what has replaced the models."""
    return [
        MissingModel(
            round=answer.id.round,
            slot=source.slot,
            holder=source.node,
            reader=reader,
            reader_slot=reader_slot,
            kind=answer.kind,
            reason=answer.reason,
            **used._asdict(),
        )
        for source, answer in missing
    ]


class Fallback(Struct, frozen=True):
    """Finds a replacement for a mixed model without any source.

    On a simulated network, only the ServerApp knows in which rounds a slot was trained. It names
    the latest one in ``arrived``.
    """

    plan: Plan
    peer_client: PeerClient
    timeouts: FetchTimeouts
    fetcher: Fetcher
    arrived: Arrived | None = None

    def replacement(
        self, slot: int, round: int, reader_slot: int, missing: NotArrived, heard: ReceivedMetadata
    ) -> Mixed:
        """Return the model from which ``reader_slot`` continues if the row of ``slot`` is missing.

        ``heard`` has the notes that have come instead of the models.
        """
        # If every training has failed, the model stays as it was, as with FedAvg. The own slot
        # comes first; a node that has just returned needs the model of another one.
        if self.plan._averages(round):  # its sum begins with slot 0, but the models differ
            missing = sorted(missing, key=lambda entry: entry[0].slot != slot)
        for failed in (source.slot for source, why in missing if why.kind == FAILED):
            untrained = self.fetcher.untrained(failed, round)
            if untrained is not None:
                model, found = untrained.model, received_metadata_in(untrained)
                used = Replacement.untrained(failed)
                missing = [(one, why) for one, why in missing if one.slot != failed] or missing
                break
        else:
            model, used, found = self._other_model(reader_slot if self.arrived else slot, round)
        return Mixed(
            dict(model),
            next_round=round + 1,
            missing=missing_models(missing, self.peer_client.context.node, reader_slot, used),
            is_average=False,
            received_metadata=heard | found,
        )

    def _other_model(self, slot: int, round: int) -> tuple[Model, Replacement, ReceivedMetadata]:
        """Return a model from outside the row, its description, and the notes read on the way."""
        heard, node = NOTHING_RECEIVED, self.peer_client.context.node
        # Neighbours that return together have only old models, while the run has gone on.
        # They do so between two segments, when the others have published the round and keep it.
        num_timeouts = 0
        for other in () if self.arrived else further_away(self.plan, slot, round):
            id = ModelId(round, other, other)
            answer = self.fetcher.fetch(id, without_waiting(self.timeouts))
            heard |= received_metadata_in(answer)
            if isinstance(answer, ValidModel):
                return answer.model, Replacement.trained(round, other, other), heard
            num_timeouts += answer.kind in NO_ANSWER
            if num_timeouts == _MOST_TIMEOUTS:
                break
        holders = self.plan.holders_before(slot, round, _SLOT_REACH)
        if self.arrived:
            if self.arrived.fallback is None:
                return (
                    initial_arrays(self.peer_client, self.timeouts),
                    Replacement(FROM_SCRATCH),
                    heard,
                )
            holders = (self.arrived.fallback,)
            if isinstance(self.plan.schedule, AllActive):  # the model may be of another slot
                _, slot = self.arrived.fallback
        for earlier, holder in holders:
            # An idle node notices an absence ahead of its turn, when this model may still be due.
            may_be_due = self.plan.has_idle_nodes and earlier >= self.peer_client.context.first > 0
            timeouts = self.timeouts if may_be_due else without_waiting(self.timeouts)
            answer = self.fetcher.fetch(ModelId(earlier, slot, holder), timeouts)
            heard |= received_metadata_in(answer)
            if isinstance(answer, ValidModel):
                return answer.model, Replacement.trained(earlier, slot, holder), heard
        own: ValidModel | Missing | None = self.fetcher.latest
        if own is None:
            own = self._own_last_model(round)
            heard |= received_metadata_in(own) if own else NOTHING_RECEIVED
        if isinstance(own, ValidModel):
            text = f"this node's model of round {own.id.round}"
            return own.model, Replacement(text, node, own.id.round), heard
        if node >= self.plan.num_nodes - len(self.plan.joined):
            # Its readers would mix an untrained model into theirs.
            raise PeerError(
                f"node {node} has joined the run late and got no model of round {round} to "
                "start from. Check that its peer can reach those of the other nodes."
            )
        first = initial_arrays(self.peer_client, without_waiting(self.timeouts))
        return first, Replacement(FROM_SCRATCH), heard

    def _own_last_model(self, round: int) -> ValidModel | Missing | None:
        """Ask the own peer for this node's last model; if that is gone, so are the older ones."""
        node = self.peer_client.context.node
        reach = round if is_given_sequence(self.plan.topology) else _OWN_REACH
        for earlier in range(round, max(0, round - reach), -1):
            slot = self.plan.slot(node, earlier)
            if slot is not None:
                id = ModelId(earlier, slot, node)
                return self.fetcher.fetch(id, without_waiting(self.timeouts))
        return None
