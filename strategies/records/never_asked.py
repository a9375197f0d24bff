"""Finds the nodes that were never asked to train, unless random sampling explains that.

The verdict at the end of a run names these nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import e, log

from flwr_gossip.server_free.decisions import occupied_slots_in
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import Batches, Teleport

_UNLIKELY = 0.01
"""The significance level: sampling does not explain an outcome that is at most this likely."""


def never_asked(
    plan: Plan, last: int, asked_nodes: Collection[int], excused: Mapping[int, Collection[int]]
) -> tuple[int, ...]:
    """Return the nodes not asked up to round ``last``, unless sampling explains it.

    ``excused`` maps a round to the active nodes that the user's code did not let train. The
    ServerApp cannot see why that code skips a node. So it compares with uniform samples of the same
    sizes: a sample of k out of n nodes misses a node with probability 1 - k / n.
    """
    unasked = set(range(plan.num_nodes)).difference(asked_nodes)
    if not (unasked and last):
        return ()
    is_drawn = type(plan.schedule) in (Teleport, Batches)
    never_live, miss_chance = set(unasked), 1.0
    drawn, refused = set[int](), set[int]()
    for round in range(1, last + 1):
        live = plan.live_in(round) or range(plan.num_nodes)
        if round == 1 or plan.live_in(round) is not plan.live_in(round - 1):
            never_live.difference_update(live)
        if is_drawn:
            drawn.update(plan._scheduled(round))
            refused.update(set(plan._scheduled(round)).difference(plan.active(round)))
            refused.update(excused.get(round, ()))
        num_training = len(occupied_slots_in(plan.active(round))) - len(excused.get(round, ()))
        miss_chance *= min(1.0, max(0.0, 1 - num_training / len(live)))
    passed_over = (unasked & drawn if is_drawn else unasked) - never_live
    if _is_plausible(
        len(unasked - never_live), expected=miss_chance * (plan.num_nodes - len(never_live))
    ):
        passed_over &= refused
    return tuple(sorted(never_live | passed_over))


def any_always_live(plan: Plan, last: int, nodes: Collection[int]) -> bool:
    """Return whether one of the nodes was live in all rounds up to ``last``."""
    always_live = set(nodes)
    for round in range(1, last + 1):
        if always_live and (live := plan.live_in(round)):
            always_live.intersection_update(live)
    return bool(always_live)


def _is_plausible(count: int, expected: float) -> bool:
    """Return whether chance can explain ``count``, given its mean, by the Chernoff bound."""
    if count <= expected:
        return True
    return expected > 0 and count * log(e * expected / count) - expected > log(_UNLIKELY)
