"""The transfers of an exact average in which nothing fails, for forecasts and simulated clocks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from .trees import NOBODY, Cell


class Edge(NamedTuple):
    """The parts that go up from a member to an owner, and whose averages come back.

    On level 0 they are parts of the member's model, and above it sums.
    """

    level: int
    term: int
    owner: int
    num_parts: int


def edges(top: Cell) -> Iterator[Edge]:
    """Yield the edges of all trees.

    On level 0, those from an owner to itself are among them: another node may have its model.
    """
    for cell in top.cells():
        owned = [(part, owner) for part, owner in enumerate(cell.owners) if owner != NOBODY]
        pairs = Counter((term, owner) for part, owner in owned for term in cell.terms(part))
        for (term, owner), count in pairs.items():
            if term != owner or not cell.level:
                yield Edge(cell.level, term, owner, count)
