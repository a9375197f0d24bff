"""Says how models are split into parts for an all-reduce, and which node reduces which part.

A *group* is a set of slots that all need the same average. Every client derives the parts and their
ids from the plan, the model's signature and the order, so clients need not coordinate. In ids, a
slot names a part: the group's first slot names the first part, and so on.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, replace

from msgspec import Struct

from flwr_gossip.server_free.arrays import parts, trees
from flwr_gossip.server_free.arrays.models import Signature, signature_bytes
from flwr_gossip.server_free.arrays.parts import Cuttings, Part, cutting_in
from flwr_gossip.server_free.messages import ExchangeOptions, Sharing
from flwr_gossip.server_free.peers.types import Kind, ModelId, Traffic
from flwr_gossip.server_free.plans import VACANT, Plan

_BASE = 1 << 20
"""Larger than any slot. A sum's id packs its attempt, level, subgroup and part into one number."""

_LEVELS = 16


@dataclass(frozen=True, slots=True)
class ReduceGroup:
    """The nodes that all-reduce the models which a group of slots has trained in ``round``."""

    round: int
    slots: tuple[int, ...]
    """The slot of each member."""
    nodes: tuple[int, ...]
    """The node that works for each member, or ``VACANT``."""
    top: trees.Subgroup
    at_segment_end: bool = False
    """True if ``nodes`` are the round's own holders, and not the next round's."""

    @property
    def is_all_to_all(self) -> bool:
        """True if every node fetches a part from every other node."""
        owners = {self.nodes[member] for member in self.top.owners if member != trees.NOBODY}
        return not self.top.children and owners >= set(self.nodes) - {VACANT}

    def member(self, slot: int) -> int:
        """Return the member index of ``slot``, or of an adjacent slot if it is not in the group."""
        return min(bisect_left(self.slots, slot), len(self.slots) - 1)

    def slots_in(self, subgroup: trees.Subgroup) -> tuple[int, ...]:
        """Return the slots of a subgroup's members."""
        return self.slots[subgroup.members.start : subgroup.members.stop]

    def owner(self, subgroup: trees.Subgroup, index: int) -> int:
        """Return the node that reduces part ``index`` in a subgroup, or ``VACANT``."""
        member = subgroup.owners[index]
        return VACANT if member == trees.NOBODY else self.nodes[member]

    def sum_id(self, node: int, index: int, subgroup: trees.Subgroup, attempt: int) -> ModelId:
        """Return the id of a part's sum over a subgroup. The top subgroup's sum is the average."""
        step = attempt * _LEVELS + (0 if subgroup.level == self.top.level else 1 + subgroup.level)
        number = (step * _BASE + subgroup.members.start) * _BASE + self.slots[index]
        return ModelId(self._id_round, 2 * number + self.at_segment_end, node, Kind.AVERAGE)

    def next_step_id(self, node: int, attempt: int) -> ModelId:
        """Return the id under which a node announces whether it retries after ``attempt``."""
        return ModelId(self._id_round, 2 * attempt + self.at_segment_end, node, Kind.NEXT_STEP)

    @property
    def _id_round(self) -> int:
        """The round in the message ids, which must belong to the nodes' current segment.

        For any other round, a peer cannot tell a reader whether the message may still come.
        """
        return self.round + (not self.at_segment_end)

    @staticmethod
    def part_in(id: ModelId) -> tuple[int, int]:
        """Return the round of the models in a :meth:`sum_id`, and the slot that names its part."""
        number, at_segment_end = divmod(id.slot, 2)
        return id.round - (not at_segment_end), number % _BASE


