"""Reads the graph of an ``edges:FILE`` topology, as an edge list or in another format.

The others are an adjacency matrix, GraphML, GML and Matrix Market.

The nodes are numbered in the order of their names. Names that differ only in a number at their end,
such as ``n0`` to ``n11``, are sorted by that number. ``from_networkx`` does so only if the names
are nothing but numbers.

An edge list may have the attributes that networkx writes, and the number of nodes in a line above
the edges. If the nodes are not in the first two columns, name their columns ``source`` and
``target``, or ``from`` and ``to``.
"""

from __future__ import annotations

import io
import re
import unicodedata
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from math import nan
from typing import TYPE_CHECKING, Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.support.logs import format_list, sanitize
from flwr_gossip.server_free.support.tables import ERROR_CELL, Row, Table, is_number, parse_number
from flwr_gossip.server_free.support.validation import check_size

from .adjacency import read_adjacency

if TYPE_CHECKING:
    import networkx as nx

MAX_BYTES = 1 << 28

_GML = re.compile(r"(?m)^[ \t]*graph\s*\[")
_ENDS = ("source", "target")
_PAIRS = [_ENDS, ("from", "to"), ("src", "dst"), ("node1", "node2")]
_LETTERS = [("u", "v"), ("i", "j")]
_ATTRIBUTES = re.compile(r"\{('.*)?\}")  # as networkx writes them
_ADVICE = "add a header such as source,target,weight"


def read_graph(path: str, num_nodes: int | None) -> nx.Graph[Any]:
    """Return the graph in a file; raise ``PlanError`` if it has other than ``num_nodes`` nodes."""
    import networkx

    graph: nx.Graph[Any]
    text = read_text(path, MAX_BYTES).rstrip()
    try:
        if re.match(r"\s*%%MatrixMarket", text):
            kind = "Matrix Market"
            graph = _parse_matrix_market(path, text.lstrip(), num_nodes)
        elif re.match(r"\s*<", text):
            kind = "GraphML"
            graph = networkx.parse_graphml(text.lstrip())
        elif _GML.search(text):
            kind = "GML"
            graph = _parse_gml(text)
        else:
            kind = "an edge list or an adjacency matrix"
            graph = read_adjacency(path, text) or _parse_edge_list(path, text, num_nodes)
    except (PlanError, MemoryError):
        raise
    except Exception as error:  # the libraries raise KeyError, TypeError and many others
        raise PlanError(f"{path} cannot be read as {kind}: {sanitize(str(error), 200)}") from error
    if num_nodes is None:  # the count cannot reveal a misspelt name
        check_spelling(path, map(str, graph))
        check_size(f"the number of nodes in {path}", len(graph))
    elif len(graph) != num_nodes:
        # Sort without regard to case, so that different spellings of a name are adjacent.
        names = sorted((sanitize(repr(node)) for node in graph), key=str.casefold)
        raise PlanError(
            f"{path} has {len(graph):,} nodes, but num_nodes is {num_nodes:,}. It names "
            f"{format_list(names, 40) or 'none'}."
        )
    return graph


def find_pair(
    columns: Sequence[str], pairs: Iterable[Sequence[str]], keys: list[str]
) -> dict[str, int]:
    """Return the positions of two ``columns`` in a header, by the first pair of names it has."""
    pair = next((pair for pair in pairs if pair[0] in keys and pair[1] in keys), ())
    return dict(zip(columns, map(keys.index, pair), strict=False))


def check_spelling(source: str, names: Iterable[str]) -> None:
    """Raise ``PlanError`` if two names differ only in letter case, width or a final period."""
    spellings: dict[str, str] = {}
    for name in names:
        key = unicodedata.normalize("NFKC", name.casefold()).removesuffix(".")
        if (other := spellings.setdefault(key, name)) != name:
            raise PlanError(
                f"{source} has the ids {other[:40]!r} and {name[:40]!r}, which may be the same. "
                "Spell them alike, or rename one."
            )


