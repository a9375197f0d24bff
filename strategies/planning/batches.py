"""The fixed batches of a run with secure sums, and what the log says about them."""

from __future__ import annotations

from collections.abc import Collection
from logging import WARNING

from ...server_free.plans import Plan
from ...server_free.schedules import Batches
from ...server_free.secure.protocol import SMALLEST_GROUP
from ...server_free.support.logs import log, node_list


def num_first_nodes(plan: Plan) -> int:
    """Return the number of nodes with which the run has begun. It decides on the batches."""
    return plan.num_nodes - len(plan.joined)


def batch_size(num_sampled: int, num_nodes: int) -> int:
    """Return the least size of the batches that replace a sample of ``num_sampled`` nodes."""
    return min(max(num_sampled, SMALLEST_GROUP), num_nodes)


def batches_of(plan: Plan, size: int, seed: int) -> Batches:
    """Return batches of the plan's nodes, for turns that the plan itself does not decide."""
    return Batches(plan.num_nodes, size, seed, plan.joined)


def batches_text(batches: Batches) -> str:
    """Return "3 fixed batches of 3 or 4 nodes", or the corresponding text for a single batch."""
    sizes = [len(one) for one in batches.batches(1)]
    if len(sizes) == 1:
        return f"one batch of all {sizes[0]} nodes (two need {2 * batches.num_active} nodes)"
    return f"{len(sizes)} fixed batches of {' or '.join(map(str, sorted(set(sizes))))} nodes"


def warn_of_waiting(batches: Batches, round: int, nodes: Collection[int]) -> None:
    """Warn that these nodes, if there are any, are online but get no turns to train."""
    if nodes:
        text = (
            "From round %d on, there is no batch for %s to train in. With secure=True, a batch "
            "needs at least %d live members, and new nodes wait until there are %d for a new batch."
        )
        log(WARNING, text, round, node_list(nodes), SMALLEST_GROUP, batches.num_active)
