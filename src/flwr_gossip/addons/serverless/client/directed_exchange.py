"""Gets the model that a node trains or evaluates in a server-directed run (``serverless``).

The ServerApp's order, not a plan, names the model: usually a weighted mean of a round's trained
models. The node fetches it from a peer, or else computes it. Replica nodes (``order.keepers``) then
store it for others.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from msgspec import structs

from flwr_gossip.addons.serverless.holders import Holders
from flwr_gossip.clients.exchange.averaging import Mixed, MixingScope
from flwr_gossip.clients.exchange.fetcher import Fetcher, without_waiting
from flwr_gossip.clients.exchange.mean import Compute, ReceivedModelOrder
from flwr_gossip.clients.exchange.metadata import ModelMetadata
from flwr_gossip.clients.user.records import travels_alone
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.sections.model_orders import INITIAL_NUMBER, MOST_HOLDERS
from flwr_gossip.server_free.support.logs import RateLimitedLog, node_list, sanitize

if TYPE_CHECKING:
    from flwr_gossip.addons.secure.client.ordered_mean import OrderedMean


@dataclass(slots=True)
class DirectedExchange:
    """Carries out one ``model_order`` at this node; ``masked`` has a real site's masked sums."""

    model_order: ReceivedModelOrder
    plan: Plan
    peer_client: PeerClient
    timeouts: FetchTimeouts
    fetcher: Fetcher
    log: RateLimitedLog
    options: ExchangeOptions
    masked: OrderedMean | None = None
    _stored_at: ModelId | None = None  # where this node's peer has the order's model

    def model(self, round: int, trains: bool, closes: bool, compute: Compute) -> Mixed:
        """Return the model for the work after ``round``, or raise ``PeerError`` if it is lost.

        With ``closes``, the round's own holders average together, instead of the next round's.
        """
        order, upload = self.model_order
        model, node = order.model, self.peer_client.context.node
        is_replica = node in order.keepers and not order.is_sealed
        last = round + trains  # the order's last round
        self._drop([ModelId(*at, node, Kind.SEALED) for at in order.discarded])
        # A node that has failed in an order may count as a holder without having opened its sum.
        mixed = None if node in model.holders else self._unsealed()
        mixed = mixed or self._fetch_from_any(last, trains or is_replica) or self._unsealed()
        if mixed is None:
            mixed = self._compute(
                compute, MixingScope.HOLDERS if closes else MixingScope.NEXT_HOLDERS
            )
        mixed = structs.replace(mixed, model={**mixed.model, **upload}, next_round=round + 1)
        number = order.upload or model.number
        if is_replica and self._stored_at != self._id(last, number):
            self._store(mixed, number, last)
        if self.masked and trains:
            self.masked.begin_training(self._stored_at, mixed.model)
        return mixed

    def _unsealed(self) -> Mixed | None:
        """Open this node's sealed sum of the model, if it has one, and store the model instead."""
        model, mixed = self.model_order.order.model, self.masked.unsealed() if self.masked else None
        if mixed and model.sealed and model.sealed.key:
            self._store(mixed, model.number, model.round)
            self._drop([replace(self._id(model.round, model.sealed.slot), kind=Kind.SEALED)])
        return mixed

    def _drop(self, sealed: list[ModelId]) -> None:
        """Have the peer drop sealed sums, which it does for a message that replaces them."""
        if sealed:
            self.peer_client.publish(replace(sealed[-1], slot=0, kind=Kind.MASKED), {}, (), sealed)

    def _id(self, round: int, number: int) -> ModelId:
        return ModelId(round, number, self.peer_client.context.node, Kind.ORDERED)

    def _fetch_from_any(self, last: int, with_records: bool) -> Mixed | None:
        """Try this node's parent in the broadcast tree, then the holders; None if all fail."""
        order, node = self.model_order.order, self.peer_client.context.node
        model, no_wait = order.model, without_waiting(self.timeouts)
        if (
            model.sealed and model.sealed.key and not model.holders
        ):  # they may have opened it by now
            model = structs.replace(model, holders=model.sealed.holders, stored=model.round)
        slot = self.plan.slot(node, last) if last else None
        speeds = self.options.sharing.speeds
        remote = Holders.of([n for n in model.holders if n != node], speeds)
        holders = [node] * (node in model.holders) + remote.asked_by(node if slot is None else slot)
        sources = [(model.stored, holder, no_wait) for holder in holders[:MOST_HOLDERS]]
        if node in order.parents:
            sources.insert(0, (last, order.parents[node], self.timeouts))
        for round, holder, timeouts in sources:
            id = ModelId(round, model.number, holder, Kind.ORDERED)
            answer = self._fetch(id, timeouts, with_records)
            if isinstance(answer, Mixed):
                if answer.missing_slots and model.holders:  # that node had to recompute it
                    continue
                self._stored_at = id if holder == node else None
                return answer
            self.log.warning(f"gossip: no model from node {holder}: {sanitize(answer.reason, 300)}")
        return None

    def _fetch(self, id: ModelId, timeouts: FetchTimeouts, with_records: bool) -> Mixed | Missing:
        """Fetch a stored model, with its extra arrays (records, optimizer state) if asked."""
        main = self.fetcher.fetch(id, timeouts)
        if isinstance(main, Missing):
            return main
        extra: Model | Missing = {}
        if with_records and main.metadata.has_records:
            extra = self.fetcher.extra_arrays(replace(id, kind=Kind.BESIDE), main.model)
        if isinstance(extra, Missing):
            return extra
        metadata = ModelMetadata(
            start=main.metadata.start, missing_slots=main.metadata.missing_slots
        )
        missing_slots = sorted(
            self.model_order.order.model.included_slots.intersection(metadata.missing_slots or ())
        )
        return Mixed(
            {**main.model, **extra}, next_round=0, missing_slots=missing_slots, metadata=metadata
        )

    def _compute(self, compute: Compute, scope: MixingScope) -> Mixed:
        """Compute the mean: with the order's averagers if this node is one, or else alone."""
        order, node = self.model_order.order, self.peer_client.context.node
        model = order.model
        if model.number == INITIAL_NUMBER:
            return compute(0, 0, MixingScope.ALONE)
        if model.sealed or not model.weights:
            raise PeerError(
                f"no node has delivered the model that the strategy has sent; it was at "
                f"{node_list(model.holders)}. Check that this peer can reach theirs."
            )
        local_slot = self.plan.slot(node, model.round)
        if node in order.averagers:
            mixed = compute(order.averagers.index(node), model.round, scope)
        else:
            timely = model.weights.keys() - model.stand_ins.keys() or model.weights.keys()
            slot = local_slot if local_slot is not None and local_slot in timely else min(timely)
            mixed = compute(slot, model.round, MixingScope.ALONE)
        missing = {m.slot: m for m in mixed.missing if m.round == model.round}
        if mixed.is_average and (model.included_slots or model.weights.keys()) <= missing.keys():
            # The result would consist of the replies that the strategy has dropped.
            reason = missing[min(model.included_slots or model.weights)].reason
            raise PeerError(f"none of the models that the strategy averages has arrived: {reason}")
        missing_slots = tuple(sorted(model.included_slots & missing.keys()))
        if self.options.secure or not missing_slots:
            return mixed
        metadata = structs.replace(mixed.metadata, missing_slots=missing_slots)
        return structs.replace(mixed, missing_slots=missing_slots, metadata=metadata)

    def _store(self, mixed: Mixed, number: int, round: int) -> None:
        """Store a replica of the model at this node's peer."""
        main = {name: array for name, array in mixed.model.items() if travels_alone(name)}
        extra = {name: array for name, array in mixed.model.items() if name not in main}
        id, is_summed = self._id(round, number), self.options.secure or self.masked
        if is_summed and not (mixed.is_average or self.model_order.upload):
            # No model has arrived, so `mixed` is a fallback. It must not pass for the mean, which
            # other nodes may have.
            notice = ModelMetadata(failure="it has not got the mean itself")
            self.peer_client.publish(id, notice.attached_to({}, ()), (), keep=True)
            return
        if extra:  # first, since readers do not wait for these arrays
            self.peer_client.publish(replace(id, kind=Kind.BESIDE), extra, (), keep=True)
        metadata = ModelMetadata(
            start=mixed.metadata.start,
            has_records=bool(extra),
            missing_slots=mixed.metadata.missing_slots,
        )
        self.peer_client.publish(id, metadata.attached_to(main, ()), (), keep=True)
        self._stored_at = id
