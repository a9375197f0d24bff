"""Reads a simulated network's node speeds and availability traces from CSV files.

A network file has one line for each node, with the columns of :data:`NETWORK_COLUMNS`. Times are in
seconds, rates in bytes per second (1 Mbit/s is 125,000; ``inf`` for no limit)::

    node,compute_s,latency_s,upload_bytes_per_s,download_bytes_per_s
    0,1.5,0.01,2500000,12500000

An availability trace has one line for each interval in which a node is online, in seconds since the
start of the run. ``from_s`` is included, ``to_s`` is not; ``inf`` means until the end::

    node,from_s,to_s
    0,0,600
    0,660,inf

Both may have any form that :mod:`flwr_gossip.server_free.support.tables` reads.
"""

from __future__ import annotations

from itertools import pairwise
from math import inf
from os import PathLike
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.support.tables import Row, Table
from flwr_gossip.server_free.support.validation import MAX_NODES

from .availability import OnlineTrace
from .networks import QUANTITIES, RATES, Network

NETWORK_COLUMNS = ("node", *QUANTITIES)
"""The columns of a network file."""

AVAILABILITY_COLUMNS = ("node", "from_s", "to_s")
"""The columns of an availability trace."""

MAX_BYTES = 1 << 30
"""Enough for about 40 million intervals."""


def read_network(path: str | PathLike[str], **settings: Any) -> Network:
    """Read a network from a CSV file with one line for each node.

    Parameters
    ----------
    path : str or path
        A file with the nodes 0..n-1, each once, in any order.
    **settings
        Further parameters of :class:`Network`, for instance ``availability``.

    Raises
    ------
    PlanError
        If the file is invalid. The message names the line, the column and the allowed values.
    """
    nodes: dict[int, dict[str, float]] = {}
    for row in _table(path, NETWORK_COLUMNS).rows():
        node = _node(row)
        if node in nodes:
            raise row.error("node", "each node once; there is an earlier line for it")
        nodes[node] = {column: _number(row, column) for column in QUANTITIES}
    for node in range(len(nodes)):
        if node not in nodes:
            raise PlanError(
                f"{path} has no line for node {node}; it must list each of the nodes 0 to n - 1 "
                "once."
            )
    table: dict[str, Any] = {name: [nodes[n][name] for n in sorted(nodes)] for name in QUANTITIES}
    return Network(**table, **settings)


def read_availability(path: str | PathLike[str]) -> OnlineTrace:
    """Read the times at which nodes are online from a CSV file.

    Every node needs a line. For a node that is never online, ``to_s`` is equal to ``from_s``.
    Raises ``PlanError`` as :func:`read_network` does.
    """
    intervals: dict[int, list[tuple[float, float]]] = {}
    table = _table(path, AVAILABILITY_COLUMNS)
    for row in table.rows():
        start, end = _number(row, "from_s"), _number(row, "to_s", infinite=True)
        if end < start:
            raise row.error("to_s", f"a time no earlier than from_s, which is {start:g}")
        intervals.setdefault(_node(row), []).append((start, end))
    try:
        return OnlineTrace(intervals)
    except PlanError:  # only overlaps are left; looking for their line now saves memory above
        pairs = ((node, *pair) for node in intervals for pair in pairwise(sorted(intervals[node])))
        node, _, later = next(pair for pair in pairs if pair[2][0] < pair[1][1])
    *_, row = (r for r in table if _node(r) == node and r.number("from_s") == later[0])
    raise row.error("from_s", "times that do not overlap those of the node's other lines")


def _table(path: str | PathLike[str], columns: tuple[str, ...]) -> Table:
    return Table(path, read_text(path, MAX_BYTES), columns)


def _node(row: Row) -> int:
    node = row.whole("node")
    if node is None or node >= MAX_NODES:
        raise row.error("node", f"an integer of at least 0 and below {MAX_NODES:,}")
    return node


def _number(row: Row, column: str, *, infinite: bool = False) -> float:
    value = row.number(column)
    rate = column in RATES
    allowed = value > 0 if rate else value >= 0 and (infinite or value < inf)
    if not allowed:
        unit = "more than 0 bytes per second" if rate else "0 or more seconds"
        raise row.error(column, unit if rate or infinite else f"a finite time of {unit}")
    return value
