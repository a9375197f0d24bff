"""Parses a contact trace for :mod:`.contacts`, and maps its device ids to node numbers.

Each row says that two moving devices met at some time. A file without a header has the columns
``t i j``, as SocioPatterns publishes them. Labels may follow, but no further numbers, which could
be the end of a contact, or its real time.
"""

from __future__ import annotations

import re
import unicodedata
from array import array
from collections.abc import Iterable, Sequence
from itertools import product
from math import inf, isfinite
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_saved_text
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.server_free.support.tables import (
    ERROR_CELL,
    MAX_HEADER_LENGTH,
    Row,
    Table,
    bare_cells,
    column_key,
    is_number,
    parse_number,
    split_cells,
)

from .graph_files import MAX_BYTES, in_order

DeviceId = int | float | str

_COLUMNS = ("time", "id1", "id2")
_TIMES = ["time", "t", "times", "timestamp", "seconds", "contacttime"]
_PAIRS = [("i", "j"), ("u", "v"), ("a", "b"), ("source", "target"), ("from", "to"), ("src", "dst")]
_PAIRS += [
    (noun + first, noun + second)
    for noun in ("id", "node", "device")
    for first, second in ("12", "ab", "ij")
]
_HEADERS = [(time, *pair) for time, pair in product(_TIMES, _PAIRS)]
_INTERVAL = re.compile(
    "(t|time|contact)?(end|stop|finish|until|duration)(time|timestamp)?"
    "(ms|s|sec|seconds|min|minutes|h|hours)?"
)
_COMMENT = re.compile(r"(\s#|#\s|^%).*")  # "phone#1" is a name
_NUMBER_AND_MORE = re.compile(r"[\d.]+[\s#]")
_NO_ID = re.compile("|NA|(?i:nan|n/a|null|none|-?inf)")
_MAX_TIME_S = 1e11  # Unix times in milliseconds are larger
_ONE_MOMENT = "a row is a contact at one moment. Write a row for each window of a contact"
_ADVICE = f"add the header {','.join(_COLUMNS)}, in the order of your columns"


class Trace(NamedTuple):
    """The rows of a trace: their times, (rows,), and their devices as indices of ``ids``."""

    times: NDArray[np.float64]
    pairs: NDArray[np.int64]
    ids: list[DeviceId]


def read_rows(rows: Iterable[Sequence[Any]]) -> Trace:
    """Parse rows of (time, id, id), from an iterable or a data frame."""
    if hasattr(rows, "itertuples"):  # iterating over a data frame gives the names of its columns
        rows = _with_time_first(rows).itertuples(index=False)
    if not isinstance(rows, Iterable):
        raise PlanError(f"contacts must be a path or rows of (time, id, id), got {rows!r:.80}.")
    return _build_trace("contacts", (_check_row(index, row) for index, row in enumerate(rows)))


def _with_time_first(frame: Any) -> Any:
    """Return a data frame with the time first. If its columns have names, one must be the time."""
    times = [name for name in frame.columns if column_key(str(name)) in _TIMES]
    if not times and any(isinstance(name, str) for name in frame.columns):
        raise PlanError(f"contacts must have a column 'time', got {list(frame.columns)!r:.80}.")
    return frame[[*times, *(name for name in frame.columns if name not in times)]]


def _check_row(index: int, row: Any) -> tuple[float, DeviceId, DeviceId]:
    values = list(row) if isinstance(row, Iterable) and not isinstance(row, str) else []
    if len(values) == 3:
        time, *ids = values
        are_ids = all(id != "" if isinstance(id, str) else _is_finite(id) for id in ids)
        if are_ids and _is_finite(time) and time >= 0:
            return time, ids[0], ids[1]
    raise PlanError(
        f"contacts[{index}] must be a time in seconds from 0, and two ids that are numbers or "
        f"names, got {row!r:.80}."
    )


def _is_finite(value: Any) -> bool:
    return isinstance(value, Real) and isfinite(value)


def read_file(path: str) -> Trace:
    """Return the trace in a text file, which may be gzipped."""
    text = read_saved_text(path, MAX_BYTES, may_be_gzipped=True)
    # Trying all headers on each line would take seconds, so try only headers whose words occur.
    letters = column_key(text[:MAX_HEADER_LENGTH])
    possible = [names for names in _HEADERS if all(name in letters for name in names)]
    headers = possible or [_COLUMNS]
    table = Table(path, text, _COLUMNS, headers, split_bare=_split_bare)
    if not table.header:
        text = _with_header_uncommented(text, headers)
        table = Table(path, text, _COLUMNS, headers, split_bare=_split_bare)
    for name in filter(lambda name: _INTERVAL.fullmatch(column_key(name)), table.header):
        raise PlanError(f"{path} has the column {sanitize(name)!r}, but {_ONE_MOMENT}, without it.")
    id_cache: dict[str, DeviceId] = {}
    trace = _build_trace(path, (_parse_row(row, id_cache) for row in table))
    if not table.header and _third_is_not_id(trace):
        cause = f"the third column looks more like a time or a weight than an id; {_ADVICE}"
        raise table.error(next(iter(table)).line, cause)
    return trace


def _with_header_uncommented(text: str, headers: Sequence[tuple[str, ...]]) -> str:
    """Turn a comment such as numpy's "# i j t" into the header, unless the time is first anyway."""
    for comment in re.finditer(r"(?<![^\r\n]) *#([^\r\n]*)", text[:MAX_HEADER_LENGTH]):
        keys = [column_key(name) for name in re.split(r"[\s,;|]+", comment[1].strip())]
        if keys[0] not in _TIMES and sorted(keys[:3]) in map(sorted, headers):
            return text[: comment.start()] + text[comment.start(1) :]
    return text


