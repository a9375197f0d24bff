"""The rounds in which the user's code has departed from the plan, and the checks of them."""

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
"""Weights may have been computed in float32."""

_ROUNDING = 1e-12


class Decision(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """The holders of the slots in a round and, unless W is the planned one, its ``rows``.

    Each slot has a row, and these name only slots with a holder. ``is_fitted`` marks rows that no
    user has written: those of the topology, fitted to these slots.
    """

    round: int
    active: tuple[int, ...]
    rows: tuple[Weights, ...] = ()
    is_fitted: bool = False

    def check(self, num_nodes: int, num_slots: int) -> None:
        """Raise ``PlanError`` unless a run can have made this decision."""
        where = f"round {self.round} of the plan"
        held = set(occupied_slots_in(checked_active(self.active, num_nodes, num_slots, where)))
        if len(self.active) != num_slots or len(self.rows) not in (0, num_slots):
            raise PlanError(f"{where} does not have {num_slots} slots.")
        for slot, row in enumerate(self.rows):
            if row or slot in held:
                checked_row(row, slot, held, where)

    def padded(self, num_slots: int) -> Decision:
        """Return the decision with the slots of later nodes, which start from the last held one."""
        more = num_slots - len(self.active)
        rows = self.rows and self.rows + ({occupied_slots_in(self.active)[-1]: 1.0},) * more
        return Decision(self.round, self.active + (VACANT,) * more, rows, self.is_fitted)

    @cached_property
    def topology(self) -> Topology:
        """The W of ``rows``."""
        rows = self.rows

        @cache
        def readers() -> dict[int, list[int]]:
            found = defaultdict(list)
            for reader, row in enumerate(rows):
                for slot in row.keys() - {reader}:
                    found[slot].append(reader)
            return found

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
    """Return the positive weights of a row; raise ``PlanError`` unless they are those of a mean."""
    what = f"{where}: slot {slot} has"
    if not isinstance(row, Mapping):
        raise PlanError(
            f"{what} the weights {row!r:.80}, but they must be a dict of slot to weight."
        )
    for other, weight in row.items():
        if as_int(other) not in slots:
            raise PlanError(
                f"{what} a weight for {other!r}, which is no slot. The keys are places in active, "
                "not nodes."
            )
        if not (isinstance(weight, Real) and isfinite(weight) and float(weight) >= 0):
            raise PlanError(
                f"{what} the weight {weight!r} for slot {other}, but weights must be finite "
                "numbers of at least 0."
            )
    total = fsum(row.values())
    if abs(total - 1.0) > _TOLERANCE:
        raise PlanError(
            f"{what} weights that sum to {total:.12g} instead of 1: divide them by their sum."
        )
    scale = total if abs(total - 1.0) > _ROUNDING else 1.0
    return {int(other): float(weight) / scale for other, weight in sorted(row.items()) if weight}


def over_occupied_slots(
    given: Mapping[int, Weights], planned: Mapping[int, Mapping[int, float]], active: Sequence[int]
) -> tuple[Weights, ...]:
    """Return a row for each slot, without the slots that have no holder; see :class:`.Round`."""
    held = set(occupied_slots_in(active))
    rows = []
    for slot in range(len(active)):
        row = _only(given.get(slot, {}), held)
        if slot in held and len(row) < len(given[slot]):
            rest = fsum(weight for other, weight in given[slot].items() if other not in held)
            row[slot] = row.get(slot, 0.0) + rest
        elif slot not in held:
            row = row or _only(planned[slot], held) or _nearest(slot, planned, held)
            total = fsum(row.values())
            if abs(total - 1.0) > _ROUNDING:
                row = {other: weight / total for other, weight in row.items()}
        rows.append(row)
    return tuple(rows)


def occupied_slots_in(active: Sequence[int]) -> list[int]:
    """Return the slots of an active set that have a holder."""
    return [slot for slot, node in enumerate(active) if node != VACANT]


def _only(row: Mapping[int, float], held: set[int]) -> Weights:
    return {slot: weight for slot, weight in row.items() if slot in held}


def _nearest(slot: int, planned: Mapping[int, Mapping[int, float]], held: set[int]) -> Weights:
    """Return the row that takes the nearest held slot's model; empty if none reaches ``slot``."""
    seen, queue = {slot}, deque([slot])
    while queue:
        for other in sorted(planned[queue.popleft()].keys() - seen):
            if other in held:
                return {other: 1.0}
            seen.add(other)
            queue.append(other)
    return {}
