"""The mean over a complete graph, computed once for all nodes that a process simulates.

Each of n nodes would fetch and add the same n models. Here the first one does, in the order of the
slots, so that the result does not depend on who is first. The others add only what belongs to their
own slot, such as its counters. They still report the traffic that real nodes would have.

Up to ``MOST_READERS`` nodes that count alike keep the bits and the reports of a deployment, in
which each begins its sum with its own model. The first one computes all these sums together. If a
model is missing, each mixes alone.

On a simulated network, the nodes that have got the same models share a mean.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from msgspec import Struct

from flwr_gossip.server_free.arrays.mixing import Mixture, rotated_sums
from flwr_gossip.server_free.arrays.models import Model, same_bits, signature_bytes
from flwr_gossip.server_free.compression import Compressor
from flwr_gossip.server_free.messages import MOST_READERS, Arrived, ExchangeOptions, Replacement
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FAILED, FetchTimeouts, Missing, ModelId, Traffic
from flwr_gossip.server_free.plans import VACANT, Plan, Source

from .accumulator import Accumulator, new_mixture
from .averaging import Mixed, MixingScope, SentModel
from .fallback import Fallback, NotArrived, missing_models, report_dead_nodes
from .fetcher import Fetcher
from .metadata import NOTHING_RECEIVED, ModelMetadata, ReceivedMetadata
from .omissions import sent_bytes
from .validator import ValidModel
from .whole_models import WholeModels

MIN_SLOTS = 9
"""Fewer nodes gain little, so each mixes alone, as in a deployment."""

_MOST_BYTES = 64 << 20
"""The memory for the sums of all slots. With larger models, the additions cost most anyway."""

_KEPT_MEANS = 2
"""The mean that most nodes get must outlast those of single nodes that have got other models."""


class _Mean(Struct, frozen=True):
    """The mean of a round."""

    model: Model
    """Empty if the result depends on the reader."""
    missing: dict[int, Missing]
    """By slot."""
    sizes: dict[int, int]
    """The bytes that each node sends to a reader."""
    total_size: int
    heard: ReceivedMetadata
    """Without the models that the holders have missed, which only the first reader reports."""
    all_failed: bool
    by_slot: Mapping[int, Model] = {}
    """The models in place of ``model``, if each slot adds in its own order."""


_PENDING = _Mean({}, {}, {}, 0, NOTHING_RECEIVED, False)
"""Stands for the sums of all slots while one thread computes them. The others mix alone."""

_latest: dict[Hashable, _Mean] = {}
"""The means used last in this process. Threads that miss one compute it too, so that none waits."""


@dataclass(slots=True)
class SharedMean:
    """An :class:`.Averaging` for one simulated node; it leaves other sums to ``whole_models``."""

    plan: Plan
    peer_client: PeerClient
    timeouts: FetchTimeouts
    options: ExchangeOptions
    compressor: Compressor
    fetcher: Fetcher
    fallback: Fallback
    whole_models: WholeModels
    arrived: Arrived | None = None
    _spared_bytes: int = 0
    _spared_fetches: int = 0

    def publish(
        self, slot: int, round: int, h: Model, private: Model, notes: ModelMetadata
    ) -> SentModel:
        """Publish the whole model."""
        return self.whole_models.publish(slot, round, h, private, notes)

    def average(self, slot: int, round: int, company: MixingScope) -> Mixed:
        """Return what :meth:`.WholeModels.average` does, except for rounding."""
        summed = self.whole_models.summed_slot(slot, round)
        size = len(self.plan.row(summed, round)) if self.plan._is_global(round) else 0
        if size < MIN_SLOTS or self._has_own_terms():
            return self.whole_models.sum_of(summed, round, reader_slot=slot)
        context, active = self.peer_client.context, self.plan.active(round)
        arrived = self.arrived
        withheld = frozenset(arrived.missing if arrived and arrived.round == round else ())
        key = (context.key, context.training, round, active, withheld)
        mean = _latest.get(key)
        is_weighted = bool(self.options.weighted_by)
        as_deployed = size <= MOST_READERS and not is_weighted
        if mean is None and as_deployed and not self.plan._averages(round):
            mixed = self.whole_models.sum_of(summed, round, reader_slot=slot)
            if self._can_add_for_all(mixed, size) and key not in _latest:
                _keep(key, _PENDING, 1)
                _keep(key, self._compute(summed, round, in_turn=True)[0], 1)
            return mixed
        if mean is None:
            mean, missing, heard = self._compute(summed, round)
        else:
            missing, heard = [], mean.heard
        _keep(key, mean, _KEPT_MEANS if withheld else 1)
        id = ModelId(round, summed, active[summed])
        model = mean.by_slot.get(summed, mean.model)
        reports_alone = mean.missing and as_deployed
        if reports_alone or not (model or (mean.all_failed and id.node != VACANT)):
            return self.whole_models.sum_of(summed, round, reader_slot=slot)
        own = self._own(id, mean)
        if mean.all_failed:
            # Each reader reports only its own slot, also if it mixes for another one.
            slots = [one for one in dict.fromkeys([summed, slot]) if one in mean.missing]
            failed = [(Source(one, active[one], 0.0), mean.missing[one]) for one in slots]
            return self.fallback.replacement(summed, round, slot, failed, heard)
        mixture = Mixture(summed, local_gets_rest=False, roles=self.options.roles)
        rest, is_exact = 0.0, is_weighted or self.plan._averages(round)
        if own is not None:
            if not is_exact:  # the own slot gets the weight of the missing models
                rest = len(mean.missing) / size
            mixture.add(summed, own.model, rest)
        mixture.add(VACANT, model, 1.0 - rest)
        used = Replacement.for_all_nodes(is_exact)
        return Mixed(
            self.whole_models.completed(mixture.finish(), summed, round, own),
            next_round=round + 1,
            missing=missing_models(missing, context.node, slot, used),
            received_metadata=heard,
        )

    def logical_traffic(self, traffic: Traffic) -> Traffic:
        """Return the traffic of a node that fetches all models itself."""
        if not (self._spared_bytes or self._spared_fetches):
            return traffic
        return replace(
            traffic,
            bytes_fetched=traffic.bytes_fetched + self._spared_bytes,
            fetches=traffic.fetches + self._spared_fetches,
        )

    def _has_own_terms(self) -> bool:
        """Return whether this node must read all models itself, even on a complete graph."""
        context = self.peer_client.context
        # Within a segment, such a codec sends differences, and each reader must decode them all.
        has_state = self.compressor.feeds_back and context.first < context.last
        return has_state or bool(self.arrived and self.arrived.older)

    def _can_add_for_all(self, first: Mixed, size: int) -> bool:
        """Return whether to compute the sums of all slots, given that of the ``first`` reader."""
        # Bases add to a reader's traffic, and its order decides which placeholder it gets.
        depends_on_reader = self.compressor.needs_base or self.options.roles.growing
        if depends_on_reader or first.missing or first.received_metadata.missing:
            return False
        return size * signature_bytes(self.whole_models.signature) <= _MOST_BYTES

    def _own(self, id: ModelId, mean: _Mean) -> ValidModel | None:
        """Fetch the model of the own slot, and count those that this node is spared."""
        own: ValidModel | Missing | None = mean.missing.get(id.slot)
        if id.node != VACANT and (not isinstance(own, Missing) or own.kind == FAILED):
            # From the peer in any case, which then knows that this node is done with older rounds.
            own = self.fetcher.accept(id, self.peer_client.fetch([id], self.timeouts)[0])
        not_spared = {self.peer_client.context.node, id.node} & mean.sizes.keys()
        self._spared_bytes += mean.total_size - sum(mean.sizes[n] for n in not_spared)
        self._spared_fetches += len(mean.sizes) - len(not_spared)
        return own if isinstance(own, ValidModel) else None

    def _compute(
        self, slot: int, round: int, in_turn: bool = False
    ) -> tuple[_Mean, NotArrived, ReceivedMetadata]:
        """Fetch and add all models; also return what this node reports on behalf of all readers."""
        sources, before = self.plan.row(slot, round), self.peer_client.traffic
        in_parts = self.compressor.needs_same_sums
        is_periodic = self.plan._averages(round)
        terms = Accumulator(
            new_mixture(
                self.options, VACANT, is_exact=True, in_parts=in_parts, is_periodic=is_periodic
            )
        )
        sizes = {}
        names = set()  # of the arrays of each model
        models = {}
        wanted = [ModelId(round, source.slot, source.node) for source in sources]
        answers = self.peer_client.fetch_each(wanted, self.timeouts)
        for source, id, answer in zip(sources, wanted, answers, strict=True):
            if not isinstance(answer, Missing):
                sizes[id.node] = sent_bytes(answer)
            accepted = self.fetcher.accept(id, answer)
            terms.add(replace(source, weight=1.0 / len(sources)), accepted)
            if isinstance(accepted, ValidModel):
                names.add(self._names(accepted.model))
                if in_turn:
                    models[source.slot] = accepted.model
        # This node is counted like all others, in _own().
        self._spared_bytes -= self.peer_client.traffic.bytes_fetched - before.bytes_fetched
        self._spared_fetches -= self.peer_client.traffic.fetches - before.fetches
        report_dead_nodes(self.peer_client, terms.missing)
        heard = terms.received_metadata
        missing = {source.slot: why for source, why in terms.missing}
        kinds = [why.kind for why in missing.values()]
        # A reader prefers its own model if none has examples, or if the shapes of records differ.
        # Without weights, its own arrays also stand in for those that only some models lack.
        is_common = heard.has_examples(missing) if self.options.weighted_by else len(names) == 1
        model = terms.finish() if is_common and "refused" not in kinds else {}
        mean = _Mean(
            model={} if in_turn else model,
            by_slot=self._own_sums(models, model) if in_turn else {},
            missing=missing,
            sizes=sizes,
            total_size=sum(sizes.values()),
            heard=heard.without_missing(),
            all_failed=kinds.count(FAILED) == len(sources),
        )
        return mean, terms.missing, heard

    def _own_sums(self, models: Mapping[int, Model], mean: Model) -> dict[int, Model]:
        """Return the ``mean`` of the models as each of their slots would compute it."""
        sums: dict[int, Any] = {slot: dict(mean) for slot in models}
        for name, array in mean.items():
            terms = [model[name] for model in models.values()]
            is_averaged = self.options.roles.is_averaged(name, array)
            if is_averaged and not all(same_bits(one, terms[0]) for one in terms):
                for own, total in zip(sums.values(), rotated_sums(terms), strict=True):
                    own[name] = np.asarray(total)
        return sums

    def _names(self, model: Model) -> frozenset[str]:
        roles = self.options.roles
        return frozenset(name for name, one in model.items() if not roles.is_placeholder(name, one))


def _keep(key: Hashable, mean: _Mean, most: int) -> None:
    """Make a mean the one that was used last, and drop all but the ``most`` latest."""
    _latest.pop(key, None)
    _latest[key] = mean
    for old in list(_latest)[:-most]:
        _latest.pop(old, None)