def _split_bare(line: str) -> list[str]:
    """Split a row that has no header. Between tabs, a cell may have spaces or be empty."""
    line = _COMMENT.sub("", line.strip())
    has_tabs = re.match(r"[^\s,;|]+\t(?![,;|]).*\t", line)
    return split_cells(line, "\t") if has_tabs else bare_cells(line, _COMMENT)


def _is_time_and_ids(cells: list[str]) -> bool:
    """Return whether a row without a header can only mean ``t i j``, followed by any labels."""
    return (
        len(cells) >= 3
        and is_number(cells[0])
        and not any(map(_NUMBER_AND_MORE.match, cells[1:3]))  # "2 MED" may be an id and a label
        and not any(map(is_number, cells[3:]))
    )


def _parse_row(row: Row, id_cache: dict[str, DeviceId]) -> tuple[float, DeviceId, DeviceId]:
    """Return a row's time and two ids; ``id_cache`` maps texts to parsed ids."""
    cells = row.cells
    if not row.table.header and not _is_time_and_ids(cells):
        cause = f"{' '.join(cells)[:60]!r} is not a time in seconds and two ids"
        raise row.table.error(row.line, f"{cause}; correct it, or {_ADVICE}")
    ids = [row.text(column) for column in _COLUMNS[1:]]
    if any(cell.lower() == "down" and cell not in ids for cell in cells):
        raise row.table.error(row.line, f"a link goes down here, but {_ONE_MOMENT}")
    time = row.number("time")
    if not 0 <= time < inf:
        raise row.error("time", "0 or more seconds")
    for column, text in zip(_COLUMNS[1:], ids, strict=True):
        if text not in id_cache:
            id_cache[text] = _device_id(row, column)
    return time, id_cache[ids[0]], id_cache[ids[1]]


def _device_id(row: Row, column: str) -> DeviceId:
    """Return an id, in which "7" and "7.0" are the same number."""
    text = row.text(column)
    if _NO_ID.fullmatch(text) or ERROR_CELL.fullmatch(text):
        raise row.error(column, "the name or the number of a device")
    if text.removeprefix("-").isdecimal():  # a float would merge long ids
        return int(text)
    # "1e10" is a hexadecimal name. As numbers, "1_12" would equal "11_2", and "1.1" equal "1.10".
    is_numeric = is_number(text) and not text.isalnum() and "_" not in text
    if is_numeric and (number := row.number(column, whole=True)).is_integer():
        return number
    return unicodedata.normalize("NFC", text)


def _build_trace(source: str, rows: Iterable[tuple[float, DeviceId, DeviceId]]) -> Trace:
    times, devices = array("d"), array("q")
    index_of: dict[DeviceId, int] = {}
    for time, *ids in rows:
        times.append(time)
        devices.extend([index_of.setdefault(id, len(index_of)) for id in ids])
    if not times:
        raise PlanError(f"{source} must have rows with a time and two ids, but has none.")
    if (latest := max(times)) > _MAX_TIME_S:
        raise PlanError(f"{source} must have times in seconds, got {latest:.0f}. Convert them.")
    ids = [id if isinstance(id, str) or id != int(id) else int(id) for id in index_of]
    if len(set(map(str, ids))) < len(ids):
        raise PlanError(f"{source} has an id both as a number and as text. Use one type.")
    return Trace(np.array(times), np.array(devices).reshape(-1, 2), ids)


def _third_is_not_id(trace: Trace) -> bool:
    """Guess whether the third column is a time (``i j t``) or an edge weight, and not an id."""
    numbers = np.array([parse_number(str(id))[0] for id in trace.ids])
    if np.isnan(numbers).any():
        return False
    second, third = numbers[trace.pairs.T]
    if (np.diff(third) >= 0).all() and (np.diff(trace.times) < 0).any():
        return True
    # Both id columns draw from the same devices, so their values should overlap.
    is_first_alike = np.isin(trace.times, second).mean() > np.isin(third, second).mean() + 0.25
    num_second, num_third = len(np.unique(second)), len(np.unique(third))
    is_apart = third.min() > second.max() + 1 or 2 * num_third <= num_second
    return (is_first_alike and is_apart) or num_third > 4 * len(np.union1d(trace.times, second))


def number_devices(
    spec: str, ids: list[DeviceId], num_nodes: int | None
) -> tuple[list[int], list[str]]:
    """Return the node of each id, and the name of each node.

    Ids within 0..n-1 or 1..n keep their positions. Other ids are sorted, and any remaining nodes
    are named "".
    """
    count = num_nodes or len(ids)
    if len(ids) > count:
        raise PlanError(f"{spec} has {len(ids):,} devices, but there are only {count:,} nodes.")
    for first in (0, 1):
        if set(ids) <= set(id_range := range(first, first + count)):
            return [int(id) - first for id in ids], list(map(str, id_range))
    are_numbers = not any(isinstance(id, str) for id in ids)
    sorted_ids = in_order(ids) if are_numbers else in_order(list(map(str, ids)))
    node_of = {str(id): node for node, id in enumerate(sorted_ids)}
    names = [*map(str, sorted_ids), *[""] * (count - len(ids))]
    return [node_of[str(id)] for id in ids], names
