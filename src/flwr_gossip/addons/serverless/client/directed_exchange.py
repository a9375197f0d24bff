"""Gets the model that the ServerApp has ordered, in place of the one that a plan would mix."""

from __future__ import annotations

from dataclasses import dataclass, replace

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


@dataclass(frozen=True, slots=True)
class DirectedExchange:
    """Gets the model that the ServerApp has ordered, which is computed only if nobody has it."""

    model_order: ReceivedModelOrder
    plan: Plan
    peer_client: PeerClient
    timeouts: FetchTimeouts
    fetcher: Fetcher
    log: RateLimitedLog
    options: ExchangeOptions

    def model(self, round: int, trains: bool, closes: bool, compute: Compute) -> Mixed:
        """Return the model for the work after ``round``; raises ``PeerError`` if it is lost."""
        order, upload = self.model_order
        is_keeper = self.peer_client.context.node in order.keepers
        last = round + trains  # of the order
        mixed = self._fetched(last, with_records=trains or is_keeper)
        if mixed is None:
            mixed = self._computed(
                compute, MixingScope.HOLDERS if closes else MixingScope.NEXT_HOLDERS
            )
        mixed = structs.replace(mixed, model={**mixed.model, **upload}, next_round=round + 1)
        if is_keeper:
            self._store(mixed, order.upload or order.model.number, last)
        return mixed

    def _fetched(self, last: int, with_records: bool) -> Mixed | None:
        """Return the model from the first node that delivers it."""
        order, node = self.model_order.order, self.peer_client.context.node
        model, at_once = order.model, without_waiting(self.timeouts)
        slot = self.plan.slot(node, last) if last else None
        speeds = self.options.sharing.speeds
        others = Holders.of([one for one in model.holders if one != node], speeds)
        holders = [node] * (node in model.holders) + others.asked_by(node if slot is None else slot)
        sources = [(model.stored, holder, at_once) for holder in holders[:MOST_HOLDERS]]
        if node in order.parents:
            sources.insert(0, (last, order.parents[node], self.timeouts))
        for round, holder, timeouts in sources:
            id = ModelId(round, model.number, holder, Kind.ORDERED)
            answer = self._whole(id, timeouts, with_records)
            if isinstance(answer, Mixed):
                if answer.missing_slots and model.holders:  # that node has had to compute it anew
                    continue
                return answer
            self.log.warning(f"gossip: no model from node {holder}: {sanitize(answer.reason, 300)}")
        return None

    def _whole(self, id: ModelId, timeouts: FetchTimeouts, with_records: bool) -> Mixed | Missing:
        main = self.fetcher.fetch(id, timeouts)
        if isinstance(main, Missing):
            return main
        beside: Model | Missing = {}
        if with_records and main.metadata.has_records:
            beside = self.fetcher.extra_arrays(replace(id, kind=Kind.BESIDE), main.model)
        if isinstance(beside, Missing):
            return beside
        notes = ModelMetadata(start=main.metadata.start, missing_slots=main.metadata.missing_slots)
        lacking = sorted(
            self.model_order.order.model.included_slots.intersection(notes.missing_slots or ())
        )
        return Mixed({**main.model, **beside}, next_round=0, missing_slots=lacking, metadata=notes)

    def _computed(self, compute: Compute, company: MixingScope) -> Mixed:
        order, node = self.model_order.order, self.peer_client.context.node
        model = order.model
        if model.number == INITIAL_NUMBER:
            return compute(0, 0, MixingScope.ALONE)
        if not model.weights:
            raise PeerError(
                f"no node has delivered the model that the strategy has sent; it was at "
                f"{node_list(model.holders)}. Check that this peer can reach theirs."
            )
        own = self.plan.slot(node, model.round)
        if node in order.averagers:
            mixed = compute(order.averagers.index(node), model.round, company)
        else:
            timely = model.weights.keys() - model.stand_ins.keys() or model.weights.keys()
            slot = own if own is not None and own in timely else min(timely)
            mixed = compute(slot, model.round, MixingScope.ALONE)
        missing = {one.slot: one for one in mixed.missing if one.round == model.round}
        if mixed.is_average and (model.included_slots or model.weights.keys()) <= missing.keys():
            # The result would consist of the replies that the strategy has dropped.
            reason = missing[min(model.included_slots or model.weights)].reason
            raise PeerError(f"none of the models that the strategy averages has arrived: {reason}")
        lacking = tuple(sorted(model.included_slots & missing.keys()))
        if self.options.secure or not lacking:
            return mixed
        notes = structs.replace(mixed.metadata, missing_slots=lacking)
        return structs.replace(mixed, missing_slots=lacking, metadata=notes)

    def _store(self, mixed: Mixed, number: int, round: int) -> None:
        main = {name: one for name, one in mixed.model.items() if travels_alone(name)}
        beside = {name: one for name, one in mixed.model.items() if name not in main}
        id = ModelId(round, number, self.peer_client.context.node, Kind.ORDERED)
        if self.options.secure and not (mixed.is_average or self.model_order.upload):
            # A replacement must not pass for the mean: its readers could sum with no other node.
            notice = ModelMetadata(failure="it has not got the mean itself")
            self.peer_client.publish(id, notice.attached_to({}, ()), (), keep=True)
            return
        if beside:  # first, since its readers do not wait for it
            self.peer_client.publish(replace(id, kind=Kind.BESIDE), beside, (), keep=True)
        notes = ModelMetadata(
            start=mixed.metadata.start,
            has_records=bool(beside),
            missing_slots=mixed.metadata.missing_slots,
        )
        self.peer_client.publish(id, notes.attached_to(main, ()), (), keep=True)
