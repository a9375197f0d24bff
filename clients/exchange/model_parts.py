"""The parts in which half-step models are published, their ids, and the nodes that average them.

All nodes derive the parts from the plan, the signature and the order, so they need not talk.
In ids, a slot stands for a part: the group's first slot for the first part, and so on.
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
"""More than any slot. The id of a sum packs its attempt, level, cell and part into one number."""

_LEVELS = 16


@dataclass(frozen=True, slots=True)
class ReduceGroup:
    """The nodes that average the models which a group has trained in a ``round``."""

    round: int
    slots: tuple[int, ...]
    """Member -> its slot."""
    nodes: tuple[int, ...]
    """Member -> the node that works for it, or ``VACANT``."""
    top: trees.Subgroup
    at_segment_end: bool = False
    """True if they are the round's own holders, at the end of their segment."""

    @property
    def is_all_to_all(self) -> bool:
        """True if each node fetches a part from each other one."""
        owners = {self.nodes[member] for member in self.top.owners if member != trees.NOBODY}
        return not self.top.children and owners >= set(self.nodes) - {VACANT}

    def member(self, slot: int) -> int:
        """Return the number of a slot, or of one next to it if it is not in the group."""
        return min(bisect_left(self.slots, slot), len(self.slots) - 1)

    def owner(self, cell: trees.Subgroup, place: int) -> int:
        """Return the node that adds up a part in a cell, or ``VACANT``."""
        member = cell.owners[place]
        return VACANT if member == trees.NOBODY else self.nodes[member]

    def sum_id(self, node: int, place: int, cell: trees.Subgroup, attempt: int) -> ModelId:
        """Return the id of a part's sum over a cell; that over the top cell is its average."""
        step = attempt * _LEVELS + (0 if cell.level == self.top.level else 1 + cell.level)
        number = (step * _BASE + cell.members.start) * _BASE + self.slots[place]
        return ModelId(self._id_round, 2 * number + self.at_segment_end, node, Kind.AVERAGE)

    def next_step_id(self, node: int, attempt: int) -> ModelId:
        """Return the id under which a node says whether it goes on after an attempt."""
        return ModelId(self._id_round, 2 * attempt + self.at_segment_end, node, Kind.NEXT_STEP)

    @property
    def _id_round(self) -> int:
        """The round in the ids of its messages, which must be one of the nodes' own segment.

        For any other round, a peer cannot tell a reader whether the message may still come.
        """
        return self.round + (not self.at_segment_end)

    @staticmethod
    def part_in(id: ModelId) -> tuple[int, int]:
        """Return the round of the models in a :meth:`sum_id`, and the slot that names its part."""
        number, is_closing = divmod(id.slot, 2)
        return id.round - (not is_closing), number % _BASE


class ModelParts(Struct, frozen=True):
    """The parts of a run's models; ``model_bytes`` is 0 if it exchanges whole models only."""

    plan: Plan
    signature: Signature
    model_bytes: int
    sharing: Sharing = Sharing()
    cuttings: Cuttings = {}

    @staticmethod
    def of(plan: Plan, signature: Signature, options: ExchangeOptions) -> ModelParts:
        """Return the parts of a run with these options."""
        model_bytes = signature_bytes(signature) if options.in_parts else 0
        return ModelParts(plan, signature, model_bytes, options.sharing, options.cuttings)

    def group(self, slot: int, round: int) -> tuple[int, ...]:
        """Return the slots whose models of ``round`` are averaged in parts, or () for none."""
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

    def with_rest(self, slot: int, round: int) -> int:
        """Return the slot that names the part of a model with its bool and integer tensors."""
        names = self.part_slots(slot, round)
        return names[bisect_left(self.group(slot, round), slot) % len(names)]

    def part(self, round: int, part_slot: int, of_slot: int | None = None) -> Part:
        """Return the part that ``part_slot`` names, of a slot's model or else of an average."""
        names = self.part_slots(part_slot, round)
        has_rest = of_slot is not None and part_slot == self.with_rest(of_slot, round)
        place = names.index(part_slot)
        omitted = cutting_in(self.cuttings, round).omitted
        one_each = self.sharing.one_part_each
        return Part(self.signature, len(names), place, has_rest, one_each, omitted)

    def reduce_group(self, slot: int, round: int, is_closing: bool = False) -> ReduceGroup:
        """Return the nodes that average the models of a slot's group."""
        plan, slots, sharing = self.plan, self.group(slot, round), self.sharing
        if is_closing:
            active = plan.active(round)
            nodes = tuple(active[one] for one in slots)
        else:
            nodes = tuple(plan.next_holder(one, round) for one in slots)
        speeds = tuple(0.0 if node == VACANT else sharing.speeds.get(node, 1.0) for node in nodes)
        top = trees.tree(speeds, len(self.part_slots(slot, round)), sharing.is_flat)
        return ReduceGroup(round, slots, nodes, top, is_closing)

    def readers(self, slot: int, round: int) -> dict[int, set[int]]:
        """Return the slot that names each part of a model -> the nodes that will fetch it."""
        if not self.group(slot, round):
            return {}
        team = self.reduce_group(slot, round)
        member = team.member(slot)
        cell = team.top.path(member)[0]
        found = {team.slots[place]: {team.owner(cell, place)} for place in range(len(cell.owners))}
        found[self.with_rest(slot, round)].add(team.nodes[member])
        return {part_slot: nodes - {VACANT} for part_slot, nodes in found.items()}

    def awaited(self, node: int, round: int) -> Collection[int]:
        """Return the nodes for which a peer keeps all that ``node`` has published in a round.

        It would wait in vain for most nodes of a tree, since they never ask it.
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
        """Return the slices of the arrays that the message ``id`` has, if it is a part or a sum."""
        round, slot = ReduceGroup.part_in(id) if id.kind == Kind.AVERAGE else (id.round, id.slot)
        if id.kind not in (Kind.PART, Kind.AVERAGE) or not self.group(slot, round):
            return {}
        return dict(self.part(round, slot).slices())

    def ids(self, id: ModelId) -> list[ModelId]:
        """Return the ids of the parts in which the model ``id`` was published, or itself."""
        may_have_parts = self.model_bytes and id.round > 0 and id.kind == Kind.HALF_STEP
        names = self.part_slots(id.slot, id.round) if may_have_parts else ()
        return [replace(id, slot=part_slot, kind=Kind.PART) for part_slot in names] or [id]


def in_models(traffic: Traffic, surplus: Counter[int]) -> Traffic:
    """Return the traffic with the number of models instead of transfers, as in a forecast.

    ``surplus`` has, for each holder, how many more transfers it made than there are models.
    """
    if not surplus:
        return traffic
    links = {
        holder: (max(1, number - surplus[holder]), seconds)
        for holder, (number, seconds) in traffic.links.items()
    }
    return replace(traffic, fetches=traffic.fetches - surplus.total(), links=links)
