"""Builds topologies from explicit data: a graph, an edge file, mixing matrices, or bytes.

A user's data have no formula, so the rows of the mixing matrix W are serialized in ``payload`` and
sent to the nodes. Graphs may be disconnected, and matrices need not be doubly stochastic. A run
warns of both.

A ``Topology`` with the user's own functions is computed before round 1. Without a ``period``, a
resume cannot add rounds.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import replace
from functools import cache, lru_cache
from logging import WARNING
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import numpy as np
from numpy.typing import ArrayLike, NDArray

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.migrations.formats import TOPOLOGY
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.validation import check_size

from .base import (
    TOLERANCE,
    Sums,
    Topology,
    Weights,
    built_in,
    check_entries,
    check_num_nodes,
    tolerance_of,
    undirected,
    wrong_sum,
)
from .contacts import Contacts, from_links
from .graph_files import in_order, names_in, read_graph

if TYPE_CHECKING:
    import networkx as nx

MAX_SCALINGS = 100_000
"""The limit on Sinkhorn iterations, of which random graphs need about 100.

With 1,000 nodes, the limit is reached after a few seconds.
"""


def from_networkx(graph: nx.Graph[Any]) -> Topology:
    """Return the topology of a networkx graph, with Metropolis-Hastings weights.

    In a directed graph, an edge u -> v means that v receives the models of u. If some edges lead
    one way only, the weights come from :func:`balanced`. If some edge has no path back, each node
    takes the unweighted mean of its own model and the models that it receives.

    Node i of the topology is the i-th node of the graph in sorted order, or in insertion order if
    the names cannot be sorted. If all names are numbers as text, such as "0" to "11", they are
    sorted as numbers. In Gossip, sites whose peer-names are these names get the node of their name.
    Self loops, parallel edges and edge attributes are ignored, weights with a warning. Raises
    ``PlanError`` if the graph is empty.
    """
    import networkx

    if not isinstance(graph, networkx.Graph):
        raise PlanError(
            f"from_networkx: graph must be a networkx.Graph, got {type(graph).__name__}."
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
            if has_way_back([rows]):
                return from_rows(spec, [_sinkhorn(spec, rows)])
            return from_rows(spec, [[dict.fromkeys(row, 1 / len(row)) for row in rows]])
    # Sorted, so that the rounding of sums does not depend on the order of the neighbours.
    adjacency = [sorted(adjacent) for adjacent in neighbors]
    metropolis = undirected(
        spec, len(names), lambda node: adjacency[node], max_degree=len(names) - 1
    )
    return from_rows(spec, rows_of(metropolis, 1))


def from_edge_file(path: str | os.PathLike[str], num_nodes: int | None = None) -> Topology:
    """Return the topology of an edge list, an adjacency matrix, GraphML, GML or Matrix Market.

    An edge list has an undirected edge in each line: two nodes, 0..n-1 or 1..n, such as ``0 1``.
    The weights are those of :func:`from_networkx`; weights in the file are ignored, with a warning.
    The edges travel with the topology, in ``payload``, so no other machine needs the file.

    Parameters
    ----------
    path : str or path
        Text of at most 256 MiB, which is about 20 million edges. Its content shows its format.
        A file whose name ends in ``.gz`` is unpacked.
    num_nodes : int, optional
        The number of nodes n that the file must have.

    Raises
    ------
    PlanError
        If the file cannot be read, or a line is no edge.
    """
    if not isinstance(path, str | os.PathLike):
        raise PlanError(f"edges: path must be the path of a text file, got {path!r}.")
    name = os.fsdecode(path)
    spec = f"edges:{name}"
    if num_nodes is not None:
        num_nodes = check_size(f"{spec}: num_nodes", check_num_nodes(spec, num_nodes))
    graph = read_graph(name, num_nodes)
    nodes = in_order(graph)
    names = tuple(map(str, names_in(graph, nodes)))
    return replace(_from_graph(spec, graph, nodes), _names=names)


@cache
@built_in
def davis_southern_women() -> Topology:
    """Return the Davis Southern women network: 18 women and the 14 events that they attended.

    It is static with Metropolis-Hastings weights. Its 32 nodes have the order of networkx's graph,
    women first (A. Davis, B. Gardner, M. Gardner, "Deep South", 1941).
    """
    import networkx

    graph = networkx.convert_node_labels_to_integers(networkx.davis_southern_women_graph())
    max_degree = max(degree for _, degree in graph.degree)
    return undirected("davis-southern-women", len(graph), lambda node: graph[node], max_degree)


def balanced(spec: str, rows: list[Weights]) -> Topology:
    """Return the topology of a strongly connected directed graph, with equal weight for all nodes.

    The rows and columns of the given weights are divided by their sums in turn until W is doubly
    stochastic (R. Sinkhorn, P. Knopp, "Concerning nonnegative matrices and doubly stochastic
    matrices", 1967). Each node needs a weight for itself. Raises ``PlanError`` if the graph is not
    strongly connected, or if ``MAX_SCALINGS`` steps are not enough.
    """
    if _components([rows], "strong").any():
        raise PlanError(f"{spec} has nodes whose models never reach all others.")
    return from_rows(spec, [_sinkhorn(spec, rows)])


def _sinkhorn(spec: str, rows: list[Weights], tolerance: float = 1e-13) -> list[Weights]:
    receivers = np.repeat(np.arange(len(rows)), [len(row) for row in rows])
    senders = np.array([sender for row in rows for sender in row])
    weights = np.array([weight for row in rows for weight in row.values()])
    # When a node has left, each client computes this. All get the same bits, since there are only
    # divisions and sums in a fixed order.
    for _ in range(MAX_SCALINGS):
        weights /= np.bincount(receivers, weights)[receivers]
        columns = np.bincount(senders, weights)
        if np.abs(columns - 1.0).max() < tolerance:
            scaled = iter(weights.tolist())
            return [{sender: next(scaled) for sender in row} for row in rows]
        weights /= columns[senders]
    raise PlanError(
        f"{spec} is a directed graph in which models spread too slowly to find weights with which "
        "all nodes have equal weight. Add edges, or make it undirected."
    )


def from_matrix(matrix: ArrayLike) -> Topology:
    """Return the topology with the given W, (n, n), or with one W per phase, (period, n, n).

    ``W[s, r]`` is the weight that receiver s gives to sender r, and round t uses matrix (t - 1) mod
    period. All rows must sum to 1, or for ``algorithm="push-sum"`` all columns. Raises
    ``PlanError`` otherwise. The nodes have equal weight only if both do, or with push-sum. Rounding
    errors of the dtype or of a text file are corrected, since they would add up over the rounds.
    """
    try:
        array = np.asarray(matrix)
    except ValueError as error:
        raise PlanError(f"the matrix is not an array of numbers: {error}") from error
    if array.dtype.kind not in "biuf":
        raise PlanError(
            f"the matrix must be an array of real numbers, got {type(matrix).__name__} with "
            f"entries of type {array.dtype}. For a sparse matrix, pass .toarray()."
        )
    if array.ndim not in (2, 3) or array.shape[-1] != array.shape[-2] or not array.size:
        raise PlanError(
            "the matrix must have shape (n, n) with n >= 1, or (period, n, n) with one matrix per "
            f"phase, got {array.shape}."
        )
    stack = array.reshape(-1, *array.shape[-2:]).astype(np.float64)
    phases = [_rows_of(dense) for dense in stack]
    tolerance = tolerance_of(array)
    try:
        sums = _sums_of("the matrix", phases, tolerance)
    except PlanError:  # not from the start, or exact rows would be changed to suit the columns
        tolerance = tolerance_of(np.zeros(0, np.float16))
        sums = _sums_of("the matrix", phases, tolerance)
    axes = {"rows": [2], "columns": [1], "both": [1, 2]}[sums]
    if any(np.abs(stack.sum(axis=axis) - 1.0).max() > TOLERANCE for axis in axes):
        if sums == "both":
            phases = [_without_rounding(dense, tolerance) for dense in stack]
        else:
            phases = [_rows_of(dense) for dense in stack / stack.sum(axes[0], keepdims=True)]
    return from_rows("<matrix>", phases)


def _rows_of(dense: NDArray[np.float64]) -> list[Weights]:
    return [{int(j): float(row[j]) for j in np.flatnonzero(row)} for row in dense]


def _without_rounding(dense: NDArray[np.float64], tolerance: float) -> list[Weights]:
    """Return the rows of a doubly stochastic matrix close to ``dense``, with the same edges."""
    if not np.allclose(dense, dense.T, rtol=tolerance, atol=0.0):
        return _sinkhorn("the matrix", _rows_of(dense), TOLERANCE / 2)
    # Scaling would lose the exact symmetry that some options need.
    dense = dense + dense.T
    sums = dense.sum(axis=1)
    return _rows_of((dense + np.diag(sums.max() - sums)) / sums.max())


@lru_cache(maxsize=2)  # each order brings the same rows
def from_bytes(payload: bytes) -> Topology:
    """Return the topology that is serialized in :attr:`Topology.payload`.

    Raises ``PlanError`` unless the bytes have valid mixing matrices.
    """
    try:
        content = dict(json.loads(payload))
        content = TOPOLOGY.upgrade(content, content.get("format"), "this topology")
        if "links" in content:
            return from_links(msgspec.convert(content, Contacts, str_keys=True))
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


def _components(
    phases: Sequence[list[Weights]], connection: Literal["strong", "weak"]
) -> NDArray[np.int32]:
    """Return :func:`connected_parts` for the edges of all phases together."""
    receivers = [r for rows in phases for r, row in enumerate(rows) for _ in row]
    senders = [s for rows in phases for row in rows for s in row]
    return connected_parts(len(phases[0]), receivers, senders, connection)


def has_way_back(phases: Sequence[list[Weights]]) -> bool:
    """Return whether a model can return to its sender from each node that it reaches."""
    return bool(_components(phases, "strong").max() == _components(phases, "weak").max())


def rows_of(topology: Topology, num_phases: int) -> list[list[Weights]]:
    """Return the rows of W for each of the first ``num_phases`` phases."""
    nodes = range(topology.num_nodes)
    return [[topology.weights(node, phase + 1) for node in nodes] for phase in range(num_phases)]


def _sums_of(name: str, phases: Sequence[list[Weights]], tolerance: float = TOLERANCE) -> Sums:
    """Return whether rows, columns or both sum to 1 in all phases; raise ``PlanError`` if neither.

    This needs no dense W.
    """
    wrong_row = wrong_column = ""
    for phase, rows in enumerate(phases):
        row_sums, column_sums = [0.0] * len(rows), [0.0] * len(rows)
        for i, row in enumerate(rows):
            for j, weight in row.items():
                if not 0 <= j < len(rows):
                    raise PlanError(
                        f"the senders in row {i} must be between 0 and {len(rows) - 1}, got {j}."
                    )
                row_sums[i] += weight
                column_sums[j] += weight
        where = name if len(phases) == 1 else f"{name} of phase {phase}"
        check_entries(np.array([weight for row in rows for weight in row.values()]), where)
        wrong_row = wrong_row or wrong_sum(np.array(row_sums), "row", where, tolerance)
        wrong_column = wrong_column or wrong_sum(np.array(column_sums), "column", where, tolerance)
    if wrong_row and wrong_column:
        raise PlanError(f"{wrong_row}: divide each row by its sum.")
    if wrong_row:
        return "columns"
    return "rows" if wrong_column else "both"


@built_in
def from_rows(spec: str, phases: Sequence[list[Weights]], names: Sequence[str] = ()) -> Topology:
    """Return the topology with these rows, one list for each phase, or raise ``PlanError``."""
    sums = _sums_of(f"topology {spec}", phases)

    def readers(node: int, phase: int) -> list[int]:
        return [
            reader for reader, row in enumerate(phases[phase]) if node in row and reader != node
        ]

    symmetric = all(
        rows[s].get(r) == w for rows in phases for r, row in enumerate(rows) for s, w in row.items()
    )
    sorted_rows = [[sorted(row.items()) for row in rows] for rows in phases]
    return Topology(
        spec,
        len(phases[0]),
        len(phases),
        lambda node, phase: phases[phase][node],
        None if symmetric else readers,
        max(len(row.keys() - {node}) for rows in phases for node, row in enumerate(rows)),
        symmetric,
        json.dumps({"spec": spec, "phases": sorted_rows}).encode(),
        _names=tuple(names),
        _sums=sums,
    )
