"""The weighted mean over a complete graph, computed once for all nodes that a process simulates.

Each of n nodes would fetch and add the same n models. Here the first one does, in the order of the
slots, so that the result does not depend on who is first. The others add only what belongs to their
own slot, such as its counters. They still report the traffic that real nodes would have.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field, replace

from ...server_free.arrays.mixing import Mixture
from ...server_free.arrays.models import Model
from ...server_free.compression import Codec
from ...server_free.messages import FOR_ALL_NODES
from ...server_free.peers.types import FAILED, Missing, ModelId, Traffic
from ...server_free.plans import VACANT, Source
from .averaging import Mixed
from .fetcher import Fetcher, NotArrived
from .omissions import sent_bytes
from .whole_models import Shapes, WholeModels, add_model

MIN_SLOTS = 9
"""Fewer nodes gain little, so they add in the same order as in a deployment."""


@dataclass(slots=True)
class _Mean:
    """The mean of a round; ``model`` is empty if the result depends on the reader.

    ``absent`` is by slot. ``sizes`` has the bytes that each node sends to a reader. ``examples``,
    ``starts`` and ``trained_by`` are what a reader learns from the metadata of the models.
    """

    model: Model = field(default_factory=dict)
    absent: dict[int, Missing] = field(default_factory=dict)
    sizes: dict[int, int] = field(default_factory=dict)
    examples: dict[int, float] = field(default_factory=dict)
    starts: dict[tuple[int, int], str] = field(default_factory=dict)
    trained_by: frozenset[int] = frozenset()
    all_failed: bool = False


_latest: dict[Hashable, _Mean] = {}
"""The latest mean of this process. Threads that miss it compute it too, so that none waits."""


@dataclass(slots=True)
class SharedMean:
    """Mixes for one simulated node, which is spared ``num_bytes`` in that many ``fetches``."""

    fetcher: Fetcher
    whole: WholeModels
    num_bytes: int = 0
    fetches: int = 0

    def serves(self, slot: int, round: int) -> bool:
        """Return whether all nodes compute the same mean of ``round``."""
        fetcher, context = self.fetcher, self.fetcher.link.context
        # Within a segment, such a codec sends differences, and each reader must decode them all.
        has_state = fetcher.validator.compressor.feeds_back and context.first < context.last
        if has_state or fetcher.arrived or fetcher.plan.robust or not fetcher.examples.is_weighted:
            return False
        return fetcher.plan.is_complete and len(fetcher.plan.row(slot, round)) >= MIN_SLOTS

    def with_spared(self, traffic: Traffic) -> Traffic:
        """Return the traffic of a node that fetches all models itself."""
        num_bytes = traffic.bytes_fetched + self.num_bytes
        return replace(traffic, bytes_fetched=num_bytes, fetches=traffic.fetches + self.fetches)

    def average(self, slot: int, round: int) -> Mixed:
        """Return what :meth:`.WholeModels.average` does, except for rounding."""
        fetcher = self.fetcher
        active = fetcher.plan.active(round)
        key = (fetcher.link.context.key, fetcher.link.context.training, round, active)
        if (mean := _latest.get(key)) is None:
            _latest.clear()
            mean = _latest[key] = self._compute(slot, round)
        id = ModelId(round, slot, active[slot])
        if not (mean.model or (mean.all_failed and id.node != VACANT)):
            return self.whole.average(slot, round)
        own: Model | Missing = mean.absent.get(slot, {})
        if id.node != VACANT and (not isinstance(own, Missing) or own.kind == FAILED):
            # From the peer in any case, which then knows that this node is done with older rounds.
            own = fetcher.accept(id, fetcher.link.fetch([id], fetcher.timeouts)[0])
        counted = [mean.sizes[node] for node in {fetcher.node, id.node} if node in mean.sizes]
        self.num_bytes += sum(mean.sizes.values()) - sum(counted)
        self.fetches += len(mean.sizes) - len(counted)
        fetcher.examples.by_slot |= mean.examples
        fetcher.validator.starts |= mean.starts
        fetcher.validator.trained_by |= mean.trained_by
        if mean.all_failed:
            # Each reader reports only its own slot, also if it mixes for another one.
            reader = slot if fetcher.reader_slot is None else fetcher.reader_slot
            slots = [one for one in dict.fromkeys([slot, reader]) if one in mean.absent]
            absent = [(Source(s, active[s], 0.0), mean.absent[s]) for s in slots]
            return Mixed(self.whole.replacement(slot, round, absent), round + 1, is_average=False)
        mixture = Mixture(slot, own_gets_rest=False, roles=fetcher.options.roles)
        if not isinstance(own, Missing):
            mixture.add(slot, own, 0.0)
        mixture.add(VACANT, mean.model, 1.0)
        return Mixed(self.whole.completed(mixture.finish(), slot, round, own), round + 1)

    def _compute(self, slot: int, round: int) -> _Mean:
        """Fetch and add all models, and report the missing ones on behalf of all readers."""
        fetcher, mean = self.fetcher, _Mean()
        sources, before = fetcher.plan.row(slot, round), fetcher.link.traffic
        expected, absent = Shapes(), NotArrived()
        is_base = Codec(fetcher.options.codec).sends_updates
        mixture = fetcher.examples.mixture(VACANT, is_exact=True, in_parts=is_base)
        wanted = [ModelId(round, source.slot, source.node) for source in sources]
        answers = fetcher.link.fetch_each(wanted, fetcher.timeouts)
        for source, id, answer in zip(sources, wanted, answers, strict=True):
            if not isinstance(answer, Missing):
                mean.sizes[id.node] = sent_bytes(answer)
            term = replace(source, weight=1.0 / len(sources))
            if problem := add_model(mixture, term, round, fetcher.accept(id, answer), expected):
                absent.append((source, problem))
        # This node is counted like all others, in average().
        self.num_bytes -= fetcher.link.traffic.bytes_fetched - before.bytes_fetched
        self.fetches -= fetcher.link.traffic.fetches - before.fetches
        fetcher.report_dead_nodes(absent)
        mean.absent = {source.slot: why for source, why in absent}
        mean.examples = dict(fetcher.examples.by_slot)
        mean.starts = dict(fetcher.validator.starts)
        mean.trained_by = frozenset(fetcher.validator.trained_by)
        kinds = [why.kind for _, why in absent]
        mean.all_failed = kinds.count(FAILED) == len(sources)
        has_examples = any(q for s, q in mean.examples.items() if s not in mean.absent)
        # A reader prefers its own model if none has examples, or if the shapes of records differ.
        if has_examples and "refused" not in kinds:
            mean.model = mixture.finish()
            fetcher.record_missing(absent, slot, FOR_ALL_NODES)
        return mean
