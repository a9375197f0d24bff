"""Random topologies (regular, Erdős-Rényi, small-world), determined by the seed in their spec.

Only the spec travels: every node draws the same graph by itself, with random numbers that do not
depend on library versions (see :mod:`..support.rng`). The random regular topology, which has a new
graph in each round, is EL-Oracle of M. de Vos et al., "Epidemic Learning: Boosting Decentralized
Learning with Randomized Communication", NeurIPS 2023, arXiv:2310.01972. The edges are drawn by
these algorithms:

- D-regular: pairing of stubs after A. Steger & N. Wormald, "Generating random regular graphs
  quickly", Combinatorics, Probability and Computing 8 (1999).
- G(n, p): skipping after V. Batagelj & U. Brandes, "Efficient generation of large random
  networks", Physical Review E 71 (2005).
- Small worlds: rewiring after D. Watts & S. Strogatz, "Collective dynamics of 'small-world'
  networks", Nature 393 (1998).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from math import log

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.rng import (
    Words,
    check_seed,
    iter_words,
    randbelow,
    random_words,
    shuffled,
    uniforms,
)
from flwr_gossip.server_free.support.validation import as_int, check_int

from .base import Modes, Topology, Weights, built_in, check_graph_size, undirected
from .explicit import connected_parts

Ints = NDArray[np.int64]

ATTEMPTS = 100
"""The most graphs that are drawn in search of a connected one, before ``PlanError`` is raised."""

_CACHED_NEIGHBORS = 1 << 22  # 32 MiB for the latest rounds of a topology
_LONGEST_GAP = 1 << 16


@built_in
def random_regular(num_nodes: int, degree: int, seed: int = 0) -> Topology:
    """Return the topology that draws a new D-regular graph in each round (EL-Oracle).

    Every node averages with D others, with weight 1 / (D + 1) for each of them and itself. The
    distribution is the same for all nodes, and for large n it is uniform over all D-regular simple
    graphs. The graph of a single round need not be connected (with D = 1 it is a matching), because
    models spread over several rounds. ``period`` is None. The first row of a round takes
    O(n D log(n D)) time. Further rows take O(D) while the round is in the cache.

    Raises ``PlanError`` unless 1 <= D < n, n D is even and the seed is in 0..2^63-1.
    """
    spec = _spec("random-regular", seed, degree)
    alone = " (a single node has no neighbour; use 'alone')"
    num_nodes = check_int(f"{spec}: num_nodes", num_nodes, 2, advice=alone)
    int_degree = as_int(degree)
    if int_degree is None or not 1 <= int_degree < num_nodes:
        hint = "" if degree else "; for no edges use 'alone'"
        raise PlanError(
            f"{spec}: degree must be an integer between 1 and {num_nodes - 1} for {num_nodes} "
            f"nodes, got {degree!r}{hint}."
        )
    degree = int_degree
    if num_nodes * degree % 2:
        raise PlanError(
            f"{spec}: degree must be even if the number of nodes is odd, since each edge has two "
            f"ends, got {degree} for {num_nodes} nodes."
        )
    check_graph_size(spec, num_nodes, degree)
    neighbors = _neighbors_by_round(num_nodes, degree, seed)
    weight = 1.0 / (degree + 1)

    def row(node: int, phase: int) -> Weights:
        return dict.fromkeys([node, *neighbors(phase + 1)[node].tolist()], weight)

    def modes(_phase: int) -> Modes:
        # The nodes are exchangeable, so E[W] and E[W^T W] are a I + (1 - a) J with J = 11^T / n.
        # Both have 1 / (D + 1) on the diagonal, hence the same a.
        a = (num_nodes / (degree + 1) - 1) / (num_nodes - 1)
        spectrum = np.array([1.0, *[a] * (num_nodes - 1)])
        return Modes(spectrum.astype(np.complex128), spectrum)

    return Topology(spec, num_nodes, None, row, None, degree, symmetric=True, modes_of=modes)


@built_in
def erdos_renyi(num_nodes: int, probability: float, seed: int = 0) -> Topology:
    """Return a G(n, p) graph: each of the n (n - 1) / 2 possible edges exists with probability p.

    It is static with Metropolis-Hastings weights and about p (n - 1) neighbours per node. Graphs
    are drawn until one is connected, which is likely for p above ln(n) / n. This function takes
    O(n + edges) time.

    Raises ``PlanError`` unless 0 < p <= 1, or if none of ``ATTEMPTS`` graphs is connected.
    """
    spec = _spec("erdos-renyi", seed, probability)
    num_nodes = check_int(f"{spec}: num_nodes", num_nodes)
    if not _is_probability(probability) or probability == 0:
        raise PlanError(
            f"{spec}: probability must be a number above 0 and at most 1, "
            f"got {probability!r}; for no edges use 'alone'."
        )
    check_graph_size(spec, num_nodes, probability * (num_nodes - 1))
    advice = (
        f"for n = {num_nodes} nodes that is likely only for p above ln(n) / n = "
        f"{log(num_nodes) / num_nodes:.3g}, but p is {probability!r}; use a larger p."
    )
    return _draw_connected("erdos-renyi", num_nodes, (float(probability),), seed, advice)


@built_in
def small_world(num_nodes: int, neighbors: int, probability: float, seed: int = 0) -> Topology:
    """Return a Watts-Strogatz graph: a ring with K neighbours per node, partly rewired.

    At first, each node is connected to the K / 2 nearest ones on either side. Then each edge
    (i, j), j clockwise of i, is replaced with probability p by an edge from i to a random node to
    which i is not connected yet. The topology is static with Metropolis-Hastings weights and
    n K / 2 edges. Graphs are drawn until one is connected.

    Raises ``PlanError`` unless K is even, 2 <= K < n and 0 <= p <= 1, or if none of ``ATTEMPTS``
    graphs is connected.
    """
    spec = _spec("small-world", seed, neighbors, probability)
    smallest = " (in the smallest ring, each node has two neighbours)"
    num_nodes = check_int(f"{spec}: num_nodes", num_nodes, 3, advice=smallest)
    degree = as_int(neighbors)
    if degree is None or not 2 <= degree < num_nodes or degree % 2:
        raise PlanError(
            f"{spec}: neighbors must be an even number between 2 and {num_nodes - 1} for "
            f"{num_nodes} nodes, got {neighbors!r}: half of them lie on either side."
        )
    if not _is_probability(probability):
        raise PlanError(
            f"{spec}: probability must be a number between 0 and 1, got {probability!r}."
        )
    check_graph_size(spec, num_nodes, degree)
    advice = (
        f"n = {num_nodes} nodes with {neighbors} neighbours each are often not connected if edges "
        f"are rewired with p = {probability!r}; use more neighbours or a smaller p."
    )
    arguments = degree, abs(float(probability))  # -0.0 is 0.0
    return _draw_connected("small-world", num_nodes, arguments, seed, advice)


# The caches below are for simulations, where many clients in one process use the same graph.


@lru_cache(maxsize=16)
def _neighbors_by_round(num_nodes: int, degree: int, seed: int) -> Callable[[int], Ints]:
    """Return ``round -> (n, D) neighbours``, with a cache of the latest 4 to 1024 rounds."""
    purpose = f"random-regular {num_nodes} {degree}"

    @lru_cache(maxsize=max(4, min(1024, _CACHED_NEIGHBORS // (num_nodes * degree))))
    def neighbors(round: int) -> Ints:
        return regular(num_nodes, degree, random_words(seed, round, purpose))

    return neighbors


@lru_cache(maxsize=32)
def _draw_connected(
    form: str, num_nodes: int, arguments: tuple[float, ...], seed: int, advice: str
) -> Topology:
    """Return the topology of the first graph that is connected."""
    spec = _spec(form, seed, *arguments)
    draw: Callable[..., tuple[Ints, Ints]] = independent if form == "erdos-renyi" else rewired
    purpose = " ".join([form, str(num_nodes), *map(repr, arguments)])
    for attempt in range(1, ATTEMPTS + 1):
        low, high = draw(num_nodes, *arguments, random_words(seed, attempt, purpose))
        if not connected_parts(num_nodes, low, high, "weak").any():
            break
    else:
        raise PlanError(f"{spec}: none of {ATTEMPTS} random graphs is connected: {advice}")
    starts, neighbors = neighbor_lists(num_nodes, low, high)
    return undirected(
        spec,
        num_nodes,
        lambda node: neighbors[starts[node] : starts[node + 1]].tolist(),
        int(np.diff(starts).max()),
    )


def _spec(form: str, seed: int, *arguments: object) -> str:
    """Return ``form:a,b``, followed by ``,seed=S`` unless the seed is 0."""
    int_seed = check_seed(seed)
    return f"{form}:{','.join(map(str, arguments))}" + (f",seed={int_seed}" if int_seed else "")


def _is_probability(value: object) -> bool:
    return (
        isinstance(value, int | float | np.floating)
        and not isinstance(value, bool)
        and bool(0 <= value <= 1)
    )


def regular(num_nodes: int, degree: int, stream: Words) -> Ints:
    """Return the neighbours of each node in a random D-regular graph, (n, D) int64, sorted.

    n D must be even and 1 <= D < n. This takes O(n D log(n D)) time, even if the graph is dense.
    """
    num_missing = num_nodes - 1 - degree
    if num_missing >= degree:
        low, high = np.divmod(_pair_stubs(num_nodes, degree, stream), num_nodes)
        return neighbor_lists(num_nodes, low, high)[1].reshape(num_nodes, degree)
    # In a dense graph the missing edges are fewer, so drawing these has fewer collisions.
    adjacency = np.ones((num_nodes, num_nodes), dtype=bool)
    np.fill_diagonal(adjacency, False)
    if num_missing:
        adjacency[np.arange(num_nodes)[:, None], regular(num_nodes, num_missing, stream)] = False
    return np.nonzero(adjacency)[1].reshape(num_nodes, degree)


def independent(num_nodes: int, probability: float, stream: Words) -> tuple[Ints, Ints]:
    """Return the edges (low, high) of a G(n, p) graph: each pair of nodes with probability p."""
    nodes = np.arange(num_nodes)
    starts = nodes * (nodes - 1) // 2  # index of the first pair (., j)
    pairs = _bernoulli_sample(num_nodes * (num_nodes - 1) // 2, probability, stream)
    high = np.searchsorted(starts, pairs, side="right") - 1
    return pairs - starts[high], high


def rewired(num_nodes: int, neighbors: int, probability: float, stream: Words) -> tuple[Ints, Ints]:
    """Return the edges (low, high) of a Watts-Strogatz graph, sorted.

    As in the paper, edges are rewired lap by lap: first the edges to the next node, then the edges
    to the second next. A node that is connected to all others keeps its edges.
    """
    hops = np.repeat(np.arange(neighbors // 2) + 1, num_nodes)
    heads = np.tile(np.arange(num_nodes), neighbors // 2)
    tails = (heads + hops) % num_nodes
    edges = set((np.minimum(heads, tails) * num_nodes + np.maximum(heads, tails)).tolist())
    is_rewired = uniforms(stream, len(heads)) < probability
    bits = iter_words(stream)
    degrees = [neighbors] * num_nodes
    for head, tail in zip(heads[is_rewired].tolist(), tails[is_rewired].tolist(), strict=True):
        if degrees[head] == num_nodes - 1:
            continue
        other = randbelow(bits, num_nodes)
        while other == head or _edge_key(head, other, num_nodes) in edges:
            other = randbelow(bits, num_nodes)
        edges.remove(_edge_key(head, tail, num_nodes))
        edges.add(_edge_key(head, other, num_nodes))
        degrees[tail] -= 1
        degrees[other] += 1
    low, high = np.divmod(np.sort(np.fromiter(edges, np.int64, len(edges))), num_nodes)
    return low, high


def neighbor_lists(num_nodes: int, low: Ints, high: Ints) -> tuple[Ints, Ints]:
    """Return the adjacency lists of all nodes in CSR form, as (starts, neighbors).

    Node i has the sorted neighbours ``neighbors[starts[i]:starts[i + 1]]``. Each edge must be given
    once.
    """
    heads, tails = np.concatenate([low, high]), np.concatenate([high, low])
    starts = np.concatenate([[0], np.cumsum(np.bincount(heads, minlength=num_nodes))])
    return starts, np.sort(heads * num_nodes + tails) % num_nodes


def _edge_key(node: int, other: int, num_nodes: int) -> int:
    return min(node, other) * num_nodes + max(node, other)


def _pair_stubs(num_nodes: int, degree: int, stream: Words) -> Ints:
    """Return the edges low * n + high of a random D-regular graph, sorted.

    Each node has D stubs (half-edges), which are paired at random. Loops and duplicate edges are
    split and paired again. If the remaining stubs cannot be paired, the algorithm starts again.
    """
    while True:
        stubs = np.repeat(np.arange(num_nodes), degree)
        edges = np.empty(0, dtype=np.int64)
        while stubs.size:
            ends = np.sort(shuffled(stream, stubs).reshape(-1, 2))
            pairs = ends[:, 0] * num_nodes + ends[:, 1]
            fresh = np.zeros(len(pairs), dtype=bool)
            fresh[np.unique(pairs, return_index=True)[1]] = True
            fresh &= (ends[:, 0] != ends[:, 1]) & ~np.isin(pairs, edges)
            edges = np.sort(np.concatenate([edges, pairs[fresh]]), kind="stable")
            stubs = ends[~fresh].ravel()
            if not fresh.any() and not _can_be_joined(stubs, edges, num_nodes, degree):
                break
        else:
            return edges


def _can_be_joined(stubs: Ints, edges: Ints, num_nodes: int, degree: int) -> bool:
    """Return True if two different nodes with remaining stubs are not connected yet."""
    nodes = np.unique(stubs)
    if len(nodes) > degree + 1:  # more nodes than any of them can be connected to
        return True
    first, second = np.triu_indices(len(nodes), 1)
    return not np.isin(nodes[first] * num_nodes + nodes[second], edges).all()


def _bernoulli_sample(population: int, probability: float, stream: Words) -> Ints:
    """Return a sorted sample of ``range(population)``, each item with the same probability.

    The gaps between sampled items have a geometric distribution (Batagelj & Brandes 2005). They are
    looked up in a table of products, because logarithms differ in the last bit between processors
    and library versions. A gap beyond the end of the table is covered in several steps.
    """
    longest = min(population, _LONGEST_GAP)
    cdf = 1.0 - np.cumprod(np.full(longest, 1.0 - probability))  # P(gap <= 1), P(gap <= 2), ...
    picked = [np.empty(0, dtype=np.int64)]
    position = -1
    while position < population - 1:
        expected = int((population - position) * max(probability, 1 / longest))
        drawn = uniforms(stream, min(expected + 16, 1 << 18))
        gaps = np.searchsorted(cdf, drawn, side="right")
        positions = position + np.cumsum(np.minimum(gaps + 1, longest))
        picked.append(positions[(gaps < longest) & (positions < population)])
        position = int(positions[-1])
    return np.concatenate(picked)
