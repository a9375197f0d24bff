"""The standard gossip topologies that a formula defines: ring, torus, exponential graph and so on.

Each function returns the graph with its mixing matrix W, and :mod:`.specs` maps names to these
functions. Most specify only a node's neighbours, or the shifts (offsets) from which all nodes
receive. A time-varying graph cycles through ``period`` *phases*, one per round.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.validation import check_int

from .base import (
    Modes,
    Shift,
    Topology,
    Weights,
    built_in,
    cayley,
    check_num_nodes,
    circulant,
    undirected,
)
from .base_graphs import hyper_hypercube


@built_in
def alone(num_nodes: int) -> Topology:
    """Return the topology without edges, in which every node trains alone."""
    return circulant("alone", num_nodes, [{0: 1.0}])


@built_in
def ring(num_nodes: int) -> Topology:
    """Return the undirected cycle; the degree is 2, or 1 for two nodes."""
    return _on_torus("ring", (num_nodes,), [(-1,), (1,)])


@built_in
def directed_ring(num_nodes: int) -> Topology:
    """Return the directed cycle, in which node i averages with i + 1; the degree is 1."""
    return circulant("directed-ring", num_nodes, [{0: 0.5, 1: 0.5}])


@built_in
def chain(num_nodes: int) -> Topology:
    """Return the path 0 - 1 - ... - n-1; the degree is 2, or 1 at the ends."""
    num_nodes = check_num_nodes("chain", num_nodes)

    def modes(_phase: int) -> Modes:
        # A random walk with reflecting ends: weight 1/3 for each neighbour, 1/2 for two nodes.
        edge = 1 / 3 if num_nodes > 2 else 1 / 2
        angles = np.pi * np.arange(num_nodes) / num_nodes
        return Modes.of(1 - 2 * edge * (1 - np.cos(angles)), vertex_transitive=num_nodes <= 2)

    return undirected(
        "chain",
        num_nodes,
        lambda node: [other for other in (node - 1, node + 1) if 0 <= other < num_nodes],
        min(2, num_nodes - 1),
        modes,
    )


@built_in
def star(num_nodes: int) -> Topology:
    """Return the star with centre 0; the centre has degree n-1, and the leaves have degree 1."""
    num_nodes = check_num_nodes("star", num_nodes)

    def modes(_phase: int) -> Modes:
        # W = I - L / n with the Laplacian's eigenvalues 0, 1 (n - 2 times) and n.
        laplacian = np.array([0.0, *[1.0] * (num_nodes - 2), *[num_nodes] * (num_nodes > 1)])
        return Modes.of(1 - laplacian / num_nodes, vertex_transitive=num_nodes <= 2)

    return undirected(
        "star",
        num_nodes,
        lambda node: range(1, num_nodes) if node == 0 else (0,),
        num_nodes - 1,
        modes,
    )


@built_in
def binary_tree(num_nodes: int) -> Topology:
    """Return the binary tree in heap order, in which the parent of node i is (i - 1) // 2.

    The degree of inner nodes is 3.
    """
    num_nodes = check_num_nodes("binary-tree", num_nodes)

    def neighbors(node: int) -> list[int]:
        candidates = (2 * node + 1, 2 * node + 2, (node - 1) // 2)
        return [other for other in candidates if 0 <= other < num_nodes]

    max_degree = 3 if num_nodes > 4 else min(2, num_nodes - 1)
    return undirected("binary-tree", num_nodes, neighbors, max_degree)


@built_in
def two_cliques(num_nodes: int) -> Topology:
    """Return two complete graphs that are joined by one edge; the degree is about n / 2.

    The first graph has floor(n / 2) nodes. The edge joins its last node to the second one's first.
    """
    num_nodes = check_num_nodes("two-cliques", num_nodes)
    half = num_nodes // 2
    bridge = {half - 1: [half], half: [half - 1]} if half else {}

    def neighbors(node: int) -> list[int]:
        clique = range(half) if node < half else range(half, num_nodes)
        return [other for other in [*clique, *bridge.get(node, [])] if other != node]

    def degree(node: int) -> int:
        return (half if node < half else num_nodes - half) - 1 + (node in bridge)

    max_degree = num_nodes - half if half else 0
    return undirected("two-cliques", num_nodes, neighbors, max_degree, degree_of=degree)


@built_in
def complete(num_nodes: int) -> Topology:
    """Return the complete graph, W = 11^T / n: each round averages all nodes; degree n-1."""
    num_nodes = check_num_nodes("complete", num_nodes)
    return Topology(
        "complete",
        num_nodes,
        1,
        lambda _node, _phase: dict.fromkeys(range(num_nodes), 1.0 / num_nodes),
        None,
        num_nodes - 1,
        symmetric=True,
        modes_of=lambda _phase: Modes.of(np.arange(num_nodes) == 0),
    )


@built_in
def groups(num_nodes: int, size: int) -> Topology:
    """Return the topology in which groups of up to ``size`` nodes average exactly.

    In each phase the nodes are dealt into the groups like cards: one after another, each to the
    next group. Then the groups are put on top of each other for the next phase. So a new group has
    members of many old ones. The sizes of the groups differ by at most 1. The period is the
    smallest p with size^p >= n. If both are equal, one period computes the exact average, as in
    Moshpit SGD (Ryabinin et al., 2021, arXiv:2103.03239).
    """
    spec = f"groups:{size}"
    num_nodes, size = check_num_nodes(spec, num_nodes), check_int(f"{spec}: size", size, minimum=2)
    num_groups, period = -(-num_nodes // size), 1
    while size**period < num_nodes:
        period += 1
    min_size, num_larger = divmod(num_nodes, num_groups)

    def deal(position: int) -> int:
        """Return a card's position in the deck after dealing it out and stacking the groups."""
        position, group = divmod(position, num_groups)
        return group * min_size + min(group, num_larger) + position

    def undo_deal(position: int) -> int:
        group = max(position // (min_size + 1), (position - num_larger) // min_size)
        return (position - group * min_size - min(group, num_larger)) * num_groups + group

    def row(node: int, phase: int) -> Weights:
        position = node
        for _ in range(phase):
            position = deal(position)
        members = list(range(position % num_groups, num_nodes, num_groups))
        for _ in range(phase):
            members = [undo_deal(member) for member in members]
        return dict.fromkeys(members, 1.0 / len(members))

    largest = min_size + (num_larger > 0)
    return Topology(spec, num_nodes, period, row, None, largest - 1, symmetric=True)


@built_in
def torus(rows: int, columns: int) -> Topology:
    """Return the (rows, columns) grid with periodic boundaries; the degree is 4 from 3x3 on.

    Node ``r * columns + c`` sits in row r and column c.
    """
    spec, rows, columns = _sides("torus", rows, columns)
    return _on_torus(spec, (rows, columns), [(-1, 0), (1, 0), (0, -1), (0, 1)])


@built_in
def grid(rows: int, columns: int) -> Topology:
    """Return the (rows, columns) grid; the degree is 4 inside, 3 at the border, 2 at corners.

    Node ``r * columns + c`` sits in row r and column c.
    """
    spec, rows, columns = _sides("grid", rows, columns)

    def neighbors(node: int) -> list[int]:
        row, column = divmod(node, columns)
        return [
            *[r * columns + column for r in (row - 1, row + 1) if 0 <= r < rows],
            *[row * columns + c for c in (column - 1, column + 1) if 0 <= c < columns],
        ]

    return undirected(spec, rows * columns, neighbors, min(2, rows - 1) + min(2, columns - 1))


@built_in
def hypercube(num_nodes: int) -> Topology:
    """Return the hypercube, in which neighbours differ in one bit of their index; degree log2 n.

    Raises ``PlanError`` unless n is a power of two.
    """
    num_bits = _num_bits("hypercube", num_nodes)
    flips = [tuple(int(bit == other) for other in range(num_bits)) for bit in range(num_bits)]
    return _on_torus("hypercube", (2,) * num_bits or (1,), flips)


@built_in
def one_peer_hypercube(num_nodes: int) -> Topology:
    """Return the one-peer hypercube: in phase p, node i averages with i XOR 2^p.

    It is undirected with degree 1 and period max(1, log2 n). One period computes the exact average.
    Raises ``PlanError`` unless n is a power of two.
    """
    return hyper_hypercube("one-peer-hypercube", 2 ** _num_bits("one-peer-hypercube", num_nodes), 1)


@built_in
def exponential(num_nodes: int) -> Topology:
    """Return the static exponential graph: node i receives from i + 2^j for all j in each round.

    It is directed with degree ceil(log2 n) and equal weights (Ying et al., 2021,
    arXiv:2110.13363).
    """
    num_nodes = check_num_nodes("exponential", num_nodes)
    hops = [2**j for j in range(_num_doublings(num_nodes))]
    return circulant("exponential", num_nodes, [dict.fromkeys([0, *hops], 1.0 / (1 + len(hops)))])


@built_in
def one_peer_exponential(num_nodes: int) -> Topology:
    """Return the one-peer exponential graph: in phase p, node i averages with i + 2^p.

    It is directed with degree 1 and period max(1, ceil(log2 n)), for any n. If n is a power of two,
    one period computes the exact average (Ying et al., 2021, arXiv:2110.13363).
    """
    num_nodes = check_num_nodes("one-peer-exponential", num_nodes)
    halves = [{0: 0.5, 2**p: 0.5} for p in range(_num_doublings(num_nodes))]
    return circulant("one-peer-exponential", num_nodes, halves or [{0: 1.0}])


def _num_doublings(num_nodes: int) -> int:
    """Return ceil(log2 n), the number of powers of two below n."""
    return (num_nodes - 1).bit_length()


def _sides(form: str, rows: int, columns: int) -> tuple[str, int, int]:
    """Return the spec and both sides; raises ``PlanError`` unless they are positive integers."""
    spec = f"{form}:{rows}x{columns}"
    return spec, check_int(f"{spec}: rows", rows), check_int(f"{spec}: columns", columns)


def _num_bits(form: str, num_nodes: int) -> int:
    """Return log2 n; raises ``PlanError`` unless n is a power of two."""
    num_nodes = check_num_nodes(form, num_nodes)
    if num_nodes & (num_nodes - 1):
        raise PlanError(
            f"{form}: num_nodes must be a power of two, got {num_nodes}; base-graph:1 and "
            "one-peer-exponential allow any number of nodes."
        )
    return _num_doublings(num_nodes)


def _on_torus(spec: str, sides: Sequence[int], shifts: Iterable[Shift]) -> Topology:
    """Return the regular undirected graph on a torus with these shifts.

    The shifts must include their inverses. All Metropolis-Hastings weights are 1 / (1 + degree).
    """
    check_num_nodes(spec, min(sides))
    origin = (0,) * len(sides)
    wrapped = {
        tuple(step % side for step, side in zip(shift, sides, strict=True)) for shift in shifts
    }
    neighbors = sorted(wrapped - {origin})
    return cayley(spec, sides, [dict.fromkeys([origin, *neighbors], 1.0 / (1 + len(neighbors)))])
