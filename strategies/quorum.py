"""Decides when the nodes' privacy budgets end a segment or a run."""

from __future__ import annotations

from collections.abc import Mapping, Set
from logging import INFO

from ..server_free.messages import PrivacySpent
from ..server_free.plans import VACANT, Plan
from ..server_free.support.logs import log, node_list
from .results import rounds_left

QUORUM = 0.75
"""The share of the nodes that must have a budget for a run to go on.

A model forgets the data of nodes that no longer train. With this share, no other node gets more
than 4/3 of an equal weight.
"""


def lacks_quorum(live: Set[int], without_budget: Set[int], quorum: float = QUORUM) -> bool:
    """Return whether too few nodes have a privacy budget for the run to go on."""
    able = len(live - without_budget)
    return bool(without_budget) and (not able or able < quorum * (able + len(without_budget)))


def ends_run(live: Set[int], without_budget: Set[int], quorum: float) -> bool:
    """Return whether the budgets end the run after this segment, and log why."""
    if not lacks_quorum(live, without_budget, quorum):
        return False
    able = live - without_budget
    who = f"Only {node_list(able)}" if able else "No node"
    log(INFO, "%s could train another round within max_epsilon, so the run ends.", who)
    return True


def last_affordable(
    plan: Plan, spent: Mapping[int, PrivacySpent], live: Set[int], rounds: range, quorum: float
) -> int:
    """Return the round of ``rounds`` after which the budgets are expected to end the segment.

    That is when the quorum is lost, or when no active node has a budget. Until then, nodes without
    one pass on the mixed models.
    """
    left = rounds_left(spent)
    if not left:
        return rounds[:2][-1]  # a short segment shows what a round costs
    # Until a node has trained, the smallest budget of the others stands for its own.
    left = dict.fromkeys(live, min(filter(None, left.values()), default=1)) | left
    without_budget = {node for node in left if not left[node]}
    for round in rounds:
        training = [n for n in plan.active(round) if n != VACANT and left.get(n)]
        if not training:
            return max(rounds[0], round - 1)
        left |= {node: left[node] - 1 for node in training}
        without_budget |= {node for node in training if not left[node]}
        if lacks_quorum(live, without_budget, quorum):
            return round
    return rounds[-1]
