"""The reduce step of the all-reduce: adds up one part of the models over a subgroup of nodes.

:class:`.TreeAllReduce` calls it on each level. The inputs are the members' models on level 0, and
the child subgroups' partial sums above it. A partial sum that its owner does not deliver is
recomputed here.

A partial sum is the weighted mean of its models. Its metadata lists the missing models. Since most
nodes read few models themselves, it also carries the metadata of some typical models, the
*witnesses*.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from statistics import mode

from msgspec import structs

from flwr_gossip.clients.exchange import ties
from flwr_gossip.clients.exchange.accumulator import (
    Accumulator,
    common_sum,
    mean_examples,
    mean_late_share,
)
from flwr_gossip.clients.exchange.fallback import report_dead_nodes
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.clients.exchange.metadata import NOTHING_RECEIVED, ModelMetadata, ReceivedMetadata
from flwr_gossip.clients.exchange.model_parts import ModelParts, ReduceGroup
from flwr_gossip.clients.exchange.validator import ValidModel, received_metadata_in
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.arrays.trees import Subgroup
from flwr_gossip.server_free.messages import NO_ANSWER, ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FAILED, Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Source, in_fetch_order

_WITNESSES = 3
"""The most witnesses that a sum names: several, so that they outvote a reader's own model."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """One pass of the all-reduce, for the parts in ``part_indices`` and ``without`` some slots.

    ``takes_part`` says whether another node makes the same attempt, and can thus be waited for.
    ``one_tree``, if set, is a single tree that all parts use instead of their own.
    """

    number: int
    part_indices: Sequence[int]
    without: frozenset[int] = frozenset()
    takes_part: Callable[[int], bool] = lambda node: True
    one_tree: Subgroup | None = None


@dataclass(slots=True)
class PartReducer:
    """Reduces parts for the node that mixes ``slot``, and records what has and has not arrived."""

    reduce_group: ReduceGroup
    slot: int
    peer_client: PeerClient
    parts: ModelParts
    options: ExchangeOptions
    fetcher: Fetcher
    received_metadata: ReceivedMetadata = NOTHING_RECEIVED
    """The metadata of the models of which this node has read a part."""
    not_arrived: dict[int, Missing] = field(default_factory=dict)
    """Slot -> why a part of its model has not arrived here."""
    transfers: Counter[int] = field(default_factory=Counter)
    """Holder -> the number of its messages that have arrived."""
    _counters: Model | None = None  # the bool and integer tensors of the slot's own model

    def over(self, subgroup: Subgroup, index: int, attempt: Attempt) -> ValidModel:
        """Return the sum of part ``index`` over a subgroup."""
        (reduced,) = self.each_over(subgroup, [index], attempt, {})
        return reduced

    def each_over(
        self,
        subgroup: Subgroup,
        indices: Sequence[int],
        attempt: Attempt,
        local_sums: dict[int, ValidModel],
    ) -> Iterator[ValidModel]:
        """Yield the sums of the parts ``indices`` over a subgroup.

        All inputs are requested together, so that the link is not idle while the last input of one
        part arrives. ``local_sums`` maps parts to this node's sums over a child subgroup; used sums
        are removed.
        """
        if subgroup.children:
            owners = {i: self._child_owners(subgroup, i, attempt) for i in indices}
            requests = [(node, i, child) for i in indices for child, node in owners[i].items()]
            sums = self.fetch(requests, attempt)
            for index in indices:
                yield self._reduce_sums(
                    subgroup, index, attempt, local_sums.pop(index, None), owners[index], sums
                )
            return
        slots = self.reduce_group.slots
        parts = [(s, slots[i]) for i in indices for s in self._sources(subgroup, i, attempt)]
        answers = self.fetcher.fetch_parts(parts, self.reduce_group.round)
        for index in indices:
            yield self._reduce_models(subgroup, index, attempt, answers)

    def reconcile(
        self, subgroup: Subgroup, sums: dict[int, ValidModel], attempt: Attempt
    ) -> dict[int, ValidModel]:
        """Recompute ``sums``, which are keyed by part, until all of them cover the same models."""
        while True:  # each iteration but the last finds further missing models
            missing_in = {i: set(s.metadata.missing_slots or ()) for i, s in sums.items()}
            missing = frozenset[int]().union(*missing_in.values())
            outdated = [index for index in sums if missing_in[index] != missing]
            if not outdated:
                return sums
            retry = replace(attempt, without=attempt.without | missing)
            sums = sums | {index: self.over(subgroup, index, retry) for index in outdated}

    def fetch(
        self,
        requests: Sequence[tuple[int, int, Subgroup]],
        attempt: Attempt,
        into: Model | None = None,
    ) -> Iterator[tuple[ValidModel | None, Model]]:
        """Yield the valid sum (or None) and its message for each (node, part index, subgroup).

        The parts may be received directly ``into`` their slices of a whole model, even if invalid.
        """
        group = self.reduce_group
        ids = [group.sum_id(node, i, subgroup, attempt.number) for node, i, subgroup in requests]
        parts = [self.parts.part(group.round, group.slots[index]) for _, index, _ in requests]
        signatures = [part.signature() for part in parts]
        views = {id: part.of(into) for id, part in zip(ids, parts, strict=True)} if into else {}
        answers = self.fetcher.fetch_sums(ids, signatures, group.round, views)
        for (node, _, subgroup), (answer, message) in zip(requests, answers, strict=True):
            if isinstance(answer, ValidModel):
                self.transfers[node] += 1
                yield (answer if self._is_valid_sum(subgroup, answer.metadata) else None), message
                continue
            if answer.kind in NO_ANSWER:  # else each of its sums would cost a timeout
                report_dead_nodes(self.peer_client, [(Source(0, node, 0.0), answer)])
            yield None, message

    def counters_of(self, slot: int) -> Model | None:
        """Return the bool and integer tensors of a slot's model, or None if they do not arrive."""
        if slot == self.slot and self._counters is not None:
            return self._counters
        round = self.reduce_group.round
        id = ModelId(round, slot, self.parts.plan.active(round)[slot])
        answer = self.fetcher.fetch_counters(id)
        self.received_metadata |= received_metadata_in(answer)
        if isinstance(answer, Missing):
            return None
        self.transfers[id.node] += 1
        return _without_floats(answer.model)

    def _child_owners(
        self, subgroup: Subgroup, index: int, attempt: Attempt
    ) -> dict[Subgroup, int]:
        """Map each child subgroup to the remote node to ask for its sum, if there is any."""
        owners = {child: self.reduce_group.owner(child, index) for child in subgroup.children}
        return {
            child: owner
            for child, owner in owners.items()
            if owner not in (VACANT, self.peer_client.context.node) and attempt.takes_part(owner)
        }

    def _reduce_sums(
        self,
        subgroup: Subgroup,
        index: int,
        attempt: Attempt,
        local_sum: ValidModel | None,
        requested: Collection[Subgroup],
        answers: Iterator[tuple[ValidModel | None, Model]],
    ) -> ValidModel:
        """Add up the children's sums; the next ``answers`` are for the ``requested`` children."""
        group, node = self.reduce_group, self.peer_client.context.node
        inputs = self._new_inputs()
        for child in subgroup.children:
            child_sum = local_sum if group.owner(child, index) == node else None
            if child in requested:
                child_sum, _ = next(answers)
            if child_sum is None or self._includes_any(child_sum, child, attempt.without):
                child_sum = self.over(child, index, attempt)
            inputs.add_sum(child_sum, len(child.members))
        return inputs.finish(group.sum_id(node, index, subgroup, attempt.number))

    def _sources(self, subgroup: Subgroup, index: int, attempt: Attempt) -> list[Source]:
        """Return the subgroup's models in this attempt, in the order of addition for a part."""
        active = self.parts.plan.active(self.reduce_group.round)
        slots = self.reduce_group.slots_in(subgroup)
        sources = in_fetch_order(
            tuple(Source(slot, active[slot], 1.0 / len(slots)) for slot in slots),
            slots[index % len(slots)],
        )
        return [source for source in sources if source.slot not in attempt.without]

    def _reduce_models(
        self,
        subgroup: Subgroup,
        index: int,
        attempt: Attempt,
        answers: Iterator[ValidModel | Missing],
    ) -> ValidModel:
        """Add up one part of a subgroup's models, which are the next ``answers``."""
        group = self.reduce_group
        inputs = self._new_inputs()
        inputs.missing.update(attempt.without.intersection(group.slots_in(subgroup)))
        not_arrived = []
        pairs: Iterable[tuple[Source, ValidModel | Missing]]
        pairs = zip(self._sources(subgroup, index, attempt), answers, strict=False)
        if self.parts.plan._averages(group.round):  # for the same bits as with whole models
            pairs = sorted(pairs, key=lambda pair: pair[0].slot)
        for source, answer in pairs:
            self.received_metadata |= received_metadata_in(answer)
            inputs.add_model(source, answer)
            if isinstance(answer, Missing):
                not_arrived.append((source, answer))
                self.not_arrived.setdefault(source.slot, answer)
                continue
            self.transfers[source.node] += 1
            is_local = source.slot == self.slot
            if is_local and group.slots[index] == self.parts.counters_part(self.slot, group.round):
                self._counters = _without_floats(answer.model)
        report_dead_nodes(self.peer_client, not_arrived)
        return inputs.finish(
            group.sum_id(self.peer_client.context.node, index, subgroup, attempt.number)
        )

    def _new_inputs(self) -> _Inputs:
        is_periodic = self.parts.plan._averages(self.reduce_group.round)
        accumulator = common_sum(self.options, in_parts=True, is_periodic=is_periodic)
        return _Inputs(accumulator, self.parts.signature, len(self.reduce_group.slots))

    def _includes_any(self, reduced: ValidModel, subgroup: Subgroup, slots: frozenset[int]) -> bool:
        """Return whether a sum over a subgroup includes the model of any of ``slots``."""
        unwanted = slots.difference(reduced.metadata.missing_slots or ())
        return any(self.reduce_group.member(slot) in subgroup.members for slot in unwanted)

    def _is_valid_sum(self, subgroup: Subgroup, meta: ModelMetadata) -> bool:
        """Return whether the metadata is consistent with a sum over ``subgroup``."""
        if meta.missing_slots is None or (self.options.weighted_by and meta.examples is None):
            return False
        missing = set(meta.missing_slots)
        slots = set(self.reduce_group.slots_in(subgroup))
        is_sorted = meta.missing_slots == tuple(sorted(missing))
        has_witnesses = 0 < len(meta.witnesses) <= _WITNESSES
        is_inside = missing <= slots and set(meta.witnesses) <= slots - missing
        return is_sorted and has_witnesses and is_inside


