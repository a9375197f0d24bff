"""Plots for ``flwr-gossip topology``: a topology's graph, mixing matrix W and effective neighbours.

A *curve* shows the effective number of neighbours over gamma, the memory decay of a training. The
curves of several topologies can share a plot.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import format_count
from flwr_gossip.server_free.support.pictures import color_of, keep_as_text, new_figure
from flwr_gossip.server_free.topologies import Topology, from_spec

from .neighbors import effective_neighbors, effective_neighbors_limit
from .variances import Mode, noise_variance

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure


Edge = tuple[int, int]
Points = NDArray[np.float64]

MEMORIES = np.logspace(0, 4, 25)
"""The values of 1 / (1 - gamma), in rounds, at which the curves are computed."""
MAX_NODES = 1024
MAX_PHASES = 8

_MAX_ARROWS = 1500
_MAX_LABELLED = 64
_LARGEST_SPRING = 500
_GREY = "#888888"


def check_drawable(topology: Topology) -> None:
    """Raise ``PlanError`` if the topology has too many nodes to plot."""
    if topology.num_nodes > MAX_NODES:
        raise PlanError(
            f"{topology.spec} has {topology.num_nodes} nodes; a picture is drawn up to {MAX_NODES}."
        )


def draw_topology(topology: Topology, *, gamma: float = 0.95) -> Figure:
    """Plot the graph, W, and the effective number of neighbours over gamma.

    Parameters
    ----------
    topology : Topology
        Up to 1024 nodes. If the period is longer than 8, the first 8 rounds are drawn.
    gamma : float (default: 0.95)
        The value to mark on the curve, at least 0 and below 1.
    """
    check_drawable(topology)
    num_drawn = min(topology.period or 1, MAX_PHASES)
    bands = 1 if num_drawn <= 4 else 2
    across = -(-num_drawn // bands)
    width, height = (8.0, 4.6) if num_drawn == 1 else (max(6.0, 3.1 * across), 5.6 * bands)
    figure = new_figure(width + 5.0, height)
    keep_as_text(figure.suptitle(_title(topology), fontsize=13))
    left, right = figure.subfigures(1, 2, squeeze=False, width_ratios=(width, 5.0))[0]
    if num_drawn == 1:
        panels = left.subplots(1, 2, width_ratios=(1, 1.1)).reshape(2, 1)
    else:
        panels = left.subplots(2 * bands, across)
    phases = [edges(topology, phase + 1) for phase in range(num_drawn)]
    points = positions(topology, [edge for pair in phases for both in pair for edge in both])
    for axes in panels.flat:
        axes.set_axis_off()
    for phase, (_, single) in enumerate(phases):
        band, column = divmod(phase, across)
        graph, matrix = panels[2 * band : 2 * band + 2, column]
        _draw_graph(graph, topology, phase + 1, points, color_of(phase))
        _draw_matrix(matrix, topology.matrix(phase + 1))
        arrows = ", sender to receiver" if single and across < 3 else ""
        name = f"round {phase + 1}" if num_drawn > 1 or topology.period is None else "each round"
        graph.set_title(f"{name}{arrows}", fontsize=10)
        matrix.set_title(f"W of {name}", fontsize=10)
    curves = [(topology.spec, topology), ("ring", from_spec("ring", topology.num_nodes))]
    chart = right.subplots()
    chart.set_box_aspect(1.0)
    _draw_curves(chart, curves[: 1 + (topology.spec != "ring")], gamma, worst=True)
    return figure


def draw_curves(
    curves: Sequence[tuple[str, Topology]], *, gamma: float = 0.95, title: str = ""
) -> Figure:
    """Plot the effective number of neighbours over gamma for topologies, each with a label."""
    figure = new_figure(9.5, 6.0)
    axes = figure.subplots()
    _draw_curves(axes, curves, gamma, worst=False)
    keep_as_text(axes.set_title(title, fontsize=11))
    return figure


def _title(topology: Topology) -> str:
    period, degree = topology.period, topology.max_degree
    neighbors = f"{'at most ' * (degree > 0)}{format_count(degree, 'neighbour')} a round"
    if period is None:
        rounds = "a fresh W each round"
    else:
        rounds = "the same W each round" if period == 1 else f"{period} rounds a period"
        rounds += f", the first {MAX_PHASES} drawn" * (period > MAX_PHASES)
    return f"{topology.spec}, {format_count(topology.num_nodes, 'node')}: {neighbors}, {rounds}"


def _draw_graph(axes: Axes, topology: Topology, round: int, points: Points, color: str) -> None:
    """Draw the graph of one round, with arrows for one-way edges unless there are too many."""
    from matplotlib.collections import LineCollection, PatchCollection, PolyCollection
    from matplotlib.patches import Circle
    from scipy.spatial.distance import pdist

    # Nodes are drawn in proportion to the distance of the two nearest points, but at most 0.5, or
    # they would be too large if there are only a few.
    spacing = max(float(pdist(points).min(initial=0.5)), 0.01)
    radius, count = 0.32 * spacing, topology.num_nodes
    mutual, single = edges(topology, round)
    on_circle = np.allclose(np.hypot(*points.T), 1.0)
    t = np.linspace(0.0, 1.0, 15)[:, None]
    control = t * (1 - t) / 2  # quadratic Bezier curve; the control point is (start + end) / 4
    arc = np.hstack([(1 - t) ** 2 + control, t**2 + control])
    lines = []
    for sender, receiver in (*mutual, *single):
        ends, hops = points[[sender, receiver]], abs(sender - receiver)
        if is_wrapped(topology, (sender, receiver)):  # a stub at each end
            stub = 0.5 * spacing * (ends[0] - ends[1]) / np.linalg.norm(ends[0] - ends[1])
            lines += [np.array([ends[0], ends[0] + stub]), np.array([ends[1], ends[1] - stub])]
        elif on_circle and min(hops, count - hops) > 1:
            # Bent towards the centre: a straight line between two nodes that are close on the
            # circle, but not adjacent, would be hidden by the nodes between them.
            lines.append(arc @ ends)
        else:
            lines.append(ends)
    drawn = len(lines) + len(single)
    width = 1.6 if drawn <= 50 else 0.9 if drawn <= 1000 else 0.25
    axes.add_collection(LineCollection(lines, colors=color, linewidths=width, zorder=1))
    if 0 < len(single) <= _MAX_ARROWS:
        heads = [_arrow_head(path, radius) for path in lines[-len(single) :]]
        axes.add_collection(PolyCollection(heads, facecolors=color, edgecolors="none", zorder=2))

    labelled = count <= _MAX_LABELLED and radius > 0.025
    circles = PatchCollection(
        [Circle((x, y), radius) for x, y in points],
        facecolors="white" if labelled else "#222222",
        edgecolors="#222222",
        linewidths=0.8 if labelled else 0.0,
        zorder=3,
    )
    axes.add_collection(circles)
    # A panel is about 180 points wide and 2.3 units across: two digits fit into a circle.
    size = float(np.clip(180 / 2.3 * radius, 3.5, 9))
    for node, (x, y) in enumerate(points if labelled else ()):
        axes.text(x, y, str(node), ha="center", va="center_baseline", zorder=4, fontsize=size)
    low, high = points.min(axis=0) - 0.6 * spacing, points.max(axis=0) + 0.6 * spacing
    axes.set(xlim=(low[0], high[0]), ylim=(low[1], high[1]), aspect="equal")


def _arrow_head(path: Points, radius: float) -> Points:
    """Return the triangle of an arrow whose tip touches the receiver's circle."""
    size = float(np.clip(0.9 * radius, 0.02, 0.06))
    direction = (path[-1] - path[-2]) / np.linalg.norm(path[-1] - path[-2])
    across = np.array([-direction[1], direction[0]])
    tip = path[-1] - radius * direction
    base = tip - 1.6 * size * direction
    return np.array([tip, base + 0.5 * size * across, base - 0.5 * size * across])


