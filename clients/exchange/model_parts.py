"""The parts in which half-step models are published, and their ids.

All nodes derive the parts from the plan and the size of the model, so nothing has to be agreed on.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace

from ...server_free.arrays import parts
from ...server_free.arrays.models import Signature
from ...server_free.arrays.parts import Part
from ...server_free.peers.types import Kind, ModelId, Traffic
from ...server_free.plans import Plan


@dataclass(frozen=True, slots=True)
class ModelParts:
    """The parts of a run's models; ``model_bytes`` is 0 if it exchanges whole models only."""

    plan: Plan
    signature: Signature
    model_bytes: int

    def group(self, slot: int, round: int) -> tuple[int, ...]:
        """Return the slots whose models of ``round`` are averaged in parts, or () for none."""
        return parts.group(self.plan, slot, round, self.model_bytes)

    def part(self, round: int, part_slot: int, owner: int | None = None) -> Part:
        """Return the part that the next holder of the slot ``part_slot`` averages.

        ``owner`` is the slot to whose model it belongs, or None for the average.
        """
        group = self.group(part_slot, round)
        place, has_rest = group.index(part_slot), part_slot == owner
        return Part(self.signature, len(group), place, has_rest)

    def slices(self, id: ModelId) -> dict[str, slice]:
        """Return the slices of the arrays that the message ``id`` has, if it is a part."""
        round, slot = id.round, id.slot if id.kind == Kind.PART else None
        if id.kind == Kind.AVERAGE:  # its id has the round that its holder trains next
            round, slot = id.round - 1, self.plan.slot(id.node, id.round)
        if slot is None or not self.group(slot, round):
            return {}
        return dict(self.part(round, slot).slices())

    def ids(self, id: ModelId) -> list[ModelId]:
        """Return the ids of the parts in which the model ``id`` was published, or itself."""
        is_half_step = id.round > 0 and id.kind == Kind.HALF_STEP
        group = self.group(id.slot, id.round) if is_half_step else ()
        return [replace(id, slot=part_slot, kind=Kind.PART) for part_slot in group] or [id]


def average_id(round: int, node: int) -> ModelId:
    """Return the id of the average that ``node`` computes when it mixes ``round``.

    It counts as a model of the next round. The node may have joined after this one had ended, and
    its peer would say that no more models of it will come.
    """
    return ModelId(round + 1, 0, node, Kind.AVERAGE)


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
