"""Reads the adjacency matrix of an ``edges:FILE`` topology, and tells it from an edge list.

A matrix is square, and may have the names of its nodes above it, at its left, or in both places.
An edge list with weights and further columns may happen to be square too. But no useful one has
only zeros and ones, or a diagonal of zeros, which would make the third edge's weight 0.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile, islice
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.support.tables import Row, Table, column_key, is_number, parse_number

if TYPE_CHECKING:
    import networkx as nx

_WIDEST_EDGE = 4
"""The most numbers in an edge's line that are not suspected of being a row of a matrix."""
_MAX_TITLE = 5
_TRUTH = {"true": "1", "false": "0"}

_Cells = list[list[str]]


def read_adjacency(path: str, text: str) -> nx.Graph[Any] | None:
    """Return the graph with an edge from each row to its nonzero columns; None for another table.

    Raises ``PlanError`` for a table that may be either.
    """
    import networkx

    table = Table(path, text)
    below_title = dropwhile(_is_title, islice(table, _MAX_TITLE))
    top = list(islice(below_title, 2))
    if not top:
        return None
    # One row more than a matrix can have, since an edge list may have millions.
    rows = list(islice((row for row in table if row.line >= top[0].line), len(top[-1].cells) + 2))
    cells = [[_TRUTH.get(cell.casefold(), cell) for cell in row.cells] for row in rows]
    while all(row[-1:] == [""] for row in cells):  # a separator at the end of each line
        cells = [row[:-1] for row in cells]
    for names, matrix in _readings(cells):
        if np.isin(matrix, (0, 1)).all() or not matrix.diagonal().any():
            graph: nx.Graph[Any] = networkx.from_numpy_array(matrix, create_using=networkx.DiGraph)
            # As labels, the names leave the nodes in the order of the rows.
            networkx.set_node_attributes(graph, dict(enumerate(names)), "label")
            return graph
        if len(matrix) > _WIDEST_EDGE and all(map(is_number, cells[0])):
            raise table.error(
                rows[0].line,
                "this may be an adjacency matrix or a list of edges; set the matrix's diagonal to "
                "0, or add a header such as source,target. For a mixing matrix, use from_matrix",
            )
    return None


def _is_title(row: Row) -> bool:
    return sum(map(bool, row.cells)) < 2 and not is_number(row.cells[0])


def _readings(cells: _Cells) -> Iterator[tuple[list[str], NDArray[np.float64]]]:
    """Yield the names, if any, and the numbers for each way to read a table as a square matrix."""
    if len(cells) < 3:
        return
    header, *below = cells
    columns, firsts = header[-len(below) :], [row[0] for row in cells]
    ways: list[tuple[list[str], _Cells]] = []
    # A symmetric matrix without names also has its first row as its first column.
    if list(map(column_key, columns)) == list(map(column_key, firsts[1:])) and _are_names(columns):
        ways.append((firsts[1:], [row[1:] for row in below]))
    if _are_names(header):
        ways.append((header, below))
    if _are_names(firsts):
        ways.append((firsts, [row[1:] for row in cells]))
    for names, rows in [*ways, ([], cells)]:
        is_square = len(rows) >= 3 and all(len(row) == len(rows) for row in rows)
        if is_square and len(names) in (0, len(rows)):
            matrix = np.array([[parse_number(cell)[0] for cell in row] for row in rows])
            if not np.isnan(matrix).any():
                yield names, matrix


def _are_names(cells: list[str]) -> bool:
    """Return whether the cells are different words, or count up as an index does."""
    counts_up = any(cells == [str(first + i) for i in range(len(cells))] for first in (0, 1))
    return counts_up or (len(set(cells)) == len(cells) and not any(map(is_number, cells)))
