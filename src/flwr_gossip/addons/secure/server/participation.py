"""Warns at the ServerApp of sites that a comparison of several secure sums could single out.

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
    return {node for class_ in classes if len(class_) < SMALLEST_GROUP for node in class_}


def with_sum(sums: Participation, members: Iterable[int], is_training: bool) -> Participation:
    """Return the classes after one more sum."""
    if is_training:
        return Participation(_split_classes(sums.trainings, set(members)), sums.evaluations)
    return Participation(sums.trainings, _split_classes(sums.evaluations, set(members)))


def add_sums(
    initial: Participation, reports: Iterable[Report], is_training: bool, num_nodes: int
) -> Participation:
    """Return the classes after the sums in these reports, and warn of nodes that stand out now."""
    sums = {(t, s.members) for report in reports for t, s in report.secure_sums.items()}
    current, seen = initial, set()
    for round, members in sorted(sums):
        if members in seen or any(node >= num_nodes for node in members):
            continue
        seen.add(members)
        previous, current = current, with_sum(current, members, is_training)
        if nodes := standing_out(current) - standing_out(previous):
            _warn(nodes, round, is_training)
    return current


def _split_classes(classes: Classes, members: set[int]) -> Classes:
    parts = [members.difference(*classes)]
    for class_ in classes:
        parts += [members.intersection(class_), set(class_) - members]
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
