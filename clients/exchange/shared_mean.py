"""Speeds up simulations by caching the average over a complete graph for all nodes in a process.

Each of n nodes would otherwise fetch and add the same n models. Here only the first node does, in
slot order, so that the result does not depend on which node is first. The others add only what
belongs to their own slot, such as its counters. They still report the traffic that real nodes would
have.

Unweighted runs of up to ``MOST_READERS`` nodes reproduce the bits and reports of a deployment,
where each node begins its sum with its own model. The first node computes all these sums together.
If a model is missing, each node mixes alone.

On a simulated network, ``arrived`` lists the withheld models, and the nodes that have received the
same models share a mean.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from msgspec import Struct

from flwr_gossip.server_free.arrays.mixing import Mixture, rotated_sums
from flwr_gossip.server_free.arrays.models import Model, same_bits, signature_bytes
from flwr_gossip.server_free.messages import MOST_READERS, Arrived, Replacement
from flwr_gossip.server_free.peers.types import FAILED, FetchTimeouts, Missing, ModelId, Traffic
from flwr_gossip.server_free.plans import VACANT, Source

from .accumulator import common_sum
from .averaging import Mixed, MixingScope
from .fallback import NotArrived, missing_models, report_dead_nodes
from .metadata import NOTHING_RECEIVED, ReceivedMetadata
from .omissions import sent_bytes
from .validator import ValidModel
from .whole_models import WholeModels

MIN_SLOTS = 9
"""Fewer nodes gain little, so each mixes alone, as in a deployment."""

_MAX_BYTES = 64 << 20
"""The memory limit for all slots' sums. With larger models, the additions dominate anyway."""

_KEPT_MEANS = 2
"""The cache size if models are withheld: the mean that most nodes get must outlast the others."""


class _Mean(Struct, frozen=True):
    """The cached mean of a round."""

    model: Model
    """Empty if the result depends on the reader."""
    missing: dict[int, Missing]
    """By slot."""
    sizes: dict[int, int]
    """The bytes that each node sends to a reader."""
    total_size: int
    metadata: ReceivedMetadata
    """Without the models that the holders have missed, which only the first reader reports."""
    all_failed: bool
    by_slot: Mapping[int, Model] = {}
    """Each slot's mean, used instead of ``model`` if each slot adds in its own order."""


_PENDING = _Mean({}, {}, {}, 0, NOTHING_RECEIVED, False)
"""A placeholder while one thread computes all slots' sums. Meanwhile, other threads mix alone."""

_latest: dict[Hashable, _Mean] = {}
"""The process's LRU cache of means. On a miss, each thread computes the mean, so none blocks."""


