"""The topology of a run, with the traffic on its edges.

A folder has the bytes of single pairs only if a relay carried them. All other bytes between clients
are divided among the edges by the models that crossed them: those of the plan, without the missing
ones. So the edges add up to the run's total, of which the final mean and evaluations are a part.

If nodes take turns, the graph is over the slots. A slot's model then also travels to its next
holder, which is an edge from the slot to itself.

An edge gets no figure if it may have carried nothing. That is so in an exact average, whose parts
go to owners that are not recorded, and if the folder does not name all missing models.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from ...server_free.arrays.parts import MIN_PART_BYTES
from ...server_free.arrays.trees import MOST_IN_CELL
from ...server_free.plans import VACANT
from ...server_free.theory.plots import Edge, Points, positions
from ...server_free.topologies import from_spec
from .activity import MAX_ROWS, Activity, blocks
from .reading import Reading

MAX_CIRCLES, MAX_EDGES = 200, 4000  # with more, each circle stands for several nodes

_MAX_TERMS = 100_000  # of mixed models that are counted; this takes seconds


@dataclass(frozen=True, slots=True)
class Graph:
    """The nodes or slots of a run, and the bytes between them in both directions.

    ``circles`` are the nodes or slots of each circle, and ``points`` their places in [-1, 1].
    ``edges`` are between circles, the smaller one first; unknown bytes are NaN. Of the ``total``,
    ``measured`` bytes are known by pair. ``is_sampled`` is True if not all rounds were counted.
    """

    circles: list[range]
    points: Points
    edges: dict[Edge, float]
    total: float
    measured: int
    is_sampled: bool

    @property
    def spacing(self) -> float:
        """The distance of the nearest two circles."""
        from scipy.spatial.distance import pdist

        return float(pdist(self.points).min(initial=2))

    def curves(self) -> Iterator[tuple[float, complex, complex, complex]]:
        """Yield the bytes, start, control point and end of each edge between different circles.

        A long edge is bent, or it would hide behind the circles between its ends.
        """
        points, spacing = self.points @ (1, -1j), self.spacing
        is_round = np.allclose(abs(points), 1)
        for (first, second), size in self.edges.items():
            if step := points[second] - points[first]:
                middle, excess = points[first] + step / 2, abs(step) - spacing
                if is_round:
                    bend = -middle * min(excess, 0.5)
                else:
                    bend = 1j * step / abs(step) * min(excess, spacing) / 2
                yield size, points[first], middle + bend, points[second]


def graph_of(reading: Reading, activity: Activity) -> Graph:
    """Return the graph of the rounds that an ``activity`` covers."""
    plan, count = activity.plan, activity.plan.num_slots
    segments = [row for row in reading.run.segments if row.last <= activity.last]
    total = segments[-1].bytes_between_clients if segments else reading.bytes_between

    measured: Counter[Edge] = Counter()
    for row in () if activity.has_slots else segments:
        measured.update({(holder, reader): size for reader, holder, size in row.relayed})
    rest = total - measured.total()

    edges: dict[Edge, float] = {}
    is_sampled = False
    shown = min(count, MAX_ROWS)
    if rest > 0 and plan.is_complete and count > MOST_IN_CELL:
        pairs = combinations((one.start for one in blocks(count, shown)), 2)
        edges = dict.fromkeys(pairs, math.nan)
    elif rest > 0:
        models, is_sampled, is_known = _count_models(reading, activity)
        direct = {edge: n for edge, n in models.items() if n > 0 and edge not in measured}
        total_models = sum(direct.values()) if is_known else math.nan
        edges = {edge: rest * n / total_models for edge, n in direct.items()}
    edges |= measured

    has_room = count <= MAX_CIRCLES or plan.topology.spec.startswith(("grid", "torus"))
    if has_room and max(len(edges), count) <= MAX_EDGES and not plan.is_complete:
        shown = count
    merged: defaultdict[Edge, float] = defaultdict(float)
    for ends, size in edges.items():
        if min(ends) >= 0 and max(ends) < count:  # the folder may come from anybody
            merged[min(ends) * shown // count, max(ends) * shown // count] += size
    points = positions(plan.topology if shown == count else from_spec("ring", shown), [*merged])
    return Graph(blocks(count, shown), points, merged, total, measured.total(), is_sampled)


def _count_models(reading: Reading, activity: Activity) -> tuple[Counter[Edge], bool, bool]:
    """Return (sending slot, receiving slot) -> models.

    The flags tell if only some rounds were counted, and if these edges are sure to have been used.
    """
    plan = activity.plan
    alike: defaultdict[tuple[object, ...], list[int]] = defaultdict(list)
    # The global averages between sparse rounds would hide the topology.
    averaged = set(() if plan.is_complete else filter(plan._averages, activity.rounds))
    for round in sorted(set(activity.rounds) - averaged):
        topology, own_round = plan.topology_in(round)
        if len(alike) * plan.num_slots * (topology.max_degree + 1) > _MAX_TERMS:
            break
        holders = plan.active(round), activity.readers(round)
        alike[holders, id(topology), topology.phase(own_round)].append(round)

    models: Counter[Edge] = Counter()
    is_known = not averaged
    for rounds in alike.values():
        for slot, reader in enumerate(activity.readers(rounds[0])):
            if reader != VACANT:
                row = plan.row(slot, rounds[0])
                # Among three, two parts have two owners, and so use all edges.
                is_known &= len(row) <= 3 or not plan.group(slot, rounds[0])
                for source in row:
                    models[source.slot, slot] += len(rounds) * (source.node != reader)
    counted = set[int]().union(*alike.values())
    missing = {(one.round, one.slot, one.reader_slot) for one in reading.missing_models}
    models.subtract((slot, reader) for round, slot, reader in missing if round in counted)

    if plan.is_complete and plan.num_slots > 2:
        # Two nodes exchange nothing only if neither adds up a part. Both then receive far less.
        received = sorted(map(reading.received, range(plan.num_nodes)))
        # A simulation counts equal shares even if the model has fewer parts than that.
        has_few_parts = 2 <= reading.run.config.model_bytes // MIN_PART_BYTES < plan.num_slots - 1
        is_known = not (activity.has_slots or has_few_parts) and received[1] > 0.8 * received[-1]
    return (
        models,
        len(counted | averaged) < activity.last,
        is_known and not reading.lacks_missing_models,
    )
