"""Finds the nodes that were never asked to train, and tells chance from other causes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import e, log

from flwr_gossip.server_free.decisions import occupied_slots_in
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import Batches, Teleport

_UNLIKELY = 0.01
"""Sampling explains nothing that it would cause in at most this share of all runs."""


def never_asked(
    plan: Plan, last: int, asked: Collection[int], excused: Mapping[int, Collection[int]]
) -> tuple[int, ...]:
    """Return the nodes that were not ``asked`` up to round ``last``, unless sampling explains it.

    ``excused`` is round -> the active nodes that the user's code did not let train. The ServerApp
    cannot see why that code passes a node over. So it compares with uniform samples of the same
    sizes, of which one with k of n nodes misses a node with the probability 1 - k / n.
    """
    others = set(range(plan.num_nodes)).difference(asked)
    if not (others and last):
        return ()
    is_drawn = type(plan.schedule) in (Teleport, Batches)
    away, chance = set(others), 1.0
    drawn, refused = set[int](), set[int]()
    for round in range(1, last + 1):
        live = plan.live_in(round) or range(plan.num_nodes)
        if round == 1 or plan.live_in(round) is not plan.live_in(round - 1):
            away.difference_update(live)
        if is_drawn:
            drawn.update(plan._scheduled(round))
            refused.update(set(plan._scheduled(round)).difference(plan.active(round)))
            refused.update(excused.get(round, ()))
        training = len(occupied_slots_in(plan.active(round))) - len(excused.get(round, ()))
        chance *= min(1.0, max(0.0, 1 - training / len(live)))
    passed_over = (others & drawn if is_drawn else others) - away
    if _is_plausible(len(others - away), expected=chance * (plan.num_nodes - len(away))):
        passed_over &= refused
    return tuple(sorted(away | passed_over))


def _is_plausible(count: int, expected: float) -> bool:
    """Return whether chance may exceed its mean so far, by Chernoff's bound for such a count."""
    if count <= expected:
        return True
    return expected > 0 and count * log(e * expected / count) - expected > log(_UNLIKELY)
