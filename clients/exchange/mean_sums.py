"""Computes the global model by a tree reduction of the mixed models that the nodes have stored.

Clients run it after a segment, along the trees of :mod:`...server_free.arrays.mean_trees`. In each
subgroup, one member *owns* a part of the model and reduces it. Its partial sum is a weighted mean,
and lists the subgroup's slots that are missing from it.

If an owner does not deliver, its reader computes that sum. The node that collects the mean then
makes all parts agree: it adds the models that only some owners have missed, and excludes from all
parts the models that it cannot get itself. So the mean includes the models that would have arrived
there whole.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from flwr_gossip.server_free.arrays import mean_trees
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.arrays.trees import MAX_SUBGROUP_SIZE, NOBODY, Subgroup
from flwr_gossip.server_free.messages import ExchangeOptions, MeanParts, MeanTeam
from flwr_gossip.server_free.peers.types import Kind, Missing, ModelId
from flwr_gossip.server_free.plans import Source

from . import ties
from .accumulator import Accumulator, common_sum, mean_examples
from .frozen import equal_up_to_rounding
from .metadata import ModelMetadata
from .offers import Offers
from .validator import ValidModel

_LEVELS = 8
_ORDERS = 1 << 32


class Mean(NamedTuple):
    """The mean of the mixed models of some slots."""

    model: Model
    slots: list[int]
    parts: MeanParts = ()  # (node, id number) of each part; () unless the owners stored all


class _PartialSum(NamedTuple):
    """One part of the mean over ``slots``; it has no arrays if ``slots`` is empty."""

    slots: frozenset[int]
    model: Model
    metadata: ModelMetadata
    stored_as: ModelId | None = None


@dataclass
class MeanSums:
    """One node's share in the reduction of one mean."""

    mean_group: MeanTeam
    offers: Offers
    options: ExchangeOptions
    _lost: set[int] = field(default_factory=set)  # the slots of which a part has not arrived here

    def add_up(self) -> None:
        """Compute and store the partial sums that this node owns, from the lowest level upwards."""
        for subgroup, index in self._owned_parts():
            reduced = self._reduce(subgroup, index)
            missing = tuple(sorted(set(self._slots(subgroup)) - reduced.slots))
            metadata = replace(reduced.metadata, missing_slots=missing)
            self.offers.store(index, ValidModel(self._id(subgroup, index), reduced.model, metadata))

    def decline(self) -> None:
        """Notify the readers of this node's partial sums that they must compute them instead."""
        self.offers.decline([self._id(subgroup, i) for subgroup, i in self._owned_parts()])

    def mean(self) -> Mean:
        """Return the mean of the models that arrive; call :meth:`add_up` first."""
        by_part: dict[int, _PartialSum] = {}
        pending = list(self.offers.part_indices)
        while pending:
            sums = self._get_sums([(self._top, index) for index in pending])
            for index in pending:
                by_part[index] = self._add_missing(next(sums), index)
            # Redo the parts that include a model which has since been lost.
            pending = [i for i, part in by_part.items() if part.slots & self._lost]
        slots = sorted(by_part[0].slots)
        if not slots:
            return Mean({}, [])
        id = ModelId(self.offers.round, 0, self._node, Kind.MEAN)
        parts = [ValidModel(id, part.model, part.metadata) for part in by_part.values()]
        stored = tuple(
            (sum_id.node, sum_id.slot) for p in by_part.values() if (sum_id := p.stored_as)
        )
        by_part.clear()
        is_stored = len(stored) == len(parts)
        return Mean(self.offers.joined(parts), slots, stored if is_stored else ())

    @property
    def _node(self) -> int:
        return int(self.offers.peer_client.context.node)

    @cached_property
    def _nodes(self) -> list[int]:
        """The node of each member of the group."""
        active = self.offers.plan.active(self.offers.round)
        return [active[slot] for slot in self.mean_group.slots]

    @cached_property
    def _top(self) -> Subgroup:
        adders, by_node = set(self.mean_group.adders), self.options.sharing.speeds
        speeds = tuple(by_node.get(node, 1.0) if node in adders else 0.0 for node in self._nodes)
        return mean_trees.tree(speeds, self.offers.num_parts)

    def _slots(self, subgroup: Subgroup) -> list[int]:
        return self.mean_group.slots[subgroup.members.start : subgroup.members.stop]

    def _owned_parts(self) -> Iterator[tuple[Subgroup, int]]:
        if self._node not in self._nodes:
            return
        member = self._nodes.index(self._node)
        for subgroup in self._top.path(member):
            yield from ((subgroup, i) for i, owner in enumerate(subgroup.owners) if owner == member)

    def _id(self, subgroup: Subgroup, index: int) -> ModelId:
        """Return the id of an owner's partial sum. Number 0 is reserved for the mean itself."""
        # A round may have several means, also in several runs, and each has an order of its own.
        context = self.offers.peer_client.context
        order = context.run_no * _ORDERS + context.members.version
        number = 1 + (order * _LEVELS + subgroup.level) * MAX_SUBGROUP_SIZE + index
        return ModelId(self.offers.round, number, self._nodes[subgroup.owners[index]], Kind.MEAN)

    def _get_sums(self, requests: Sequence[tuple[Subgroup, int]]) -> Iterator[_PartialSum]:
        """Yield the sum for each (subgroup, part index), from its owner or else computed here."""
        with_owner = [(group, i) for group, i in requests if self._has_owner(group, i)]
        answers = self.offers.fetch([(self._id(group, i), i) for group, i in with_owner])
        for subgroup, index in requests:
            fetched = (
                self._validate(subgroup, next(answers)) if (subgroup, index) in with_owner else None
            )
            yield self._reduce(subgroup, index) if fetched is None else fetched

    def _has_owner(self, subgroup: Subgroup, index: int) -> bool:
        owner = subgroup.owners[index]
        return owner != NOBODY and self.mean_group.slots[owner] not in self._lost

    def _validate(self, subgroup: Subgroup, answer: ValidModel | Missing) -> _PartialSum | None:
        """Return an owner's answer if it is a sum over the subgroup that includes no lost model."""
        if isinstance(answer, Missing) or answer.metadata.missing_slots is None:
            return None
        if self.options.weighted_by and answer.metadata.examples is None:
            return None
        slots = frozenset(self._slots(subgroup)).difference(answer.metadata.missing_slots)
        if not slots or slots & self._lost:
            return None
        return _PartialSum(slots, answer.model, answer.metadata, answer.id)

    def _reduce(self, subgroup: Subgroup, index: int) -> _PartialSum:
        accumulator = self._new_accumulator()
        if not subgroup.children:
            self._add_models(accumulator, self._slots(subgroup), index, waits=True)
        for child_sum in self._get_sums([(child, index) for child in subgroup.children]):
            accumulator.add(child_sum)
        return accumulator.finish()

    def _add_missing(self, top_sum: _PartialSum, index: int) -> _PartialSum:
        """Add to the top subgroup's sum the missing models that this node can fetch itself."""
        missing = sorted(set(self.mean_group.slots) - top_sum.slots - self._lost)
        if not missing:
            return top_sum
        accumulator = self._new_accumulator()
        accumulator.add(top_sum)
        # Do not wait for these models: their owners have waited already.
        self._add_models(accumulator, missing, index, waits=False)
        return accumulator.finish()

    def _add_models(
        self, accumulator: _SumAccumulator, slots: Sequence[int], index: int, waits: bool
    ) -> None:
        pending = [slot for slot in slots if slot not in self._lost]
        answers = self.offers.fetch([(self.offers.id(s, index), index) for s in pending], waits)
        for slot in pending:
            answer = next(answers)
            accepted = False
            if isinstance(answer, ValidModel):
                accepted = accumulator.add(
                    _PartialSum(frozenset({slot}), answer.model, answer.metadata)
                )
            if not accepted:
                self._lost.add(slot)
            del answer  # before the next model is received

    def _new_accumulator(self) -> _SumAccumulator:
        # After a masked mean, all slots have the same model, which must keep its bits.
        in_parts = bool(self.offers.num_parts or self.options.masks)
        is_periodic = self.offers.plan._averages(self.offers.round)
        accumulator = common_sum(self.options, in_parts, is_periodic)
        id = ModelId(self.offers.round, 0, self._node, Kind.MEAN)
        return _SumAccumulator(
            accumulator, id, self.offers.validator.signature, len(self.mean_group.slots)
        )