def _draw_matrix(axes: Axes, matrix: Points) -> None:
    """Draw W. Larger weights are darker, and only zeros are white."""
    from matplotlib.colors import LinearSegmentedColormap

    shades = LinearSegmentedColormap.from_list("weights", ["#b8cfe0", "#08306b"])
    masked = np.ma.masked_equal(matrix, 0.0)
    image = axes.imshow(masked, cmap=shades, vmin=0.0, interpolation="nearest")
    axes.set_axis_on()
    axes.set(xlabel="sender", ylabel="receiver")
    axes.locator_params(nbins=5, integer=True)
    axes.tick_params(labelsize=8)
    axes.figure.colorbar(image, ax=axes, shrink=0.7).ax.tick_params(labelsize=7)


def _draw_curves(
    axes: Axes, curves: Sequence[tuple[str, Topology]], gamma: float, worst: bool
) -> None:
    """Draw the curves. With ``worst``, add the first topology's worst node and grey the others."""
    max_nodes = max(topology.num_nodes for _, topology in curves)
    for index, (label, topology) in enumerate(curves):
        color = _GREY if worst and index else color_of(index)
        style = "--" if index % 2 and not worst else "-"  # keeps identical curves visible
        mean = _counts(topology, "mean")
        axes.plot(MEMORIES, mean, color=color, linestyle=style, label=label, linewidth=1.8)
        if worst and not index:
            _draw_extremes(axes, topology, label, color, mean)
    for bound, name in ((1, "alone"), (max_nodes, f"complete, n = {max_nodes}")):
        axes.axhline(bound, color="black", linewidth=0.7, zorder=0)
        transform = axes.get_yaxis_transform()
        axes.text(0.99, bound * 1.02, name, transform=transform, ha="right", fontsize=8)
    if (memory := 1 / (1 - gamma)) <= MEMORIES[-1]:
        axes.axvline(memory, color=_GREY, linewidth=0.8, linestyle="--", zorder=0)
        above, name = axes.get_xaxis_transform(), f" $\\gamma$ = {gamma:g}"
        axes.text(memory, 0.99, name, transform=above, va="top", color=_GREY, fontsize=8)
    doublings = [
        2**power for power in range(0, max_nodes.bit_length(), 1 if max_nodes <= 256 else 2)
    ]
    axes.set(xscale="log", yscale="log")
    axes.set(xlim=(1, MEMORIES[-1]), ylim=(0.85, max(max_nodes, 2) * 1.35))
    axes.set_xticks([1, 10, 100, 1000, 10000], ["0", "0.9", "0.99", "0.999", "0.9999"])
    axes.set_yticks(doublings, [str(tick) for tick in doublings])
    axes.minorticks_off()
    axes.set_title("effective number of neighbours", fontsize=10)
    axes.set_xlabel("$\\gamma$ (towards 1: small learning rates, late in training)")
    axes.set_ylabel("$n_W(\\gamma)$")
    axes.grid(alpha=0.25)
    legend = axes.legend(fontsize=8, loc="lower right", bbox_to_anchor=(1.0, 0.09))
    keep_as_text(*legend.get_texts())