@dataclass(slots=True)
class _Inputs:
    """Accumulates one sum's inputs, model parts or partial sums, in a group of ``size`` slots."""

    sum: Accumulator
    signature: Signature
    size: int
    missing: set[int] = field(default_factory=set)
    _failed: set[int] = field(default_factory=set)
    _added: list[tuple[ValidModel, int]] = field(default_factory=list)
    """Each term without its arrays, and the number of models in it."""

    def add_model(self, source: Source, answer: ValidModel | Missing) -> None:
        if isinstance(answer, Missing):
            self.missing.add(source.slot)
            if answer.kind == FAILED:
                self._failed.add(source.slot)
        else:
            metadata = structs.replace(answer.metadata, witnesses=(source.slot,))
            self._add(source, structs.replace(answer, metadata=metadata), 1)

    def add_sum(self, child: ValidModel, num_slots: int) -> None:
        missing = child.metadata.missing_slots or ()
        self.missing.update(missing)
        self._failed.update(set(missing).intersection(child.metadata.failed_slots))
        if count := num_slots - len(missing):
            self._add(Source(len(self._added), child.id.node, count / self.size), child, count)

    def finish(self, id: ModelId) -> ValidModel:
        added = [term for term, _ in self._added]
        tied = ties.common([term.metadata.tied for term in added], self.signature)
        omitted = {
            name for t in added for name in ties.omitted_ties(t.metadata.tied, self.signature)
        }
        metadata = structs.replace(
            _majority_metadata([term.metadata for term in added]),
            examples=mean_examples((term.metadata, count) for term, count in self._added),
            late_share=mean_late_share((t.metadata, count) for t, count in self._added),
            tied=tied,
            needs_whole=any(t.metadata.needs_whole for t in added) or not omitted <= tied.keys(),
            missing_slots=tuple(sorted(self.missing)),
            failed_slots=tuple(sorted(self._failed)),
        )
        base = next((term.base for term in added if term.base), None)
        rounded = frozenset(name for term in added for name in term.rounded)
        return ValidModel(id, self.sum.finish(), metadata, base, rounded)

    def _add(self, source: Source, term: ValidModel, count: int) -> None:
        # Only the arrays of the signature were validated, and a part has no others.
        names = (spec.name for spec in self.signature if spec.name in term.model)
        floats = {name: term.model[name] for name in names if term.model[name].dtype.kind in "fc"}
        self.sum.add(source, structs.replace(term, model=floats))
        self._added.append((structs.replace(term, model={}), count))


