"""Topologies from data: a graph, a file of edges, mixing matrices, or their serialized form.

Graphs that are not connected are rejected, because their parts could never agree on a model.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import cache
from logging import WARNING
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from ..errors import PlanError
from ..migrations.formats import TOPOLOGY
from ..support.logs import log
from ..support.validation import check_size
from .base import (
    TOLERANCE,
    Topology,
    Weights,
    check_num_nodes,
    check_sums,
    tolerance_of,
    undirected,
)
from .graph_files import in_order, names_in, read_graph

if TYPE_CHECKING:
    import networkx as nx

MOST_SCALINGS = 100_000
"""Random graphs need about 100. With 1,000 nodes, this limit is reached after a few seconds."""


def from_networkx(graph: nx.Graph[Any]) -> Topology:
    """Return the topology of a connected networkx graph, with Metropolis-Hastings weights.

    In a directed graph, an edge u -> v means that v receives the models of u. If some edges lead
    one way only, the weights are those of :func:`balanced`.

    Node i of the topology is the i-th node of the graph in sorted order, or in insertion order if
    the names cannot be sorted. If all names are numbers as text, such as "0" to "11", they are
    sorted as numbers. In Gossip, sites whose peer-names are these names get the node of their name.
    Self loops, parallel edges and edge attributes are ignored, weights with a warning. Raises
    ``PlanError`` if the graph is empty or not (strongly) connected.
    """
    import networkx

    if not isinstance(graph, networkx.Graph):
        raise PlanError(
            f"from_networkx: graph is of type {type(graph).__name__}, allowed is a networkx.Graph."
        )
    nodes = in_order(graph, prefix="")
    return replace(_from_graph("<networkx>", graph, nodes), _names=tuple(map(str, nodes)))


def _from_graph(spec: str, graph: nx.Graph[Any], names: list[Any]) -> Topology:
    import networkx

    weights = (weight for *_, weight in graph.edges(data="weight", default=1))
    if not all(np.isscalar(weight) and weight == 1 for weight in weights):
        log(WARNING, "%s: weights are ignored; to set them, use from_matrix.", spec)
    index = {name: i for i, name in enumerate(names)}
    neighbors = [{index[other] for other in graph[name]} for name in names]
    if isinstance(graph, networkx.DiGraph):
        senders = [{index[other] for other in graph.pred[name]} for name in names]
        if senders != neighbors:
            rows = [dict.fromkeys(sorted({i, *row}), 1.0) for i, row in enumerate(senders)]
            return balanced(spec, rows, names)
    return from_neighbors(spec, neighbors, names)


def from_edge_file(path: str | os.PathLike[str], num_nodes: int) -> Topology:
    """Return the topology of an edge list, or of a GraphML, GML or Matrix Market file.

    An edge list has an undirected edge in each line: two nodes, 0..n-1 or 1..n, such as ``0 1``.
    The weights are those of :func:`from_networkx`; weights in the file are ignored, with a warning.
    The edges travel with the topology, in ``payload``, so no other machine needs the file.

    Parameters
    ----------
    path : str or path
        Text of at most 256 MiB, which is about 20 million edges. Its content shows its format.
    num_nodes : int
        Number of nodes n; the edges must connect them all.

    Raises
    ------
    PlanError
        If the file cannot be read, a line is no edge, or the graph is not connected.
    """
    if not isinstance(path, str | os.PathLike):
        raise PlanError(f"edges: path is {path!r}, allowed is the path of a text file.")
    name = os.fsdecode(path)
    spec = f"edges:{name}"
    num_nodes = check_size(f"{spec}: num_nodes", check_num_nodes(spec, num_nodes))
    graph = read_graph(name, num_nodes)
    nodes = in_order(graph)
    names = tuple(map(str, names_in(graph, nodes)))
    return replace(_from_graph(spec, graph, nodes), _names=names)


@cache
def davis_southern_women() -> Topology:
    """Return the Davis Southern women network: 18 women and the 14 events that they attended.

    It is static with Metropolis-Hastings weights. Its 32 nodes have the order of networkx's graph,
    women first (A. Davis, B. Gardner, M. Gardner, "Deep South", 1941).
    """
    import networkx

    graph = networkx.convert_node_labels_to_integers(networkx.davis_southern_women_graph())
    most = max(degree for _, degree in graph.degree)
    return undirected("davis-southern-women", len(graph), lambda node: graph[node], most)


def from_neighbors(
    spec: str, neighbors: Sequence[Collection[int]], names: Sequence[object] | None = None
) -> Topology:
    """Return the Metropolis-Hastings topology of a connected undirected graph.

    Parameters
    ----------
    spec : str
        Name of the topology, also in errors.
    neighbors : sequence of collections of int
        The neighbours of each node, 0..n-1, without duplicates. The relation must be symmetric.
    names : sequence, optional
        Names of the nodes in errors, instead of 0..n-1.
    """
    num_nodes = len(neighbors)
    # Sorted, so that the rounding of sums does not depend on the order of the neighbours.
    listed = [sorted(others) for others in neighbors]
    graph = undirected(spec, num_nodes, lambda node: listed[node], max_degree=num_nodes - 1)
    rows = [graph.weights(node, 1) for node in range(num_nodes)]
    _check_connected(spec, [rows], names or range(num_nodes))
    return from_rows(spec, [rows])


def balanced(spec: str, rows: list[Weights], names: Sequence[object] | None = None) -> Topology:
    """Return the topology of a strongly connected directed graph, in which all nodes count alike.

    The rows and columns of the given weights are divided by their sums in turn until W is doubly
    stochastic (R. Sinkhorn, P. Knopp, "Concerning nonnegative matrices and doubly stochastic
    matrices", 1967). Each node needs a weight for itself. The parameters are otherwise as in
    :func:`from_neighbors`. Raises ``PlanError`` if ``MOST_SCALINGS`` steps are not enough.
    """
    _check_connected(spec, [rows], names or range(len(rows)))
    return from_rows(spec, [_scaled(spec, rows)])


def _scaled(spec: str, rows: list[Weights], tolerance: float = 1e-13) -> list[Weights]:
    receivers = np.repeat(np.arange(len(rows)), [len(row) for row in rows])
    senders = np.array([sender for row in rows for sender in row])
    weights = np.array([weight for row in rows for weight in row.values()])
    # When a node has left, each client computes this. All get the same bits, since there are only
    # divisions and sums in a fixed order.
    for _ in range(MOST_SCALINGS):
        weights /= np.bincount(receivers, weights)[receivers]
        columns = np.bincount(senders, weights)
        if np.abs(columns - 1.0).max() < tolerance:
            scaled = iter(weights.tolist())
            return [{sender: next(scaled) for sender in row} for row in rows]
        weights /= columns[senders]
    raise PlanError(
        f"{spec} is a directed graph in which models spread too slowly to find weights with which "
        "all nodes count alike. Add edges, or make it undirected."
    )


def from_matrix(matrix: ArrayLike) -> Topology:
    """Return the topology with the given W, (n, n), or with one W per phase, (period, n, n).

    Each W must be doubly stochastic. ``W[s, r]`` is the weight that receiver s gives to sender r,
    and round t uses matrix (t - 1) mod period. The union of the graphs of all phases must be
    strongly connected. Raises ``PlanError`` for anything else. Rounding errors of float32 or
    float16 are corrected, since they would add up over the rounds.
    """
    try:
        given = np.asarray(matrix)
    except ValueError as error:
        raise PlanError(f"the matrix is not an array of numbers: {error}") from error
    if given.dtype.kind not in "biuf":
        raise PlanError(
            f"the matrix is of type {type(matrix).__name__} with entries of type {given.dtype}, "
            "allowed is an array of real numbers; for a sparse matrix, pass .toarray()."
        )
    if given.ndim not in (2, 3) or given.shape[-1] != given.shape[-2] or not given.size:
        raise PlanError(
            f"the matrix has shape {given.shape}, allowed is (n, n) with n >= 1, or "
            "(period, n, n) with one matrix per phase."
        )
    stack = given.reshape(-1, *given.shape[-2:]).astype(np.float64)
    phases = [_rows_of(dense) for dense in stack]
    tolerance = tolerance_of(given)
    _check_weights("the matrix", phases, tolerance)
    _check_connected("the matrix", phases, range(len(stack[0])))
    try:
        _check_weights("the matrix", phases)
    except PlanError:
        phases = [_without_rounding(dense, tolerance) for dense in stack]
    return from_rows("<matrix>", phases)


def _rows_of(dense: NDArray[np.float64]) -> list[Weights]:
    return [{int(j): float(row[j]) for j in np.flatnonzero(row)} for row in dense]


def _without_rounding(dense: NDArray[np.float64], tolerance: float) -> list[Weights]:
    """Return the rows of a doubly stochastic matrix close to ``dense``, with the same edges."""
    if not np.allclose(dense, dense.T, rtol=tolerance, atol=0.0):
        return _scaled("the matrix", _rows_of(dense), TOLERANCE / 2)
    # Scaling would lose the exact symmetry that some options need.
    dense = dense + dense.T
    sums = dense.sum(axis=1)
    return _rows_of((dense + np.diag(sums.max() - sums)) / sums.max())


def from_bytes(payload: bytes) -> Topology:
    """Return the topology that is serialized in :attr:`Topology.payload`.

    Raises ``PlanError`` unless the bytes have valid mixing matrices. Connectivity is not checked
    again, since that was done when the payload was created.
    """
    try:
        content = dict(json.loads(payload))
        content = TOPOLOGY.upgrade(content, content.get("format"), "this topology")
        phases = [
            [{int(j): float(w) for j, w in row if float(w)} for row in rows]
            for rows in content["phases"]
        ]
        spec = str(content["spec"])
        if not phases or not phases[0] or any(len(rows) != len(phases[0]) for rows in phases):
            raise ValueError(f"its phases have {[len(rows) for rows in phases]} rows")
    except PlanError:
        raise
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        raise PlanError(f"these bytes are not a valid topology: {error}") from error
    _check_weights(f"topology {spec}", phases)
    return from_rows(spec, phases)


def connected_parts(
    num_nodes: int,
    heads: ArrayLike,
    tails: ArrayLike,
    connection: Literal["strong", "weak"] = "strong",
) -> NDArray[np.int32]:
    """Return the connected component of each node, numbered from 0, (n,) int32.

    Edge e leads from ``heads[e]`` to ``tails[e]``; weak connections ignore the direction.
    This needs O(n + edges) memory.
    """
    from scipy.sparse import csr_array
    from scipy.sparse.csgraph import connected_components

    # int32, because scipy 1.11 silently ignores all edges of a graph with wider indices.
    ends = (np.asarray(heads, dtype=np.int32), np.asarray(tails, dtype=np.int32))
    graph = csr_array((np.ones(len(ends[0])), ends), shape=(num_nodes, num_nodes))
    labels: NDArray[np.int32] = connected_components(graph, connection=connection)[1]
    return labels


def _check_connected(name: str, phases: Sequence[list[Weights]], names: Sequence[object]) -> None:
    """Raise ``PlanError`` unless the edges of all phases together connect every pair of nodes."""
    receivers = np.array([r for rows in phases for r, row in enumerate(rows) for _ in row])
    senders = np.array([s for rows in phases for row in rows for s in row])
    labels = connected_parts(len(names), receivers, senders)
    if labels.any():
        # There is always a part that sends nothing to the others.
        sending = labels[senders[labels[receivers] != labels[senders]]]
        first = int(np.isin(labels, sending, invert=True).argmax())
        stray = int((labels != labels[first]).argmax())
        raise PlanError(
            f"{name} has {labels.max() + 1} parts that never exchange a model: no path leads from "
            f"node {names[first]!r} to node {names[stray]!r}. Add an edge between them, or "
            "use the topology 'alone' if no node should mix with another."
        )


def _check_weights(
    name: str, phases: Sequence[list[Weights]], tolerance: float = TOLERANCE
) -> None:
    """Raise ``PlanError`` unless each phase is a mixing matrix; avoids an (n, n) array."""
    for phase, rows in enumerate(phases):
        row_sums, column_sums = np.zeros((2, len(rows)))
        for i, row in enumerate(rows):
            for j, weight in row.items():
                if not 0 <= j < len(rows):
                    raise PlanError(f"row {i} has sender {j}, allowed is 0..{len(rows) - 1}.")
                row_sums[i] += weight
                column_sums[j] += weight
        weights = np.array([weight for row in rows for weight in row.values()])
        where = name if len(phases) == 1 else f"{name} of phase {phase}"
        check_sums(weights, row_sums, column_sums, where, tolerance)


def from_rows(spec: str, phases: Sequence[list[Weights]], names: Sequence[str] = ()) -> Topology:
    """Return the topology with these rows, one list for each phase."""

    def readers(node: int, phase: int) -> list[int]:
        return [
            reader for reader, row in enumerate(phases[phase]) if node in row and reader != node
        ]

    symmetric = all(
        rows[s].get(r) == w for rows in phases for r, row in enumerate(rows) for s, w in row.items()
    )
    listed = [[sorted(row.items()) for row in rows] for rows in phases]
    return Topology(
        spec,
        len(phases[0]),
        len(phases),
        lambda node, phase: phases[phase][node],
        None if symmetric else readers,
        max(len(row.keys() - {node}) for rows in phases for node, row in enumerate(rows)),
        symmetric,
        json.dumps({"spec": spec, "phases": listed}).encode(),
        _names=tuple(names),
    )
