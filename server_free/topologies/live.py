"""Topologies over the live slots, if some have no holder any more, or none yet."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, lru_cache, partial
from math import lcm

from flwr_gossip.server_free.errors import PlanError

from .base import Topology, Weights
from .explicit import balanced, connected_parts
from .specs import LAZY, from_spec

MOST_PHASES = 64

_DRAWN_ONCE = ("erdos-renyi:", "small-world:")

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


def rebuilt(topology: Topology, num_nodes: int) -> Topology | None:
    """Return the topology that takes the place of this one if nodes leave; None if it stays.

    A graph that was drawn once stays, since another draw would have almost none of its links.
    """
    is_drawn_once = topology.spec.removeprefix(f"{LAZY}:").startswith(_DRAWN_ONCE)
    return None if is_drawn_once else resized(topology, num_nodes)


def is_given_sequence(topology: Topology) -> bool:
    """Return whether the user has given each round its own graph, whose links alone exist then."""
    return bool(topology.payload and (topology.period != 1 or topology._gossip_window_s))


def num_parts(topology: Topology, live: Sequence[int]) -> int:
    """Return into how many groups the ``live`` nodes fall that never exchange a model.

    All graphs of a period count. Of a topology without a period, only the first 64 do.
    """
    return _num_parts(topology, live, topology.period or MOST_PHASES)


def num_parts_in_run(topology: Topology, num_rounds: int) -> int:
    """Return :func:`num_parts` for all nodes, without the given graphs that a run never reaches."""
    if is_given_sequence(topology):
        return _num_parts_until(topology, min(max(1, num_rounds), topology.period or MOST_PHASES))
    return num_parts(topology, range(topology.num_nodes))


@lru_cache(maxsize=2)  # a run asks for each order, and a sequence may be long
def _num_parts_until(topology: Topology, num_rounds: int) -> int:
    return _num_parts(topology, range(topology.num_nodes), num_rounds)


def _num_parts(topology: Topology, live: Sequence[int], num_rounds: int) -> int:
    if live and topology.spec == "complete":  # its rows would take quadratic time and memory
        return 1
    senders: dict[int, set[int]] = {node: set() for node in live}
    for round in range(1, num_rounds + 1):
        for node in live:
            senders[node].update(topology.weights(node, round))
    if live and senders[live[0]].issuperset(live) and all(live[0] in senders[n] for n in live):
        return 1  # without scipy, which takes long to import
    heads = [node for node, row in senders.items() for _ in row]
    tails = [sender for row in senders.values() for sender in row]
    labels = connected_parts(topology.num_nodes, heads, tails)
    return len(set(labels[list(live)].tolist()))


def is_split(topology: Topology, present: Sequence[int]) -> bool:
    """Return whether a constant graph that is not rebuilt falls apart with only these nodes."""
    may_split = topology.period == 1 and 0 < len(present) < topology.num_nodes
    if not may_split or topology._gossip_window_s or rebuilt(topology, len(present)):
        return False
    parts = num_parts(topology, present)
    return parts > 1 and parts > num_parts(topology, range(topology.num_nodes))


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
      ones, in their order. That does not apply to Erdős-Rényi and small-world graphs.
    - Otherwise, if W is constant but not symmetric, it is balanced anew for the live nodes. That
      does not apply if only its rows sum to 1, since the user has chosen other shares.
    - Otherwise each node adds the weights of its missing neighbours to its own. This is exact for a
      symmetric W. A directed W that changes, or whose live nodes are not strongly connected, then
      favours the nodes that more others read.

    The nodes keep their numbers. The row of a node that is not live is the average of its live
    neighbours, from which it starts if it returns. Without any, it is the model of the nearest live
    node. It is empty if no live node's model ever reaches the node. In a sequence of graphs that
    the user has given, it is empty without a live neighbour, and in a contact trace it always is.
    The node then continues from its own model.
    """
    place_of = {node: place for place, node in enumerate(live)}
    away = [node for node in range(topology.num_nodes) if node not in place_of]
    nearest = cache(partial(_nearest_live, topology, set(away)))  # seldom needed
    smaller = rebuilt(topology, len(live)) or topology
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
        if topology._gossip_window_s and node not in place_of:  # an offline device meets nobody
            return {}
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
        if topology._gossip_window_s:
            return [reader for reader in topology.readers(node, phase + 1) if reader in place_of]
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
    if is_given_sequence(topology):
        return {}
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