def names_in(graph: nx.Graph[Any], nodes: list[Any]) -> list[Any]:
    """Return the names of a file's ``nodes``: their labels if the ids are mere numbers."""
    labels = [str(graph.nodes[node].get("label", node)) for node in nodes]
    is_numbered = all(str(node).isdecimal() for node in nodes)
    return labels if is_numbered and len(set(labels)) == len(nodes) else nodes


def in_order(names: Collection[Any], prefix: str = r"\D*") -> list[Any]:
    """Sort the names: numerically if each is the same ``prefix`` (a regex) plus a number."""
    if numbers := _numbers(names, prefix):
        return sorted(names, key=lambda name: (numbers[name], name))
    try:
        return sorted(names)
    except TypeError:
        return list(names)


def _numbers(names: Collection[Any], prefix: str = r"\D*") -> dict[str, float]:
    """Return the number in each name, if all names are texts that differ in nothing else."""
    pattern = re.compile(rf"({prefix})(\d+(?:\.0+)?)")
    matches = [
        match for name in names if isinstance(name, str) and (match := pattern.fullmatch(name))
    ]
    if len(matches) < len(names) or len({match[1] for match in matches}) > 1:
        return {}
    return {match[0]: float(match[2]) for match in matches}


def _parse_gml(text: str) -> nx.Graph[Any]:
    import networkx

    # Public files, such as those of the Topology Zoo, repeat edges and labels.
    text = _GML.sub(r"\g<0> multigraph 1 ", text, count=1)
    graph: nx.Graph[Any] = networkx.parse_gml(text, label="id")
    # networkx writes the number of a node as its label; its id only tells when it was added.
    labels = {node: str(label) for node, label in graph.nodes(data="label")}
    if len(_numbers(labels.values())) == len(graph):
        return networkx.relabel_nodes(graph, labels)
    return graph


def _parse_matrix_market(path: str, text: str, num_nodes: int | None) -> nx.Graph[Any]:
    import networkx
    from scipy.io import mminfo, mmread
    from scipy.sparse import coo_array

    content = ("\n".join(filter(str.strip, text.splitlines())) + "\n").encode()
    rows, columns, entries, *_ = mminfo(io.BytesIO(content))
    num_nodes = num_nodes or rows
    # scipy and networkx allocate what the header announces.
    if not rows == columns == num_nodes or max(rows, entries) > len(content):
        raise PlanError(
            f"{path}: its header has {rows:,} x {columns:,} nodes and {entries:,} entries, but it "
            f"must have {num_nodes:,} x {num_nodes:,} nodes, all connected by the entries below it."
        )
    matrix = coo_array(mmread(io.BytesIO(content)))
    matrix.eliminate_zeros()
    return networkx.from_scipy_sparse_array(matrix, create_using=networkx.DiGraph)


