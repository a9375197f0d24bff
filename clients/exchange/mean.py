"""The mean model: nodes compute it for the ServerApp, and the others get it from these."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from ...server_free.arrays.layouts import ArrayLayout
from ...server_free.arrays.models import Model, Signature, content_digest, with_metadata
from ...server_free.arrays.parts import cutting_in
from ...server_free.compression import Direct
from ...server_free.errors import PeerError
from ...server_free.messages import ExchangeOptions, MeanTeam
from ...server_free.ordered_models import INITIAL_NUMBER, MOST_HOLDERS, Holders, ModelOrder
from ...server_free.peers.client.connect import PeerClient
from ...server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId, final_id
from ...server_free.plans import Plan
from ...server_free.support.logs import RateLimitedLog, brief, node_list
from ..user.records import travels_alone
from .averaging import Company, Mixed
from .fetcher import Fetcher, free_memory, without_waiting
from .mean_sums import Mean, MeanSums
from .notes import Notes
from .offers import Offers
from .omissions import OmittingLink
from .validator import ModelValidator, Received

Compute = Callable[[int, int, Company], Mixed]
"""Mixes for a slot and a round."""


@dataclass(frozen=True, slots=True)
class MeanExchange:
    """A node's share in computing the mean model, and in passing it on."""

    plan: Plan
    link: OmittingLink
    timeouts: FetchTimeouts
    signature: Signature
    options: ExchangeOptions
    fetcher: Fetcher
    log: RateLimitedLog

    def offer(self, slot: int, round: int, model: Model, notes: Notes) -> None:
        """Store the mixed model of ``slot`` for a mean or an evaluation."""
        self._offers(round).offer(slot, model, notes)

    def offer_as_mean(self, slot: int | None, round: int, model: Model) -> None:
        """Store a model that all slots have, in the place of the result of :meth:`compute`.

        It also takes the place of the offer for ``slot``, if this node has yet to make one.
        """
        self._store(round, model)
        if slot is not None:
            offers = self._offers(round)
            offers.decline([offers.id(slot, place) for place in offers.places])

    def offered(self, slot: int, round: int) -> Model | None:
        """Return the mixed model that the holder of ``slot`` has stored, if it arrives."""
        answer = self._offers(round).model(slot)
        return None if isinstance(answer, Missing) else answer

    def add_up(self, team: MeanTeam, round: int, is_common: bool) -> None:
        """Do this node's share of a mean that another one computes.

        If its own model ``is_common``, that node almost always has the mean already.
        """
        sums = MeanSums(team, self._offers(round), self.options)
        if is_common:
            sums.decline()
        else:
            sums.add_up()

    def compute(self, team: MeanTeam, round: int, offer: bool) -> Mean:
        """Return the mean of those mixed models of the team's slots that arrive.

        With ``offer``, the mean is stored for other nodes.
        """
        free_memory(self.link, self.signature)
        sums = MeanSums(team, self._offers(round), self.options)
        sums.add_up()
        mean = sums.mean()
        if offer and mean.model:
            notes = Notes(is_minority=2 * len(mean.slots) <= len(team.slots))
            self._store(round, notes.attached_to(mean.model, self.signature))
        return mean

    def fetch(
        self, holders: Sequence[int], round: int, digest: str, layout: ArrayLayout
    ) -> Model | None:
        """Return the mean model from the first of the nodes that has it, or None.

        The last of them computed it, the others pass it on with :meth:`offer_final`. The ``digest``
        of the arranged model shows whether a node has sent another one. If it is "", the ServerApp
        has not accepted the mean, which must then be that of a majority. The result may lack the
        arrays that the ``layout`` does not hand out.
        """
        for node in holders:
            if node == holders[-1]:
                id = ModelId(round, 0, node, Kind.MEAN)
                mean = self.fetcher.fetch(id)
                answer = mean if isinstance(mean, Missing) else layout.arranged(mean.model)
                if not digest and isinstance(mean, Received) and mean.notes.is_minority:
                    answer = Missing(id, "refused", "it lacks at least half of the nodes' models")
            else:  # it is arranged already, so only its digest can validate it
                id = final_id(node)
                (answer,) = self.link.fetch([id], self.timeouts)
            if digest and not isinstance(answer, Missing) and content_digest(answer) != digest:
                answer = Missing(id, "refused", "its digest is not the one that the ServerApp has")
            if isinstance(answer, Missing):
                reason = brief(answer.reason, 300)
                self.log.warning(f"gossip: no mean model from node {node}: {reason}")
                continue
            return layout.by_initial_names(answer, self.signature)
        return None

    def offer_final(self, model: Model, about: Mapping[str, str]) -> None:
        """Store the arranged final model for other nodes, also for those that come back later.

        So the node that computed it need not send it to all. ``about`` is its metadata, which
        replaces that of the node from which the model came.
        """
        try:
            offered = with_metadata(dict(model), **about)
            self.link.publish(final_id(self.link.context.node), offered, ())
        except PeerError as error:  # this node has the model, and others may get it elsewhere
            self.log.warning(f"gossip: the final model is not passed on: {error}")

    def _offers(self, round: int) -> Offers:
        options, is_weighted = self.options, bool(self.options.weighted_by)
        # They are never compressed, and a codec with feedback would keep a copy of each.
        validator = ModelValidator(self.signature, Direct(), options.roles, is_weighted)
        in_parts, cutting = options.mean_in_parts, cutting_in(options.cuttings, round)
        return Offers(self.plan, round, in_parts, cutting, self.link, self.timeouts, validator)

    def _store(self, round: int, message: Model) -> None:
        free_memory(self.link, self.signature)  # the own peer is about to hold the most models
        id = ModelId(round, 0, self.link.context.node, Kind.MEAN)
        self.link.publish(id, message, (), keep=True)