@dataclass(slots=True, kw_only=True)
class SharedMean(WholeModels):
    """The averaging of one simulated node, which caches the sums over a complete graph."""

    timeouts: FetchTimeouts
    arrived: Arrived | None
    mixes_anew: bool
    _skipped_bytes: int = 0
    _skipped_fetches: int = 0

    def average(self, slot: int, round: int, scope: MixingScope) -> Mixed:
        """Return the same result as :meth:`.WholeModels.average`, except for rounding."""
        summed = self.summed_slot(slot, round)
        size = len(self.plan.row(summed, round)) if self.plan._is_global(round) else 0
        if size < MIN_SLOTS or self._must_read_all():
            return self.sum_of(summed, round, reader_slot=slot)
        context, active = self.peer_client.context, self.plan.active(round)
        arrived = self.arrived
        withheld = frozenset(arrived.missing if arrived and arrived.round == round else ())
        key = (context.key, context.training, round, active, withheld, self.mixes_anew)
        mean = _latest.get(key)
        is_weighted = bool(self.options.weighted_by)
        as_deployed = size <= MOST_READERS and not is_weighted
        # In rounds of `average_every`, real nodes add in slot order too.
        if mean is None and as_deployed and not self.plan._averages(round):
            mixed = self.sum_of(summed, round, reader_slot=slot)
            if self._can_add_for_all(mixed, size) and key not in _latest:
                _cache(key, _PENDING, 1)
                _cache(key, self._compute(summed, round, per_slot=True)[0], 1)
            return mixed
        if mean is None:
            mean, missing, received = self._compute(summed, round)
        else:
            missing, received = [], mean.metadata
        _cache(key, mean, _KEPT_MEANS if withheld else 1)
        id = ModelId(round, summed, active[summed])
        model = mean.by_slot.get(summed, mean.model)
        reports_alone = mean.missing and as_deployed
        if reports_alone or not (model or (mean.all_failed and id.node != VACANT)):
            return self.sum_of(summed, round, reader_slot=slot)
        local_model = self._fetch_local(id, mean)
        if mean.all_failed:
            # Each reader reports only its own slot, even if it mixes for another slot.
            slots = [s for s in dict.fromkeys([summed, slot]) if s in mean.missing]
            failed = [(Source(s, active[s], 0.0), mean.missing[s]) for s in slots]
            return self.fallback.replacement(summed, round, slot, failed, received)
        mixture = Mixture(summed, local_gets_rest=False, roles=self.options.roles)
        local_weight, is_exact = 0.0, is_weighted or self.plan._averages(round)
        if local_model is not None:
            if not is_exact:  # the local slot gets the weight of the missing models
                local_weight = len(mean.missing) / size
            mixture.add(summed, local_model.model, local_weight)
        mixture.add(VACANT, model, 1.0 - local_weight)
        replacement = Replacement.for_all_nodes(is_exact)
        return Mixed(
            self.add_slot_state(mixture.finish(), summed, round, local_model),
            next_round=round + 1,
            missing=missing_models(missing, context.node, slot, replacement),
            received_metadata=received,
        )

    def logical_traffic(self, traffic: Traffic) -> Traffic:
        """Return the traffic of a node that fetches all models itself."""
        if not (self._skipped_bytes or self._skipped_fetches):
            return traffic
        return replace(
            traffic,
            bytes_fetched=traffic.bytes_fetched + self._skipped_bytes,
            fetches=traffic.fetches + self._skipped_fetches,
        )

    def _must_read_all(self) -> bool:
        """Return whether this node must read all models itself, even on a complete graph."""
        context = self.peer_client.context
        # Within a segment, a codec with error feedback sends deltas that each reader must decode.
        has_state = self.compressor.feeds_back and context.first < context.last
        return has_state or bool(self.arrived and self.arrived.older)

    def _can_add_for_all(self, first: Mixed, size: int) -> bool:
        """Return whether to compute all slots' sums, given the ``first`` reader's result."""
        # Fetching bases adds to a reader's traffic, and the order of its additions decides which
        # placeholder it gets for a growing vector.
        depends_on_reader = self.compressor.needs_base or self.options.roles.growing
        if depends_on_reader or first.missing or first.received_metadata.missing:
            return False
        return size * signature_bytes(self.publisher.parts.signature) <= _MAX_BYTES

    def _fetch_local(self, id: ModelId, mean: _Mean) -> ValidModel | None:
        """Fetch the local slot's model, and add the skipped fetches to the reported traffic."""
        answer: ValidModel | Missing | None = mean.missing.get(id.slot)
        if id.node != VACANT and (not isinstance(answer, Missing) or answer.kind == FAILED):
            # Always ask the peer, which then knows that this node is done with older rounds.
            answer = self.fetcher.accept(id, self.peer_client.fetch([id], self.timeouts)[0])
        not_skipped = {self.peer_client.context.node, id.node} & mean.sizes.keys()
        self._skipped_bytes += mean.total_size - sum(mean.sizes[n] for n in not_skipped)
        self._skipped_fetches += len(mean.sizes) - len(not_skipped)
        return answer if isinstance(answer, ValidModel) else None

    def _compute(
        self, slot: int, round: int, per_slot: bool = False
    ) -> tuple[_Mean, NotArrived, ReceivedMetadata]:
        """Fetch and add all models; also return what this node reports on behalf of all readers."""
        sources, old_traffic = self.plan.row(slot, round), self.peer_client.traffic
        accumulator = common_sum(
            self.options, self.compressor.needs_same_sums, self.plan._averages(round)
        )
        sizes = {}
        names = set()  # of the arrays of each model
        models = {}
        ids = [ModelId(round, source.slot, source.node) for source in sources]
        answers = self.peer_client.fetch_each(ids, self.timeouts)
        for source, id, answer in zip(sources, ids, answers, strict=True):
            if not isinstance(answer, Missing):
                sizes[id.node] = sent_bytes(answer)
            accepted = self.fetcher.accept(id, answer)
            accumulator.add(replace(source, weight=1.0 / len(sources)), accepted)
            if isinstance(accepted, ValidModel):
                names.add(self._names(accepted.model))
                if per_slot:
                    models[source.slot] = accepted.model
        # Subtract these fetches, since `_fetch_local` counts them for this node too.
        self._skipped_bytes -= self.peer_client.traffic.bytes_fetched - old_traffic.bytes_fetched
        self._skipped_fetches -= self.peer_client.traffic.fetches - old_traffic.fetches
        report_dead_nodes(self.peer_client, accumulator.missing)
        received = accumulator.received_metadata
        missing = {source.slot: answer for source, answer in accumulator.missing}
        kinds = [answer.kind for answer in missing.values()]
        # A reader prefers its own model if no model has examples, or if the shapes of records
        # differ. Without weights, its own arrays also replace arrays that only some models lack.
        is_common = received.has_examples(missing) if self.options.weighted_by else len(names) == 1
        model = accumulator.finish() if is_common and "refused" not in kinds else {}
        mean = _Mean(
            model={} if per_slot else model,
            by_slot=self._means_by_slot(models, model) if per_slot else {},
            missing=missing,
            sizes=sizes,
            total_size=sum(sizes.values()),
            metadata=received.without_missing(),
            all_failed=kinds.count(FAILED) == len(sources),
        )
        return mean, accumulator.missing, received

    def _means_by_slot(self, models: Mapping[int, Model], mean: Model) -> dict[int, Model]:
        """Return the ``mean`` of the models as each of their slots would compute it."""
        sums: dict[int, Any] = {slot: dict(mean) for slot in models}
        for name, array in mean.items():
            arrays = [model[name] for model in models.values()]
            is_averaged = self.options.roles.is_averaged(name, array)
            if is_averaged and not all(same_bits(a, arrays[0]) for a in arrays):
                for slot_mean, total in zip(sums.values(), rotated_sums(arrays), strict=True):
                    slot_mean[name] = np.asarray(total)
        return sums

    def _names(self, model: Model) -> frozenset[str]:
        roles = self.options.roles
        return frozenset(name for name, a in model.items() if not roles.is_placeholder(name, a))


def _cache(key: Hashable, mean: _Mean, max_size: int) -> None:
    """Cache ``mean`` as the most recently used, and evict all but the latest ``max_size`` means."""
    _latest.pop(key, None)
    _latest[key] = mean
    for old in list(_latest)[:-max_size]:
        _latest.pop(old, None)