def _parse_edge_list(path: str, text: str, num_nodes: int | None) -> nx.Graph[Any]:
    import networkx

    has_weights = re.search(r"'weight': (?!1(\.0)?[,}])", text)
    # Among nodes that are named by letters, "i j" is an edge and no header.
    letter_pairs = set(re.findall(r"(?im)^[ \"']*[a-z][ \t\"',;|]+[a-z]\b", text))
    pairs = _PAIRS if len(letter_pairs) > 1 else _PAIRS + _LETTERS
    table = Table(path, _ATTRIBUTES.sub("", text), _ENDS, partial(find_pair, _ENDS, pairs))
    rows = list(table)
    title = [] if table.header else _title(rows)
    del rows[: len(title)]
    if num_nodes != 1 and not rows:
        raise PlanError(f"{path} has no edges; write one per line, as two nodes such as '0 1'.")
    for row in rows:
        if len(row.cells) < 2:
            raise table.error(row.line, f"{row.cells[0][:40]!r} is not an edge; write two nodes")
    has_names = bool(rows) and not any(is_number(row.text(end)) for row in rows for end in _ENDS)
    nodes = [_node_name(row, end) if has_names else row.whole(end) for row in rows for end in _ENDS]
    if len(set(nodes)) <= 2 < len(rows) and len(rows[-1].cells) > 2 and not table.header:
        cause = "this may be an adjacency matrix, but it is not a square table of numbers"
        raise table.error(rows[0].line, f"{cause}; correct it, or {_ADVICE}")
    count = num_nodes or len(set(nodes))
    for row in title:
        if is_number(row.cells[0]) and parse_number(row.cells[0])[0] != count:
            cause = f"{row.cells[0][:40]} is neither an edge nor the number of nodes, {count}"
            raise table.error(row.line, cause)
    if (
        has_names
        and not (num_nodes or table.header)
        and rows[1:]
        and {*nodes[:2]}.isdisjoint(nodes[2:])
    ):
        cause = "this may be an edge or a title; give the number of nodes, or"
        raise table.error(rows[0].line, f"{cause} {_ADVICE}")
    if not has_names:
        first = int(0 not in nodes and count in nodes)
        for index, node in enumerate(nodes):
            if not isinstance(node, int) or not first <= node < first + count:
                allowed = f"the nodes 0..{count - 1}, or 1..{count} throughout"
                raise rows[index // 2].error(_ENDS[index % 2], allowed)
        stated = num_nodes or len(set(nodes[2:]))
        if rows and not table.header and nodes[:2] == [stated, len(rows) - 1]:
            cause = "this may be an edge, or the numbers of nodes and edges"
            raise table.error(rows[0].line, f"{cause}; remove it, or {_ADVICE}")
    graph: nx.Graph[Any] = networkx.empty_graph(0 if rows else 1)
    weights = [nan] * len(rows) if has_weights else _weights(table, rows)  # only for a warning
    graph.add_weighted_edges_from(zip(nodes[::2], nodes[1::2], weights, strict=True))
    return graph


def _title(rows: list[Row]) -> list[Row]:
    """Return the rows above the first edge, which may have text and the number of nodes."""
    for index, row in enumerate(rows):
        has_node = any(is_number(cell) or ERROR_CELL.fullmatch(cell) for cell in row.cells[:2])
        if has_node and any(row.cells[1:]):
            if index and len(rows[index - 1].cells) == len(row.cells) and any(row.cells[2:]):
                cause = "it is unclear which columns have the nodes; name them source and target"
                raise row.table.error(rows[index - 1].line, cause)
            return rows[:index]
    return [row for row in rows[:1] if is_number(row.cells[0])]  # the nodes have names


def _node_name(row: Row, end: str) -> str:
    third = "".join(row.cells[2:3])
    if third and not (row.table.header or is_number(third)):
        raise row.table.error(row.line, f"{third[:40]!r} may be a third node; {_ADVICE}")
    if not row.text(end) or ERROR_CELL.fullmatch(row.text(end)):
        raise row.error(end, "the name or the number of a node")
    return row.text(end)


def _weights(table: Table, rows: list[Row]) -> list[float]:
    """Return the weight of each edge; refuse further numbers that may be nodes."""
    names = [name.casefold() for name in table.header]
    column = names.index("weight") if "weight" in names else None if names else 2
    cells = ["" if column is None else "".join(row.cells[column : column + 1]) for row in rows]
    if not table.header and any(map(is_number, cells)):
        # The lines of an adjacency list have different lengths, or count up as an index does.
        widths = [sum(map(is_number, row.cells)) for row in rows]
        ragged = [row for row, width in zip(rows, widths, strict=True) if width != widths[0]]
        counts_up = all(
            row.cells[0] == str(i) for i, row in enumerate(rows, int(rows[0].cells[0] == "1"))
        )
        if ragged or (counts_up and all(map(str.isdigit, cells)) and set(cells) != {"1"}):
            cause = "the numbers after the first two may be weights or nodes"
            raise table.error(
                (ragged or rows)[0].line, f"{cause}; write one edge per line, and {_ADVICE}"
            )
    return [parse_number(cell)[0] if is_number(cell) else 1.0 for cell in cells]