def _draw_extremes(
    axes: Axes, topology: Topology, label: str, color: str, mean: list[float]
) -> None:
    """Draw the worst node's curve if it differs, and the limit of infinitely many nodes."""
    try:
        worst = _counts(topology, "worst")
    except PlanError:  # too many nodes to compute the worst one
        worst = mean
    if not np.allclose(mean, worst, rtol=0.02):
        axes.plot(MEMORIES, worst, color=color, linestyle=":", label=f"{label}, worst node")
    kind = topology.spec.partition(":")[0]
    if kind == "ring" or kind == "torus":
        limit = [effective_neighbors_limit(kind, 1.0 - 1.0 / memory) for memory in MEMORIES]
        name = f"{'square ' * (kind == 'torus')}{kind}, infinitely many nodes"
        axes.plot(MEMORIES, limit, color=color, linestyle="-.", linewidth=0.9, label=name)


def _counts(topology: Topology, mode: Mode) -> list[float]:
    variance = noise_variance(topology, mode)
    return [effective_neighbors(variance, 1.0 - 1.0 / memory) for memory in MEMORIES]


# --- the edges and the positions of the nodes -----------------------------------------------------


def edges(topology: Topology, round: int) -> tuple[list[Edge], list[Edge]]:
    """Return a round's mutual edges and its one-way edges, each as (sender, receiver).

    A mutual edge is listed once, with the smaller node first.
    """
    directed = {
        (sender, receiver)
        for receiver in range(topology.num_nodes)
        for sender in topology.weights(receiver, round)
        if sender != receiver
    }
    mutual = sorted(edge for edge in directed if edge[0] < edge[1] and edge[::-1] in directed)
    return mutual, sorted(edge for edge in directed if edge[::-1] not in directed)