class ModelParts(Struct, frozen=True):
    """The parts of a run's models; ``model_bytes`` is 0 if it exchanges whole models only."""

    plan: Plan
    signature: Signature
    model_bytes: int
    sharing: Sharing = Sharing()
    cuttings: Cuttings = {}
    first_masked: int = 0
    """If set, the round from which on no model is published in parts."""

    @staticmethod
    def of(plan: Plan, signature: Signature, options: ExchangeOptions) -> ModelParts:
        """Return the parts of a run with these options."""
        model_bytes = signature_bytes(signature) if options.in_parts else 0
        first = options.masks.first if options.masks else 0
        return ModelParts(plan, signature, model_bytes, options.sharing, options.cuttings, first)

    def group(self, slot: int, round: int) -> tuple[int, ...]:
        """Return the slots whose models of ``round`` are averaged in parts, or () for none."""
        if 0 < self.first_masked <= round:
            return ()
        return parts.group(
            self.plan,
            slot,
            round,
            self.model_bytes,
            cutting_in(self.cuttings, round),
            one_each=self.sharing.one_part_each,
            is_uncompressed=self.sharing.is_uncompressed,
        )

    def part_slots(self, slot: int, round: int) -> tuple[int, ...]:
        """Return the slots that name the parts of a model, or () if it is published whole."""
        group = self.group(slot, round)
        cutting, one_each = cutting_in(self.cuttings, round), self.sharing.one_part_each
        count = parts.count_in_group(len(group), self.model_bytes, cutting, one_each=one_each)
        return group[:count]

    def counters_part(self, slot: int, round: int) -> int:
        """Return the slot that names the part which carries a model's bool and integer tensors."""
        part_slots = self.part_slots(slot, round)
        return part_slots[bisect_left(self.group(slot, round), slot) % len(part_slots)]

    def part(self, round: int, part_slot: int, of_slot: int | None = None) -> Part:
        """Return the part that ``part_slot`` names, in ``of_slot``'s model or else an average."""
        part_slots = self.part_slots(part_slot, round)
        has_rest = of_slot is not None and part_slot == self.counters_part(of_slot, round)
        index = part_slots.index(part_slot)
        omitted = cutting_in(self.cuttings, round).omitted
        one_each = self.sharing.one_part_each
        return Part(self.signature, len(part_slots), index, has_rest, one_each, omitted)

    def reduce_group(self, slot: int, round: int, at_segment_end: bool = False) -> ReduceGroup:
        """Return the nodes that average the models of a slot's group."""
        plan, slots, sharing = self.plan, self.group(slot, round), self.sharing
        if at_segment_end:
            active = plan.active(round)
            nodes = tuple(active[s] for s in slots)
        else:
            nodes = tuple(plan.next_holder(s, round) for s in slots)
        speeds = tuple(0.0 if node == VACANT else sharing.speeds.get(node, 1.0) for node in nodes)
        top = trees.tree(speeds, len(self.part_slots(slot, round)), sharing.is_flat)
        return ReduceGroup(round, slots, nodes, top, at_segment_end)

    def readers(self, slot: int, round: int) -> dict[int, set[int]]:
        """Map the slot that names each part of a model to the nodes that will fetch the part."""
        if not self.group(slot, round):
            return {}
        group = self.reduce_group(slot, round)
        member = group.member(slot)
        subgroup = group.top.path(member)[0]
        readers = {group.slots[i]: {group.owner(subgroup, i)} for i in range(len(subgroup.owners))}
        readers[self.counters_part(slot, round)].add(group.nodes[member])
        return {part_slot: nodes - {VACANT} for part_slot, nodes in readers.items()}

    def awaited(self, node: int, round: int) -> Collection[int]:
        """Return the readers for which a peer retains what ``node`` has published in ``round``.

        Most nodes of a tree never fetch from this peer, so it would wait for them in vain.
        """
        slot = self.plan.slot(node, round)
        if (
            slot is None
            or not self.group(slot, round)
            or self.reduce_group(slot, round).is_all_to_all
        ):
            return self.plan.readers(node, round)
        return set[int]().union(*self.readers(slot, round).values()) - {node}

    def slices(self, id: ModelId) -> dict[str, slice]:
        """Return the array slices that the message ``id`` contains, if it is a part or a sum."""
        round, slot = ReduceGroup.part_in(id) if id.kind == Kind.AVERAGE else (id.round, id.slot)
        if id.kind not in (Kind.PART, Kind.AVERAGE) or not self.group(slot, round):
            return {}
        return dict(self.part(round, slot).slices())

    def ids(self, id: ModelId) -> list[ModelId]:
        """Return the ids of the parts in which the model ``id`` was published, or ``[id]``."""
        may_have_parts = self.model_bytes and id.round > 0 and id.kind == Kind.HALF_STEP
        part_slots = self.part_slots(id.slot, id.round) if may_have_parts else ()
        return [replace(id, slot=part_slot, kind=Kind.PART) for part_slot in part_slots] or [id]


def count_as_models(traffic: Traffic, extra_transfers: Counter[int]) -> Traffic:
    """Return ``traffic`` with counts of models instead of transfers.

    ``extra_transfers`` says how many more transfers than models came from each holder.
    """
    if not extra_transfers:
        return traffic
    links = {
        holder: (max(1, number - extra_transfers[holder]), seconds)
        for holder, (number, seconds) in traffic.links.items()
    }
    return replace(traffic, fetches=traffic.fetches - extra_transfers.total(), links=links)
