"""Detects a split brain: counts the rounds in which the nodes trained as separate sides.

The count goes into the run's verdict. It has only rounds that count: a deployment repeats the
orders of a split network if it can, but absent nodes can also split a fixed graph.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Set
from functools import cache, partial

from flwr_gossip.server_free.messages import NO_ANSWER, MissingModel, blamed_node
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.topologies.explicit import connected_parts
from flwr_gossip.server_free.topologies.live import NEAR_PHASES, is_split

Link = tuple[int, int]
"""The node that reads a model, and the node that holds it."""

_NO_CONNECTION = NO_ANSWER | {"known"}


def rounds_apart(plan: Plan, last: int, missing: Iterable[MissingModel]) -> int:
    """Count the rounds up to ``last`` in which two sides each missed the other's models.

    A time-varying topology connects its nodes only over a whole period, so the first rounds of a
    split do not count there. Absent nodes can also split a static graph, unless it is rebuilt
    without them.
    """
    broken: defaultdict[int, set[Link]] = defaultdict(set)
    absent: defaultdict[int, set[int]] = defaultdict(set)
    for entry in missing:
        if entry.kind == "offline":
            absent[entry.round].add(blamed_node(entry))
        is_cut = entry.kind in _NO_CONNECTION and entry.reader != entry.holder
        if is_cut and 0 < entry.round <= last:
            broken[entry.round].add((entry.reader, entry.holder))
    apart = {round for round in broken if _is_apart(plan, round, broken)}
    splits = cache(partial(is_split, plan.topology))
    for round in range(1, last + 1) if plan.live or absent else ():
        gone = {VACANT, *absent.get(round, ())}
        present = tuple(slot for slot, node in enumerate(plan.active(round)) if node not in gone)
        if not plan._averages(round) and splits(present):
            apart.add(round)
    return len(apart)


def _is_apart(plan: Plan, round: int, broken: Mapping[int, Set[Link]]) -> bool:
    readers = {reader for reader, _ in broken[round]}
    if len(readers) < 2:
        return False
    period = min(plan.topology.period or NEAR_PHASES, NEAR_PHASES)
    recent = range(max(1, round - period + 1), round + 1)
    links = [link for t in recent for link in _links(plan, t) - broken.get(t, set())]
    heads, tails = [reader for reader, _ in links], [holder for _, holder in links]
    sides = connected_parts(plan.num_nodes, heads, tails, "weak")
    cut = {(sides[reader], sides[holder]) for reader, holder in broken[round]}
    # Require both directions: a dead node reports no missing models.
    return any(a != b and (b, a) in cut for a, b in cut)


def _links(plan: Plan, round: int) -> set[Link]:
    """Return the planned (reader, holder) pairs for the models of ``round``."""
    readers = plan.active(min(round + 1, plan.num_rounds))
    return {
        (reader, source.node)
        for slot, reader in enumerate(readers)
        if reader != VACANT
        for source in plan.row(slot, round)
    }
