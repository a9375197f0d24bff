"""The weighted mean over a complete graph, computed once for all nodes that a process simulates.

Each of n nodes would fetch and add the same n models. Here the first one does, in the order of the
slots, so that the result does not depend on who is first. The others add only what belongs to their
own slot, such as its counters. They still report the traffic that real nodes would have.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, replace

from ...server_free.arrays.mixing import Mixture
from ...server_free.arrays.models import Model
from ...server_free.compression import Compressor
from ...server_free.messages import FOR_ALL_NODES, ExchangeOptions, Replacement
from ...server_free.peers.client.connect import PeerClient
from ...server_free.peers.types import FAILED, FetchTimeouts, Missing, ModelId, Traffic
from ...server_free.plans import VACANT, Plan, Source
from .averaging import Company, Mixed, SentModel
from .fallback import Fallback, NotArrived, missing_models, report_dead_nodes
from .fetched_sum import Sum, new_mixture
from .fetcher import Fetcher
from .notes import Heard, Notes
from .omissions import sent_bytes
from .validator import Received
from .whole_models import WholeModels

MIN_SLOTS = 9
"""Fewer nodes gain little, so they add in the same order as in a deployment."""


@dataclass(frozen=True, slots=True)
class _Mean:
    """The mean of a round."""

    model: Model
    """Empty if the result depends on the reader."""
    missing: dict[int, Missing]
    """By slot."""
    sizes: dict[int, int]
    """The bytes that each node sends to a reader."""
    heard: Heard
    """Without the models that the holders have missed, which only the first reader reports."""
    all_failed: bool


_latest: dict[Hashable, _Mean] = {}
"""The latest mean of this process. Threads that miss it compute it too, so that none waits."""


@dataclass(slots=True)
class SharedMean:
    """An :class:`.Averaging` for one simulated node, which leaves all other sums to ``whole``."""

    plan: Plan
    link: PeerClient
    timeouts: FetchTimeouts
    options: ExchangeOptions
    compressor: Compressor
    fetcher: Fetcher
    fallback: Fallback
    whole: WholeModels
    _spared_bytes: int = 0
    _spared_fetches: int = 0

    def publish(self, slot: int, round: int, h: Model, private: Model, notes: Notes) -> SentModel:
        """Publish the whole model."""
        return self.whole.publish(slot, round, h, private, notes)

    def publish_failure(self, slot: int, round: int, untrained: Model, notes: Notes) -> None:
        """Publish a notice in its place."""
        self.whole.publish_failure(slot, round, untrained, notes)

    def average(self, slot: int, round: int, company: Company) -> Mixed:
        """Return what :meth:`.WholeModels.average` does, except for rounding."""
        summed = self.whole.summed_slot(slot, round)
        if not self._serves(summed, round):
            return self.whole.sum_of(summed, round, reader_slot=slot)
        context, active = self.link.context, self.plan.active(round)
        key = (context.key, context.training, round, active)
        mean = _latest.get(key)
        if mean is None:
            _latest.clear()
            mean, missing, heard = self._compute(summed, round)
            _latest[key] = mean
        else:
            missing, heard = [], mean.heard
        id = ModelId(round, summed, active[summed])
        if not (mean.model or (mean.all_failed and id.node != VACANT)):
            return self.whole.sum_of(summed, round, reader_slot=slot)
        own = self._own(id, mean)
        if mean.all_failed:
            # Each reader reports only its own slot, also if it mixes for another one.
            slots = [one for one in dict.fromkeys([summed, slot]) if one in mean.missing]
            failed = [(Source(one, active[one], 0.0), mean.missing[one]) for one in slots]
            return self.fallback.replacement(summed, round, slot, failed, heard)
        mixture = Mixture(summed, own_gets_rest=False, roles=self.options.roles)
        if own is not None:
            mixture.add(summed, own.model, 0.0)
        mixture.add(VACANT, mean.model, 1.0)
        return Mixed(
            self.whole.completed(mixture.finish(), summed, round, own),
            next_round=round + 1,
            missing=missing_models(missing, context.node, slot, Replacement(FOR_ALL_NODES)),
            heard=heard,
        )

    def counted(self, traffic: Traffic) -> Traffic:
        """Return the traffic of a node that fetches all models itself."""
        return replace(
            traffic,
            bytes_fetched=traffic.bytes_fetched + self._spared_bytes,
            fetches=traffic.fetches + self._spared_fetches,
        )

    def _serves(self, slot: int, round: int) -> bool:
        """Return whether all nodes compute the same mean of ``round``."""
        context = self.link.context
        # Within a segment, such a codec sends differences, and each reader must decode them all.
        has_state = self.compressor.feeds_back and context.first < context.last
        if has_state or self.plan.robust or not self.options.weighted_by:
            return False
        return self.plan.is_complete and len(self.plan.row(slot, round)) >= MIN_SLOTS

    def _own(self, id: ModelId, mean: _Mean) -> Received | None:
        """Fetch the model of the own slot, and count those that this node is spared."""
        own: Received | Missing | None = mean.missing.get(id.slot)
        if id.node != VACANT and (not isinstance(own, Missing) or own.kind == FAILED):
            # From the peer in any case, which then knows that this node is done with older rounds.
            own = self.fetcher.accept(id, self.link.fetch([id], self.timeouts)[0])
        not_spared = {self.link.context.node, id.node} & mean.sizes.keys()
        self._spared_bytes += sum(mean.sizes.values()) - sum(mean.sizes[n] for n in not_spared)
        self._spared_fetches += len(mean.sizes) - len(not_spared)
        return own if isinstance(own, Received) else None

    def _compute(self, slot: int, round: int) -> tuple[_Mean, NotArrived, Heard]:
        """Fetch and add all models; also return what this node reports on behalf of all readers."""
        sources, before = self.plan.row(slot, round), self.link.traffic
        adds_alike = self.compressor.needs_same_sums
        terms = Sum(new_mixture(self.options, VACANT, is_exact=True, in_parts=adds_alike))
        sizes = {}
        wanted = [ModelId(round, source.slot, source.node) for source in sources]
        answers = self.link.fetch_each(wanted, self.timeouts)
        for source, id, answer in zip(sources, wanted, answers, strict=True):
            if not isinstance(answer, Missing):
                sizes[id.node] = sent_bytes(answer)
            terms.add(replace(source, weight=1.0 / len(sources)), self.fetcher.accept(id, answer))
        # This node is counted like all others, in _own().
        self._spared_bytes -= self.link.traffic.bytes_fetched - before.bytes_fetched
        self._spared_fetches -= self.link.traffic.fetches - before.fetches
        report_dead_nodes(self.link, terms.missing)
        heard = terms.heard
        missing = {source.slot: why for source, why in terms.missing}
        kinds = [why.kind for why in missing.values()]
        # A reader prefers its own model if none has examples, or if the shapes of records differ.
        is_common = heard.has_examples(without=missing) and "refused" not in kinds
        mean = _Mean(
            model=terms.finish() if is_common else {},
            missing=missing,
            sizes=sizes,
            heard=heard.without_missing(),
            all_failed=kinds.count(FAILED) == len(sources),
        )
        return mean, terms.missing, heard
