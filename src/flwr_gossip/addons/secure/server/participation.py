"""Finds the sites that stand out among the members of a run's secure sums.

Nodes that were in exactly the same sums form a class. Any linear combination of the sums gives all
nodes of a class the same weight, so these stay hidden among each other (So et al. 2023,
arXiv:2106.03328). A node stands out if its class has fewer than three nodes. The rule is cautious:
it does not ask whether a combination really isolates that class.
"""

from __future__ import annotations

from collections.abc import Iterable
from logging import WARNING

from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.strategies.values.outcome import Classes, Participation


def standing_out(sums: Participation) -> set[int]:
    """Return the nodes of small classes. Classes never grow, so a node stays among them."""
    classes = sums.trainings + sums.evaluations
    return {node for one in classes if len(one) < SMALLEST_GROUP for node in one}


def with_sum(sums: Participation, members: Iterable[int], is_training: bool) -> Participation:
    """Return the classes after one more sum."""
    if is_training:
        return Participation(_divided(sums.trainings, set(members)), sums.evaluations)
    return Participation(sums.trainings, _divided(sums.evaluations, set(members)))


def add_sums(
    before: Participation, reports: Iterable[Report], is_training: bool, num_nodes: int
) -> Participation:
    """Return the classes after the sums in these reports, and warn of nodes that stand out now."""
    sums = {(t, one.members) for report in reports for t, one in report.secure_sums.items()}
    now, seen = before, set()
    for round, members in sorted(sums):
        if members in seen or any(node >= num_nodes for node in members):
            continue
        seen.add(members)
        earlier, now = now, with_sum(now, members, is_training)
        if nodes := standing_out(now) - standing_out(earlier):
            _warn(nodes, round, is_training)
    return now


def _divided(classes: Classes, members: set[int]) -> Classes:
    parts = [members.difference(*classes)]
    for one in classes:
        parts += [members.intersection(one), set(one) - members]
    return tuple(sorted(tuple(sorted(part)) for part in parts if part))


def _warn(nodes: set[int], round: int, is_training: bool) -> None:
    text = (
        "The members of the secure sums have changed, which makes %s stand out from the %s of "
        "round %d on: fewer than %d nodes have been in exactly the same sums. Anyone who compares "
        "the means of several rounds can estimate such a site's updates and metrics, and work out "
        "its number of examples. Tell that site; only differential privacy limits this leak."
    )
    step = "training" if is_training else "evaluation"
    log(WARNING, text, node_list(nodes), step, round, SMALLEST_GROUP)
