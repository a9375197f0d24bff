"""The steps in which the initial model goes from the server down the :mod:`.trees` of its parts.

The server gives each part to its owner in the top cell, and so uploads the model once. Each further
step takes the parts down one level, and begins when the one before has ended. In the last one, all
members fetch them from the owners in their own cell, so each sends and receives about one model.
"""

from __future__ import annotations

from collections.abc import Sequence

from . import trees
from .models import Signature
from .parts import Part

FROM_SERVER = -1

MIN_NODES = 3
"""Two nodes would take almost as long as the server does by itself."""

Sources = dict[int, dict[int, int]]
"""Node -> part -> the node from which it gets that part, which may be itself, or FROM_SERVER."""


def num_parts(num_nodes: int) -> int:
    """Return the number of parts in which so many nodes pass a model on."""
    return min(num_nodes, trees.MAX_SUBGROUP_SIZE)


def split_model(whole: Signature, count: int) -> list[Part]:
    """Return parts that together have all arrays of a model."""
    return [Part(whole, count, place, has_rest=not place) for place in range(count)]


def steps(nodes: Sequence[int]) -> list[Sources]:
    """Return the transfers of each step."""
    top = trees.tree((1.0,) * len(nodes), num_parts(len(nodes)))
    found: list[Sources] = [{} for _ in range(top.level + 2)]
    for part, owner in enumerate(top.owners):
        found[0].setdefault(nodes[owner], {})[part] = FROM_SERVER
    for cell in top.subgroups():
        for part, owner in enumerate(cell.owners):
            for member in cell.contributors(part):
                found[-1 - cell.level].setdefault(nodes[member], {})[part] = nodes[owner]
    return found


def transfers(step: Sources) -> list[tuple[int, int]]:
    """Return (reader, sender) for each part that travels in a step."""
    return [(node, one) for node in step for one in step[node].values() if one != node]
