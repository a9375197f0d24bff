"""Size-bounded memoization for :class:`.Plan`, which is a pure function of the round.

A plan caches each round's active nodes, mixing weights and readers here. Pickles of plans refer to
``_PlanCache`` in this module, so that class must not move.
"""

from __future__ import annotations

from collections.abc import Hashable, Sized
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from .topologies import Topology

MAX_ELEMENTS = 1 << 16
"""Limit on the elements of all results in a cache; about 10 MB."""

V = TypeVar("V", bound=Sized)
Term = TypeVar("Term")


class BoundedCache(dict[Hashable, V]):
    """A size-bounded cache of a pure function's results.

    When a new result does not fit, the cache is emptied first.
    """

    num_elements = 0

    def keep(self, key: Hashable, value: V) -> V:
        """Cache a result of ``len(value)`` elements and return it."""
        self.num_elements += 1 + len(value)
        if self.num_elements > MAX_ELEMENTS:
            self.clear()
            self.num_elements = 1 + len(value)
        self[key] = value
        return value


@dataclass(frozen=True, slots=True)
class _Members:
    """A round's occupied slots, their holders in sorted order, and a digest of the assignment."""

    slots: tuple[int, ...]
    nodes: tuple[int, ...]
    digest: str

    def __len__(self) -> int:
        return len(self.slots)


@dataclass(slots=True)
class _PlanCache(Generic[Term]):
    """The caches of one plan.

    Computing the plan's digest and training ask for the same results. With a periodic topology, so
    do later rounds.
    """

    active: BoundedCache[tuple[int, ...]] = field(default_factory=BoundedCache)
    slots: BoundedCache[dict[int, int]] = field(default_factory=BoundedCache)
    # live nodes, plus the occupied slots if these vary -> their topology, and its first round
    topologies: dict[Hashable, tuple[Topology, int]] = field(default_factory=dict)
    # round -> topology adapted to the nodes' speeds
    by_speed: dict[int, Topology] = field(default_factory=dict)
    rows: BoundedCache[tuple[Term, ...]] = field(default_factory=BoundedCache)
    groups: BoundedCache[tuple[int, ...]] = field(default_factory=BoundedCache)
    readers: BoundedCache[tuple[int, ...]] = field(default_factory=BoundedCache)
    members: BoundedCache[_Members] = field(default_factory=BoundedCache)
    is_complete: bool | None = None

    def __reduce__(self) -> tuple[type, tuple[()]]:
        # Pickle as an empty cache: cached topologies contain local functions, which cannot be
        # pickled.
        return _PlanCache, ()
