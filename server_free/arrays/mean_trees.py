"""The schedule of a tree reduce, which computes the mean of several slots' models at one node.

That node is the mean's *holder*. Clients and the simulated clock use this schedule for the global
model, at evaluations and at the end of a run.

The reduce is the upward half of the all-reduce in :mod:`.trees`: the models are split into parts,
and each part is added up by its *owner* in each of the nested subgroups. The holder fetches the
sums of the top subgroup. So a node sends about one model and receives one, and the holder receives
one more. The mean includes all models that reach the holder. Special cases:

- The nodes send whole models to the holder if they are few and the model is small, if many of its
  numbers are averaged integers, or if one of its vectors grows in the first local update.
- On a complete graph, the holder often has the mean already. If the run pauses for an evaluation,
  the nodes mix once more, and store the result for the evaluation and the mean.
- Nodes that evaluate the mean during a run fetch the same sums as the holder, so each owner sends
  only its part to all. They fetch the whole mean from the holder if it has no parts, or if a part
  is lost.
- The holder fetches whole models itself, instead of the sums of nodes that it cannot reach or that
  cannot reach each other.
- Gossip and Teleportation do not average bools and step counters, such as BatchNorm's. The mean
  takes them from the lowest slot whose model arrived, in Gossip usually node 0's.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.plans import VACANT, Plan

from . import parts, trees


class Transfers(NamedTuple):
    """Transfers that can run at the same time, as parallel arrays with one element per transfer."""

    senders: NDArray[np.int64]
    readers: NDArray[np.int64]
    models: NDArray[np.float64]
    """The size of each transfer, as a fraction of a whole model."""


def num_parts(plan: Plan, round: int, model_bytes: int, cutting: parts.Cutting) -> int:
    """Return the number of parts, which is the same for all means of a round; 0 if not split."""
    return parts.count(sum(node != VACANT for node in plan.active(round)), model_bytes, cutting)


def tree(speeds: tuple[float, ...], num_parts: int) -> trees.Subgroup:
    """Return :func:`.trees.tree`; for 0 parts, a single subgroup with one part and no owner."""
    if not num_parts:
        return trees.tree((0.0,) * len(speeds), 1, is_flat=True)
    return trees.tree(speeds, num_parts)


@lru_cache(maxsize=8)
def transfers(top: trees.Subgroup, holder: int) -> tuple[Transfers, ...]:
    """Return the transfers of each level, followed by the final transfers to the ``holder``."""
    steps: list[list[tuple[int, int, int]]] = [[] for _ in range(top.level + 2)]
    for edge in trees.edges(top):
        steps[edge.level].append((edge.term, edge.owner, edge.num_parts))
    for owner in top.owners:
        senders = top.members if owner == trees.NOBODY else [owner]
        steps[-1] += [(sender, holder, 1) for sender in senders]
    phases = []
    for step in steps:
        remote = [(sender, reader, count) for sender, reader, count in step if sender != reader]
        if remote:
            columns = np.array(remote, np.int64).T
            phases.append(Transfers(columns[0], columns[1], columns[2] / len(top.owners)))
    return tuple(phases)
