"""Topologies over the live slots, if some have no holder any more, or none yet."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, lru_cache, partial
from math import lcm

from ..errors import PlanError
from .base import Topology, Weights
from .explicit import balanced, connected_parts
from .specs import from_spec

MOST_PHASES = 64

NEAR_PHASES = 16
"""The first rounds of a topology, whose edges define the distance between two nodes."""


def resized(topology: Topology, num_nodes: int) -> Topology | None:
    """Return the same kind of topology for another number of nodes, None if it has none."""
    if topology.payload:  # rows that a user has given are for these nodes only
        return None
    try:
        return from_spec(topology.spec, num_nodes)
    except PlanError:
        return None


def num_parts(topology: Topology, live: Sequence[int]) -> int:
    """Return into how many groups the ``live`` nodes fall that never exchange a model.

    Only the first rounds of a topology with a long period, or with none, are looked at.
    """
    if live and topology.spec == "complete":  # its rows would take quadratic time and memory
        return 1
    rounds = range(1, min(topology.period or MOST_PHASES, MOST_PHASES) + 1)
    rows = [(node, topology.weights(node, round)) for round in rounds for node in live]
    if rows and _has_hub(rows, live):
        return 1  # without scipy, which takes long to import
    heads = [node for node, row in rows for _ in row]
    tails = [sender for _, row in rows for sender in row]
    labels = connected_parts(topology.num_nodes, heads, tails)
    return len(set(labels[list(live)].tolist()))


def _has_hub(rows: Sequence[tuple[int, Weights]], live: Sequence[int]) -> bool:
    """Return whether the first node reads all ``live`` ones, and all of them read it."""
    hub, senders = rows[0]
    return senders.keys() >= set(live) and all(hub in row for _, row in rows)


def extended(topology: Topology, live: Sequence[int], later: Sequence[Topology]) -> Topology:
    """Return ``topology`` with further nodes that nobody reads, since they have not joined yet.

    ``later`` has the topology that each of them joins. The node starts from the average of its
    ``live`` neighbours in the first round of that one, or else of the last two live nodes.
    """
    rows: dict[int, Weights] = {}
    for node, joined in enumerate(later, topology.num_nodes):
        weights = joined.weights(node, 1)
        held = {s: weights[s] for s in live if s in weights} or dict.fromkeys(live[-2:], 1.0)
        total = sum(held.values())
        rows[node] = {sender: weight / total for sender, weight in held.items()}

    def readers(node: int, phase: int) -> Iterable[int]:
        found = () if node in rows else topology.readers(node, phase + 1)
        return (*found, *(reader for reader, row in rows.items() if node in row))

    return replace(
        topology,
        spec=f"{topology.spec} before {list(rows)}",  # so that it does not equal another one
        num_nodes=topology.num_nodes + len(rows),
        row_of=lambda node, phase: rows[node] if node in rows else topology.row_of(node, phase),
        readers_of=readers,
        modes_of=None,
    )


def restricted(topology: Topology, live: Sequence[int]) -> Topology:
    """Return a topology in which only the ``live`` nodes, sorted, send models.

    The average over the live nodes must stay the goal, so W must stay doubly stochastic over them:

    - A topology that exists for any number of nodes, such as a ring, is made anew for the live
      ones, in their order.
    - Otherwise, if W is constant but not symmetric, it is balanced anew for the live nodes. That
      does not apply if only its rows sum to 1, since the user has chosen other shares.
    - Otherwise each node adds the weights of its missing neighbours to its own. This is exact for a
      symmetric W. A directed W that changes, or whose live nodes are not strongly connected, then
      favours the nodes that more others read.

    The nodes keep their numbers. The row of a node that is not live is the average of its live
    neighbours, from which it starts if it returns. Without any, it is the model of the nearest live
    node. It is empty if no live node's model ever reaches the node.
    """
    place_of = {node: place for place, node in enumerate(live)}
    away = [node for node in range(topology.num_nodes) if node not in place_of]
    nearest = cache(partial(_nearest_live, topology, set(away)))  # seldom needed
    smaller = resized(topology, len(live)) or topology
    is_directed = not topology.symmetric and topology._sums != "rows"
    if smaller is topology and topology.period == 1 and is_directed:
        rows = [
            {place: 1.0}
            | {place_of[s]: w for s, w in topology.weights(node, 1).items() if s in place_of}
            for place, node in enumerate(live)
        ]
        with suppress(PlanError):  # some may no longer reach each other
            smaller = balanced(topology.spec, rows)

    def row(node: int, phase: int) -> Weights:
        if node in place_of and smaller is not topology:
            weights = smaller.weights(place_of[node], phase + 1)
            return {live[place]: weight for place, weight in weights.items()}
        weights = topology.weights(node, phase + 1)
        if topology._sums == "columns":  # push-sum pauses while a node is away
            mass = sum(weights.values())
            weights = {sender: weight / mass for sender, weight in weights.items()}
        held = {sender: weight for sender, weight in weights.items() if sender in place_of}
        if node in place_of:
            held[node] = 1.0 - sum(weight for sender, weight in held.items() if sender != node)
        if not held and node in nearest():
            return {nearest()[node]: 1.0}
        total = sum(held.values())
        return {sender: weight / total for sender, weight in held.items()}

    @lru_cache(maxsize=MOST_PHASES)
    def far_readers(phase: int) -> dict[int, list[int]]:
        found: dict[int, list[int]] = {}
        for node in away:
            if place_of.keys().isdisjoint(topology.weights(node, phase + 1)) and node in nearest():
                found.setdefault(nearest()[node], []).append(node)
        return found

    def readers(node: int, phase: int) -> Iterable[int]:
        if node not in place_of:
            return ()
        found = (*topology.readers(node, phase + 1), *far_readers(phase).get(node, ()))
        if smaller is topology:
            return found
        among_live = smaller.readers(place_of[node], phase + 1)
        returning = (reader for reader in found if reader not in place_of)
        return (*returning, *(live[place] for place in among_live))

    periods = [one.period for one in (topology, smaller) if one.period is not None]
    return replace(
        topology,
        spec=f"{topology.spec} without {away}",  # so that it does not equal another one
        period=lcm(*periods) if len(periods) == 2 else None,
        row_of=row,
        readers_of=readers,
        max_degree=max(topology.max_degree, smaller.max_degree),
        symmetric=smaller.symmetric,
        modes_of=None,
    )


def _nearest_live(topology: Topology, away: Collection[int]) -> dict[int, int]:
    """Return the live node whose model reaches each of the nodes ``away`` in the fewest steps.

    Of several, it is the one with the lowest number. Nodes that no model reaches are left out.
    """
    readers: defaultdict[int, set[int]] = defaultdict(set)
    for round in range(1, min(topology.period or NEAR_PHASES, NEAR_PHASES) + 1):
        for node in away:
            for sender in topology.weights(node, round):
                readers[sender].add(node)
    # A breadth-first search from all live nodes at once, in the order of their numbers.
    queue = [(node, node) for node in sorted(readers) if node not in away]
    nearest: dict[int, int] = {}
    for sender, origin in queue:
        for node in readers[sender]:
            if node not in nearest:
                nearest[node] = origin
                queue.append((node, origin))
    return nearest
