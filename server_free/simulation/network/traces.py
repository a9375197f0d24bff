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

Both may have any form that :mod:`flwr_gossip.server_free.support.tables` reads. As in an edge list,
the nodes are numbers from 0 or 1, or names, which are sorted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from logging import INFO
from math import inf
from os import PathLike
from typing import Any, TypeVar

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.tables import ERROR_CELL, Row, Table, is_number, is_total
from flwr_gossip.server_free.support.validation import MAX_NODES
from flwr_gossip.server_free.topologies.contacts import UNIX_TIME_S
from flwr_gossip.server_free.topologies.graph_files import check_spelling, in_order

from .availability import OnlineTrace
from .networks import QUANTITIES, RATES, Network

NETWORK_COLUMNS = ("node", *QUANTITIES)
"""The columns of a network file."""

AVAILABILITY_COLUMNS = ("node", "from_s", "to_s")
"""The columns of an availability trace."""

MAX_BYTES = 1 << 30
"""Enough for about 40 million intervals."""

_Id = int | str
T = TypeVar("T")


def read_network(path: str | PathLike[str], **settings: Any) -> Network:
    """Read a network from a CSV file with one line for each node.

    Parameters
    ----------
    path : str or path
        A file with the nodes 0..n-1, 1..n or their names, each once, in any order.
    **settings
        Further parameters of :class:`Network`, for instance ``availability``.

    Raises
    ------
    PlanError
        If the file is invalid. The message names the line, the column and the allowed values.
    """
    by_id: dict[_Id, dict[str, float]] = {}
    for id, row in _rows_by_id(path, NETWORK_COLUMNS):
        if id in by_id:
            raise row.error("node", "each node once; there is an earlier line for it")
        by_id[id] = {column: _number(row, column) for column in QUANTITIES}
    nodes = _numbered(path, by_id)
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
    Intervals may overlap. With Unix times, the run begins when the first node is online.

    Raises ``PlanError`` as :func:`read_network` does.
    """
    intervals: dict[_Id, list[tuple[float, float]]] = {}
    for id, row in _rows_by_id(path, AVAILABILITY_COLUMNS):
        start, end = _number(row, "from_s"), _number(row, "to_s", infinite=True)
        if end < start:
            raise row.error("to_s", f"a time no earlier than from_s, which is {start:g}")
        spans = intervals.setdefault(id, [])
        if start < end:
            spans.append((start, end))
    first_s = min((start for spans in intervals.values() for start, _ in spans), default=0.0)
    if first_s > UNIX_TIME_S:
        log(INFO, "%s has Unix times, so the run begins at its time %.15g.", path, first_s)
        for spans in intervals.values():
            spans[:] = [(start - first_s, end - first_s) for start, end in spans]
    return OnlineTrace(_numbered(path, intervals))


def _rows_by_id(path: str | PathLike[str], columns: tuple[str, ...]) -> Iterator[tuple[_Id, Row]]:
    """Yield each row with its node's id. The first row decides whether the ids are names."""
    has_names = None
    for row in Table(path, read_text(path, MAX_BYTES), columns).rows():
        text = row.text("node")
        is_name = bool(text) and not (is_number(text) or ERROR_CELL.fullmatch(text))
        has_names = is_name if has_names is None else has_names
        if has_names and not is_name:
            raise row.error("node", "a name, as in the first row")
        if is_total(text):
            raise row.error("node", "a node; delete this row if it adds up the others")
        id = text if has_names else row.whole("node")
        if id is None or (isinstance(id, int) and id >= MAX_NODES):
            raise row.error("node", f"an integer of at least 0 and below {MAX_NODES:,}")
        yield id, row


def _numbered(path: str | PathLike[str], by_id: Mapping[_Id, T]) -> dict[int, T]:
    """Return the values by node. Numbers are kept, unless they are 1..n."""
    names = [id for id in by_id if isinstance(id, str)]
    check_spelling(str(path), names)
    if names or by_id.keys() == set(range(1, len(by_id) + 1)):
        return {node: by_id[id] for node, id in enumerate(in_order(by_id))}
    return {int(id): value for id, value in by_id.items()}


def _number(row: Row, column: str, *, infinite: bool = False) -> float:
    value = row.number(column)
    rate = column in RATES
    allowed = value > 0 if rate else value >= 0 and (infinite or value < inf)
    if not allowed:
        unit = "more than 0 bytes per second" if rate else "0 or more seconds"
        raise row.error(column, unit if rate or infinite else f"a finite time of {unit}")
    return value
