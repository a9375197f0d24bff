"""The way on which the mixed models of some slots become their mean at one node, its *holder*.

It is the upward half of an exact average in parts (:mod:`.trees`). Each part is added up along a
tree, and the holder fetches the sums of the top cell. So a node sends about one model and receives
one, and the holder receives one more. Few nodes with a small model send it whole to the holder.
So do all nodes if many of the model's numbers are averaged integers, or if a vector of it grows in
the first training. On a complete graph, the holder often has the mean already. If the run pauses
for an evaluation, the nodes mix once more, and store the result for the evaluation and the mean.

Nodes that evaluate the mean during a run fetch the same sums as the holder, so each owner sends
only its part to all. They get the whole mean from the holder if it has no parts, or if one is lost.

The holder also fetches whole models in the place of nodes that it cannot reach, or that cannot
reach each other. The mean has all models that reach it.

Gossip and Teleportation do not average bools and step counters, such as that of BatchNorm. The mean
has those of the lowest slot whose model arrived, in Gossip usually node 0's.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.plans import VACANT, Plan

from . import parts, trees


class Transfers(NamedTuple):
    """Transfers that can run at the same time; each field has an entry for each of them."""

    senders: NDArray[np.int64]
    readers: NDArray[np.int64]
    models: NDArray[np.float64]
    """The size, as a share of a whole model."""


def num_parts(plan: Plan, round: int, model_bytes: int, cutting: parts.Cutting) -> int:
    """Return the parts of a mixed model, the same for all means of a round; 0 if it is whole."""
    return parts.count(sum(node != VACANT for node in plan.active(round)), model_bytes, cutting)


def tree(speeds: tuple[float, ...], num_parts: int) -> trees.Subgroup:
    """Return :func:`.trees.tree`; for 0 parts, one cell in which nobody owns the whole model."""
    if not num_parts:
        return trees.tree((0.0,) * len(speeds), 1, is_flat=True)
    return trees.tree(speeds, num_parts)


@lru_cache(maxsize=8)
def transfers(top: trees.Subgroup, holder: int) -> tuple[Transfers, ...]:
    """Return the transfers between members on each level, and then those to the ``holder``."""
    steps: list[list[tuple[int, int, int]]] = [[] for _ in range(top.level + 2)]
    for edge in trees.edges(top):
        steps[edge.level].append((edge.term, edge.owner, edge.num_parts))
    for owner in top.owners:
        senders = top.members if owner == trees.NOBODY else [owner]
        steps[-1] += [(sender, holder, 1) for sender in senders]
    found = []
    for step in steps:
        between = [(sender, reader, count) for sender, reader, count in step if sender != reader]
        if between:
            columns = np.array(between, np.int64).T
            found.append(Transfers(columns[0], columns[1], columns[2] / len(top.owners)))
    return tuple(found)
