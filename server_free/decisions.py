"""Per-round overrides of a plan, mostly for rounds in which the user's code departs from it.

A :class:`Decision` names a round's active nodes and, optionally, its mixing matrix W. A *row* of W
maps slots to their weights in one slot's average. The functions here validate rows, and adapt them
to *vacant* slots, which no node trains in that round.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from functools import cache, cached_property
from math import fsum, isfinite
from numbers import Real
from typing import Any

import msgspec

from .errors import PlanError
from .schedules import VACANT, checked_active
from .support.validation import as_int
from .topologies.base import Topology, Weights

_TOLERANCE = 1e-6
"""How far the sum of a row may be from 1. Weights may have been computed in float32."""

_ROUNDING = 1e-12
"""A row is renormalized only if its sum is further from 1 than this."""


class Decision(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """The holder of each slot in a round, and the ``rows`` of W unless W is the planned matrix.

    ``rows`` has a row for each slot, with weights for occupied slots only. ``is_fitted`` means that
    the rows are the topology's, adapted to the occupied slots, and not written by a user.
    """

    round: int
    active: tuple[int, ...]
    rows: tuple[Weights, ...] = ()
    is_fitted: bool = False

    def check(self, num_nodes: int, num_slots: int) -> None:
        """Raise ``PlanError`` unless a run can have made this decision."""
        where = f"round {self.round} of the plan"
        occupied = set(occupied_slots_in(checked_active(self.active, num_nodes, num_slots, where)))
        if len(self.active) != num_slots or len(self.rows) not in (0, num_slots):
            raise PlanError(f"{where} does not have {num_slots} slots.")
        for slot, row in enumerate(self.rows):
            if row or slot in occupied:
                checked_row(row, slot, occupied, where)

    def padded(self, num_slots: int) -> Decision:
        """Return a copy with vacant slots for later nodes. New rows read the last occupied slot."""
        num_added = num_slots - len(self.active)
        rows = self.rows and self.rows + ({occupied_slots_in(self.active)[-1]: 1.0},) * num_added
        return Decision(self.round, self.active + (VACANT,) * num_added, rows, self.is_fitted)

    @cached_property
    def topology(self) -> Topology:
        """The mixing matrix ``rows`` as a topology."""
        rows = self.rows

        @cache
        def readers() -> dict[int, list[int]]:
            by_slot = defaultdict(list)
            for reader, row in enumerate(rows):
                for slot in row.keys() - {reader}:
                    by_slot[slot].append(reader)
            return by_slot

        return Topology(
            spec=f"<round {self.round}>",
            num_nodes=len(rows),
            period=1,
            row_of=lambda slot, _: rows[slot],
            readers_of=lambda slot, _: readers().get(slot, ()),
            max_degree=max(len(row.keys() - {slot}) for slot, row in enumerate(rows)),
            symmetric=False,
        )


def checked_row(row: Any, slot: int, slots: Sequence[int] | set[int], where: str) -> Weights:
    """Return a row's positive weights; raise ``PlanError`` unless it is a convex combination.

    The row belongs to ``slot``, and may refer only to ``slots``. ``where`` prefixes the error.
    """
    lead = f"{where}: slot {slot} has"
    if not isinstance(row, Mapping):
        raise PlanError(
            f"{lead} the weights {row!r:.80}, but they must be a dict of slot to weight."
        )
    for other, weight in row.items():
        if as_int(other) not in slots:
            raise PlanError(
                f"{lead} a weight for {other!r}, which is no slot. The keys are places in active, "
                "not nodes."
            )
        if not (isinstance(weight, Real) and isfinite(weight) and float(weight) >= 0):
            raise PlanError(
                f"{lead} the weight {weight!r} for slot {other}, but weights must be finite "
                "numbers of at least 0."
            )
    total = fsum(row.values())
    if abs(total - 1.0) > _TOLERANCE:
        raise PlanError(
            f"{lead} weights that sum to {total:.12g} instead of 1: divide them by their sum."
        )
    scale = total if abs(total - 1.0) > _ROUNDING else 1.0
    return {int(other): float(weight) / scale for other, weight in sorted(row.items()) if weight}


def over_occupied_slots(
    full_rows: Mapping[int, Weights],
    planned: Mapping[int, Mapping[int, float]],
    active: Sequence[int],
) -> tuple[Weights, ...]:
    """Return a row for each slot, with weights for occupied slots only; see :class:`.Round`.

    An occupied slot adds the weights of vacant slots to its own weight. A vacant slot renormalizes
    what remains of its row, or else of its ``planned`` row, or else copies the nearest model.
    """
    occupied = set(occupied_slots_in(active))
    rows = []
    for slot in range(len(active)):
        row = _restrict(full_rows.get(slot, {}), occupied)
        if slot in occupied and len(row) < len(full_rows[slot]):
            dropped = fsum(
                weight for other, weight in full_rows[slot].items() if other not in occupied
            )
            row[slot] = row.get(slot, 0.0) + dropped
        elif slot not in occupied:
            row = row or _restrict(planned[slot], occupied) or _nearest_row(slot, planned, occupied)
            total = fsum(row.values())
            if abs(total - 1.0) > _ROUNDING:
                row = {other: weight / total for other, weight in row.items()}
        rows.append(row)
    return tuple(rows)


def occupied_slots_in(active: Sequence[int]) -> list[int]:
    """Return the slots of an active set that have a holder."""
    return [slot for slot, node in enumerate(active) if node != VACANT]


def _restrict(row: Mapping[int, float], occupied: set[int]) -> Weights:
    return {slot: weight for slot, weight in row.items() if slot in occupied}


def _nearest_row(
    slot: int, planned: Mapping[int, Mapping[int, float]], occupied: set[int]
) -> Weights:
    """Return a row that copies the nearest occupied slot, by breadth-first search; {} if none."""
    seen, queue = {slot}, deque([slot])
    while queue:
        for other in sorted(planned[queue.popleft()].keys() - seen):
            if other in occupied:
                return {other: 1.0}
            seen.add(other)
            queue.append(other)
    return {}
