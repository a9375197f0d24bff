"""Half-step models that are published in parts: the ids of the parts, and their reassembly.

All nodes derive the parts from the plan and the size of the model, so nothing has to be agreed on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from ...server_free.arrays import parts
from ...server_free.arrays.models import Model
from ...server_free.arrays.parts import Array, Part
from ...server_free.messages import MissingModel
from ...server_free.peers.types import Kind, Missing, ModelId, Traffic
from ...server_free.plans import Plan
from . import ties
from .examples import Examples
from .validator import ModelValidator


@dataclass(slots=True)
class ModelParts:
    """The parts of the models that one node publishes and reads during one message.

    Parameters
    ----------
    plan, node, validator, examples, missing
        Those of the :class:`.Fetcher`.
    model_bytes : int
        The size of a model; 0 if this run exchanges whole models only.
    surplus : Counter of int
        Holder -> how many more transfers it made than there are models in the plan.
    """

    plan: Plan
    node: int
    validator: ModelValidator
    examples: Examples
    missing: list[MissingModel]
    model_bytes: int
    surplus: Counter[int] = field(default_factory=Counter)

    def group(self, slot: int, round: int) -> tuple[int, ...]:
        """Return the slots whose models of ``round`` are averaged in parts, or () for none."""
        return parts.group(self.plan, slot, round, self.model_bytes)

    def in_models(self, traffic: Traffic) -> Traffic:
        """Return the traffic with the number of models instead of transfers, as in a forecast."""
        links = {
            holder: (max(1, number - self.surplus[holder]), seconds)
            for holder, (number, seconds) in traffic.links.items()
        }
        return replace(traffic, fetches=traffic.fetches - self.surplus.total(), links=links)

    def part(self, round: int, part_slot: int, owner: int | None = None) -> Part:
        """Return the part that the next holder of the slot ``part_slot`` averages.

        ``owner`` is the slot to whose model it belongs, or None for the average.
        """
        group = self.group(part_slot, round)
        place, has_rest = group.index(part_slot), part_slot == owner
        return Part(self.validator.signature, len(group), place, has_rest)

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

    def join(self, id: ModelId, answers: Iterator[Model | Missing]) -> Model | Missing:
        """Return the model ``id`` from the answers for its parts, or why one of them is missing."""
        model, missing = dict[str, Array](), None
        tied: ties.Ties = {}
        if id.node != self.node:
            self.surplus[id.node] += len(self.group(id.slot, id.round)) - 1
        for part_slot in self.group(id.slot, id.round):
            if not isinstance(answer := next(answers), Missing):
                tied = ties.noted(answer, self.validator.signature)
            answer = self.accept(id, answer, part_slot, owner=id.slot)
            if isinstance(answer, Missing):
                missing = missing or answer
            else:
                model = model or parts.empty(self.validator.signature)
                self.part(id.round, part_slot, owner=id.slot).write(answer, model)
            del answer  # the next part can use its buffer
        if missing:
            return missing
        # The values were valid under their own names, and only some arrays may have infinities.
        infinite = self.validator.roles.infinities
        ties.restore(model, {name: one for name, one in tied.items() if one not in infinite})
        return model

    def accept(
        self, id: ModelId, answer: Model | Missing, part_slot: int, owner: int | None = None
    ) -> Model | Missing:
        """Return a part of the model ``id`` after its validation, or why that model is missing."""
        if owner is not None:
            answer = self.examples.read(id, answer)
        if isinstance(answer, Missing):
            return Missing(id, answer.kind, answer.reason)
        expected = self.part(id.round, part_slot, owner).signature()
        tied = ties.noted(answer, self.validator.signature)
        sent = tuple(spec for spec in expected if spec.name in answer or spec.name not in tied)
        part = self.validator.accept(id, answer, self.missing, sent)
        return part if isinstance(part, Missing) else ties.with_zeros(part, expected)
