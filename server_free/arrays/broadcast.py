"""The schedule for broadcasting the initial model to the nodes, as a scatter and an all-gather.

The model is split into parts, which travel down the all-reduce trees of :mod:`.trees`. There, the
nodes form nested subgroups, and each part has an *owner* in each subgroup.

The server sends each part to its owner in the top subgroup, and so uploads the model once. Each
further step takes the parts down one level, and begins when the previous step has ended. In the
last step, all nodes fetch the parts from the owners in their own subgroup, so each node sends and
receives about one model. Real runs and the simulated clock use the same schedule.
"""

from __future__ import annotations

from collections.abc import Sequence

from . import trees
from .models import Signature
from .parts import Part

FROM_SERVER = -1

MIN_NODES = 3
"""With two nodes, forwarding would take almost as long as direct uploads from the server."""

Sources = dict[int, dict[int, int]]
"""Reader node -> part index -> the sending node, which may be the reader itself, or FROM_SERVER."""


def num_parts(num_nodes: int) -> int:
    """Return the number of parts for a broadcast to ``num_nodes`` nodes."""
    return min(num_nodes, trees.MAX_SUBGROUP_SIZE)


def split_model(signature: Signature, count: int) -> list[Part]:
    """Return ``count`` parts that cover a model. Part 0 also has the bool and integer arrays."""
    return [Part(signature, count, index, has_rest=not index) for index in range(count)]


def steps(nodes: Sequence[int]) -> list[Sources]:
    """Return the transfers of each step."""
    top = trees.tree((1.0,) * len(nodes), num_parts(len(nodes)))
    sources: list[Sources] = [{} for _ in range(top.level + 2)]
    for part, owner in enumerate(top.owners):
        sources[0].setdefault(nodes[owner], {})[part] = FROM_SERVER
    for subgroup in top.subgroups():
        for part, owner in enumerate(subgroup.owners):
            for member in subgroup.contributors(part):
                sources[-1 - subgroup.level].setdefault(nodes[member], {})[part] = nodes[owner]
    return sources


def transfers(step: Sources) -> list[tuple[int, int]]:
    """Return (reader, sender) for each part that travels in a step."""
    return [(node, sender) for node in step for sender in step[node].values() if sender != node]