@dataclass(slots=True)
class _SumAccumulator:
    """Adds up models or partial sums for a mean of ``size`` slots.

    Bools and counters come from the lowest slot.
    """

    sum: Accumulator
    id: ModelId
    signature: Signature
    size: int
    _added: list[_PartialSum] = field(default_factory=list)  # without their arrays
    _frozen: Model = field(default_factory=dict)  # from the first term that has frozen arrays

    def add(self, term: _PartialSum) -> bool:
        """Add a term, and return whether it was accepted."""
        if not term.slots:
            return False
        source = Source(min(term.slots), self.id.node, len(term.slots) / self.size)
        if not self.sum.add(source, ValidModel(self.id, term.model, term.metadata)):
            return False
        self._added.append(term._replace(model={}))
        if not self._frozen:
            self._frozen = {n: term.model[n] for n in term.metadata.frozen if n in term.model}
        return True

    def finish(self) -> _PartialSum:
        """Return the sum; can be called only once."""
        if not self._added:
            return _PartialSum(frozenset(), {}, ModelMetadata())
        mean = self.sum.finish()
        mean |= equal_up_to_rounding(self._frozen, mean)
        metadata = ModelMetadata(
            examples=mean_examples((term.metadata, len(term.slots)) for term in self._added),
            frozen=frozenset(self._frozen),
            tied=ties.common([term.metadata.tied for term in self._added], self.signature),
        )
        return _PartialSum(frozenset[int]().union(*(t.slots for t in self._added)), mean, metadata)