class Ordered(NamedTuple):
    """The ServerApp's order for a model, and the arrays that it has sent with it, if any."""

    order: ModelOrder
    upload: Model


@dataclass(frozen=True, slots=True)
class OrderedExchange:
    """Gets the model that the ServerApp has ordered, which is computed only if nobody has it."""

    ordered: Ordered
    plan: Plan
    link: PeerClient
    timeouts: FetchTimeouts
    fetcher: Fetcher
    log: RateLimitedLog
    options: ExchangeOptions

    def model(self, round: int, trains: bool, closes: bool, compute: Compute) -> Mixed:
        """Return the model for the work after ``round``; raises ``PeerError`` if it is lost."""
        order, upload = self.ordered
        is_keeper = self.link.context.node in order.keepers
        last = round + trains  # of the order
        mixed = self._fetched(last, with_records=trains or is_keeper)
        if mixed is None:
            mixed = self._computed(compute, Company.HOLDERS if closes else Company.NEXT_HOLDERS)
        mixed = replace(mixed, model={**mixed.model, **upload}, next_round=round + 1)
        if is_keeper:
            self._store(mixed, order.upload or order.model.number, last)
        return mixed

    def _fetched(self, last: int, with_records: bool) -> Mixed | None:
        """Return the model from the first node that delivers it."""
        order, node = self.ordered.order, self.link.context.node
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
                return answer
            self.log.warning(f"gossip: no model from node {holder}: {brief(answer.reason, 300)}")
        return None

    def _whole(self, id: ModelId, timeouts: FetchTimeouts, with_records: bool) -> Mixed | Missing:
        main = self.fetcher.fetch(id, timeouts)
        if isinstance(main, Missing):
            return main
        beside: Model | Missing = {}
        if with_records and main.notes.has_records:
            beside = self.fetcher.beside(replace(id, kind=Kind.BESIDE), main.model)
        if isinstance(beside, Missing):
            return beside
        return Mixed({**main.model, **beside}, next_round=0, notes=Notes(start=main.notes.start))

    def _computed(self, compute: Compute, company: Company) -> Mixed:
        order, node = self.ordered.order, self.link.context.node
        model = order.model
        if model.number == INITIAL_NUMBER:
            return compute(0, 0, Company.ALONE)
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
            mixed = compute(slot, model.round, Company.ALONE)
        missing = {one.slot: one for one in mixed.missing if one.round == model.round}
        if mixed.is_average and model.weights.keys() <= missing.keys():
            # The result would consist of the replies that the strategy has dropped.
            reason = missing[min(model.weights)].reason
            raise PeerError(f"none of the models that the strategy averages has arrived: {reason}")
        return mixed

    def _store(self, mixed: Mixed, number: int, round: int) -> None:
        main = {name: one for name, one in mixed.model.items() if travels_alone(name)}
        beside = {name: one for name, one in mixed.model.items() if name not in main}
        id = ModelId(round, number, self.link.context.node, Kind.ORDERED)
        if self.options.secure and not (mixed.is_average or self.ordered.upload):
            # A replacement must not pass for the mean: its readers could sum with no other node.
            notice = Notes(failure="it has not got the mean itself")
            self.link.publish(id, notice.attached_to({}, ()), (), keep=True)
            return
        if beside:  # first, since its readers do not wait for it
            self.link.publish(replace(id, kind=Kind.BESIDE), beside, (), keep=True)
        notes = Notes(start=mixed.notes.start, has_records=bool(beside))
        self.link.publish(id, notes.attached_to(main, ()), (), keep=True)