def positions(topology: Topology, drawn: Iterable[Edge]) -> Points:
    """Return a point for each node, (n, 2) float64 within [-1, 1].

    ``drawn`` are the edges of all rounds in the plot. They matter only for graphs from data, whose
    positions are computed by a force-directed algorithm with a fixed seed.
    """
    count = topology.num_nodes
    kind, _, argument = topology.spec.partition(":")
    if kind in ("grid", "torus"):
        rows, columns = np.divmod(np.arange(count), int(argument.split("x")[1]))
        return _fitted(np.column_stack([columns, -rows]).astype(np.float64))
    if kind == "chain":
        return _circle(count + 1)[:count]  # leaves a gap between the ends
    if kind == "star":
        return np.vstack([np.zeros((1, 2)), _circle(count - 1)])
    if kind == "binary-tree":
        return _tree(count)
    if kind == "two-cliques" and count > 4:
        return _two_circles(count)
    is_data = bool(topology.payload) or kind == "davis-southern-women"
    if is_data and 3 < count <= _LARGEST_SPRING:
        return _springs(count, drawn)
    return _circle(count)


def is_wrapped(topology: Topology, edge: Edge) -> bool:
    """Return whether the edge leaves a torus on one side and comes back on the other."""
    kind, _, argument = topology.spec.partition(":")
    if kind != "torus":
        return False
    columns = int(argument.split("x")[1])
    (row, column), (other_row, other_column) = (divmod(node, columns) for node in edge)
    return abs(row - other_row) + abs(column - other_column) > 1


def _circle(count: int) -> Points:
    """Return points on the unit circle, clockwise, the first at the top."""
    angles = np.pi / 2 - 2 * np.pi * np.arange(count) / max(1, count)
    return np.column_stack([np.cos(angles), np.sin(angles)])


def _tree(count: int) -> Points:
    """Return the levels of a heap-ordered binary tree, the root at the top."""
    heap = np.arange(count) + 1
    level = np.floor(np.log2(heap)).astype(np.int64)
    across = (heap - 2.0**level + 0.5) / 2.0**level
    return _fitted(np.column_stack([across * level.max() * 1.6, -level.astype(np.float64)]))


def _two_circles(count: int) -> Points:
    first = (count + 1) // 2
    left, right = _circle(first), _circle(count - first)
    turned = np.column_stack([left[:, 1], left[:, 0]])  # node 0 of each faces the other circle
    apart = np.array([1.5, 0.0])
    facing = np.column_stack([-right[:, 1], right[:, 0]])
    return _fitted(np.vstack([turned - apart, facing + apart]))


def _springs(count: int, drawn: Iterable[Edge]) -> Points:
    import networkx as nx

    graph = nx.Graph(drawn)
    graph.add_nodes_from(range(count))
    if count <= 100 and nx.is_connected(graph):
        placed = nx.kamada_kawai_layout(graph)
    else:
        placed = nx.spring_layout(graph, seed=0)
    return _fitted(np.array([placed[node] for node in range(count)], dtype=np.float64))


def _fitted(points: Points) -> Points:
    """Return the points centred and scaled to fit into [-1, 1], with the same aspect ratio."""
    low, high = points.min(axis=0), points.max(axis=0)
    fitted: Points = (points - (low + high) / 2) * 2 / max(float((high - low).max()), 1e-9)
    return fitted
