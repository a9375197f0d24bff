"""The HTML report's pictures of a run's topology: up to eight, one per distinct set of edges.

An edge joins two nodes of which one has mixed the other's model: those of the plan, without the
missing ones. If nodes take turns, the graph is over the slots. A folder has the bytes of single
pairs only if a relay carried them, so no other edge gets a figure.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, combinations

import numpy as np

from flwr_gossip.server_free.plans import VACANT
from flwr_gossip.server_free.theory.plots import Edge, Points, positions
from flwr_gossip.server_free.topologies import from_spec

from .activity import MAX_ROWS, Activity, blocks
from .run_data import RunData

MAX_CIRCLES, MAX_EDGES = 200, 4000  # with more, each circle stands for several nodes
MAX_PICTURES = 8

_MAX_TERMS = 100_000  # of mixed models that are counted; this takes seconds


@dataclass(frozen=True, slots=True)
class Picture:
    """The edges of some ``rounds``.

    ``circles`` are the nodes or slots of each circle, and ``points`` their places in [-1, 1].
    ``edges`` are between circles, the smaller one first.
    """

    rounds: list[int]
    circles: list[range]
    points: Points
    edges: list[Edge]

    @property
    def spacing(self) -> float:
        """The distance of the nearest two circles."""
        from scipy.spatial.distance import pdist

        return float(pdist(self.points).min(initial=2))

    def curves(self) -> Iterator[tuple[complex, complex, complex]]:
        """Yield the start, control point and end of each edge.

        A long edge is bent, or it would hide behind the circles between its ends.
        """
        points, spacing = self.points @ (1, -1j), self.spacing
        is_round = np.allclose(abs(points), 1)
        for first, second in self.edges:
            if step := points[second] - points[first]:
                middle, excess = points[first] + step / 2, abs(step) - spacing
                if is_round:
                    bend = -middle * min(excess, 0.5)
                else:
                    bend = 1j * step / abs(step) * min(excess, spacing) / 2
                yield points[first], middle + bend, points[second]


@dataclass(frozen=True, slots=True)
class Graph:
    """A run's pictures, its ``total`` bytes between clients, and the bytes per relayed pair."""

    pictures: list[Picture]
    total: float
    relayed: Counter[Edge]


def graph_of(run_data: RunData, activity: Activity) -> Graph:
    """Return the graph of an ``activity``, from round 1 until there would be too many pictures."""
    plan, count = activity.plan, activity.plan.num_slots
    segments = [row for row in run_data.run.segments if row.last <= activity.last]
    total = segments[-1].bytes_between_clients if segments else run_data.bytes_between
    relayed: Counter[Edge] = Counter()
    for row in segments:
        for reader, holder, size in row.relayed:
            relayed[min(reader, holder), max(reader, holder)] += size

    by_edges: defaultdict[frozenset[Edge], list[int]] = defaultdict(list)
    for round, edges in enumerate(_edges_by_round(run_data, activity), start=1):
        if len(by_edges) == MAX_PICTURES and edges not in by_edges:
            break
        by_edges[edges if total > 0 else frozenset()].append(round)

    has_room = count <= MAX_CIRCLES or plan.topology.spec.startswith(("grid", "torus"))
    has_room &= max(count, sum(map(len, by_edges))) <= MAX_EDGES
    points = positions(plan.topology, sorted(chain(*by_edges)))  # the same places in all rounds
    pictures = []
    for edges, rounds in by_edges.items():
        num_circles = count if has_room and not plan._is_global(rounds[0]) else min(count, MAX_ROWS)
        merged = sorted({(a * num_circles // count, b * num_circles // count) for a, b in edges})
        centres = (
            points if num_circles == count else positions(from_spec("ring", num_circles), merged)
        )
        pictures.append(Picture(rounds, blocks(count, num_circles), centres, merged))
    return Graph(pictures, total, relayed)


def _edges_by_round(run_data: RunData, activity: Activity) -> Iterator[frozenset[Edge]]:
    """Yield the edges between slots from round 1 on, until that would take too long."""
    plan = activity.plan
    missing: defaultdict[int, set[Edge]] = defaultdict(set)
    for model in run_data.missing_models:
        missing[model.round].add((model.slot, model.reader_slot))
    cache: dict[object, tuple[frozenset[Edge], object]] = {}
    num_terms = 0
    for round in range(1, len(activity.rounds) + 1):
        topology, own_round = plan.topology_in(round)
        occupied, readers = (
            tuple(slot for slot, node in enumerate(nodes) if node != VACANT)
            for nodes in (plan.active(round), activity.readers(round))
        )
        key = occupied, readers, id(topology), topology.phase(own_round), frozenset(missing[round])
        if key not in cache:
            if num_terms > _MAX_TERMS:
                return
            if plan._is_global(round) and len(occupied) > MAX_ROWS:
                # One slot stands for each circle.
                circles = {slot * MAX_ROWS // plan.num_slots: slot for slot in occupied}
                sent = set(combinations(circles.values(), 2))
            else:
                sent = {(source.slot, slot) for slot in readers for source in plan.row(slot, round)}
                sent -= missing[round]
            num_terms += len(sent)
            # Keeping the topology prevents another one from getting its id.
            cache[key] = frozenset((min(a, b), max(a, b)) for a, b in sent if a != b), topology
        yield cache[key][0]
