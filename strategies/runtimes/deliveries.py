"""The models that a simulated network delivers to each slot, for the requests and the result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ...server_free.messages import (
    FROM_SCRATCH,
    Arrived,
    MissingModel,
    Replacement,
    StaleModel,
    replaced_by,
)
from ...server_free.peers.types import Kind, ModelId
from ...server_free.plans import VACANT, Plan
from ...server_free.simulation.network.timeline import Step
from ..run.outcome import Outcome


@dataclass(slots=True)
class Deliveries:
    """The outcome of the exchange after the latest round.

    Attributes
    ----------
    plan : Plan
        Valid for that round.
    step : Step
        The round after it.
    trained : dict of int to ModelId
        Slot -> its newest model.
    before : dict of int to ModelId
        The same a round earlier. A slot continues from this model if none arrives.
    """

    plan: Plan
    step: Step
    trained: dict[int, ModelId]
    before: dict[int, ModelId]
    allows_stale: bool
    _untrained: set[int] = field(init=False)  # of the slots that have a holder
    _gaps: dict[int, set[int]] = field(init=False)  # reader -> its missing and stale slots
    _has_gaps: bool = field(init=False)

    def __post_init__(self) -> None:
        held = self.plan.active(self.step.round - 1)
        untrained = [slot for slot in range(self.plan.num_slots) if not self._is_trained(slot)]
        self._untrained = {slot for slot in untrained if held[slot] != VACANT}
        self._gaps = defaultdict(set)
        for reader, _, slot in (*self.step.missing, *self.step.stale):
            self._gaps[reader].add(slot)
        self._has_gaps = bool(self._gaps or untrained)

    def arrived(self, reader: int) -> Arrived | None:
        """Return how the models of a slot's row differ from the plan; None if they do not."""
        if not self._has_gaps:
            return None
        round, missing, older = self.step.round - 1, {}, {}
        row = self.plan.row(reader, round)
        if self.plan.is_complete and not self.allows_stale:  # its rows are long
            slots = sorted(self._untrained.union(self._gaps.get(reader, ())))
        else:
            slots = [source.slot for source in row]
        for slot in slots:
            if reason := self.step.missing.get((reader, round, slot)):
                missing[slot] = reason
            elif used := self.step.stale.get((reader, round, slot)):
                older[slot] = used
            elif self._is_trained(slot):
                continue
            # The timeline says nothing of readers that do not train next, but they may evaluate.
            elif self.allows_stale and slot in self.trained:
                older[slot] = self.trained[slot].round
            else:
                missing[slot] = "untrained"
        own = self.before.get(reader) if len(missing) == len(row) else None
        fallback = (own.round, own.node) if own else None
        return Arrived(round, missing, older, fallback) if missing or older or own else None

    def old_models(self) -> frozenset[ModelId]:
        """Return the models of earlier rounds that this exchange, or a later one, may read."""
        readers = {reader for reader, _, _ in self.step.missing}
        kept = [id for s, id in self.before.items() if s in readers or not self._is_trained(s)]
        kept += [replace(id, kind=kind) for id in kept for kind in (Kind.PRIVATE, Kind.BASE)]
        stale = (ModelId(used, slot, slot) for (_, _, slot), used in self.step.stale.items())
        return frozenset([*kept, *stale])

    def outcome(self, readers: Mapping[int, int], is_weighted: bool) -> Outcome:
        """Return the missing and stale models of the ``readers``, slot -> node."""
        missing: list[MissingModel] = []
        stale: list[StaleModel] = []
        for reader, node in readers.items():
            if (arrived := self.arrived(reader)) is None:
                continue
            round, holders = arrived.round, self.plan.active(arrived.round)
            used = self._replacement(reader, arrived, is_weighted)
            for slot, reason in arrived.missing.items():
                kind, text = "lost" if reason == "lost" else "offline", f"simulated: {reason}"
                entry = MissingModel(round, slot, holders[slot], node, reader, kind, text, *used)
                missing.append(entry)
            older = arrived.older.items()
            stale += [StaleModel(node, round, *one, round + 1) for one in older]
        return Outcome(missing_models=tuple(missing), stale_models=tuple(stale))

    def is_online(self, slot: int) -> bool:
        """Return whether a node takes part for a slot in this exchange."""
        return is_online(self.step, self.allows_stale, slot)

    def _replacement(self, reader: int, arrived: Arrived, is_weighted: bool) -> Replacement:
        """Return the replacement as a client reports it."""
        plan, round = self.plan, arrived.round
        if own := arrived.fallback:
            return Replacement.trained(round=own[0], slot=reader, node=own[1])
        if len(arrived.missing) == len(plan.row(reader, round)):
            return Replacement(FROM_SCRATCH)
        has_own = reader not in arrived.missing and plan.active(round)[reader] != VACANT
        is_exact = is_weighted and plan.group(reader, round, least=1)
        return replaced_by(has_own, bool(is_exact))

    def _is_trained(self, slot: int) -> bool:
        return slot in self.trained and self.trained[slot].round == self.step.round - 1


def is_online(step: Step, allows_stale: bool, slot: int) -> bool:
    """Return whether a node takes part for a slot in the exchange before ``step``."""
    if step.active[slot] != VACANT or not allows_stale:
        return step.active[slot] != VACANT
    # It may only have skipped the round. With staleness, slots are nodes.
    return slot not in step.offline and step.plan.active(step.round)[slot] != VACANT