def witnessed(meta: ModelMetadata, round: int, holders: Sequence[int]) -> ReceivedMetadata:
    """Return the metadata that a sum states for its witnesses; ``holders`` is indexed by slot."""
    typical = ModelMetadata(
        examples=meta.examples,
        is_trained=meta.is_trained,
        is_rounded=meta.is_rounded,
        names=meta.names,
        start=meta.start,
    )
    return ReceivedMetadata(
        {ModelId(round, slot, holders[slot]): typical for slot in meta.witnesses}
    )


def _majority_metadata(inputs: Sequence[ModelMetadata]) -> ModelMetadata:
    """Return the ``names`` and ``start`` that most trained inputs have, with some witnesses."""
    trained = [meta for meta in inputs if meta.is_trained] or inputs
    votes = [(meta.names, meta.start) for meta in trained for _ in meta.witnesses]
    if not votes:
        return ModelMetadata()
    names, start = mode(votes)
    majority = [meta for meta in trained if (meta.names, meta.start) == (names, start)]
    majority.sort(key=lambda meta: not meta.examples)
    slots = [slot for meta in majority for slot in meta.witnesses][:_WITNESSES]
    weighted = [meta for meta in trained if meta.examples != 0]
    return ModelMetadata(
        is_trained=majority[0].is_trained,
        is_rounded=all(meta.is_rounded for meta in weighted or trained),
        names=names,
        start=start,
        witnesses=tuple(slots),
    )


def _without_floats(part: Model) -> Model:
    """Copy the non-float arrays, since a view would keep its whole message in memory."""
    return {name: array.copy() for name, array in part.items() if array.dtype.kind not in "fc"}
