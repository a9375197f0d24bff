"""Parses a contact trace for :mod:`.contacts`, and maps its device ids to node numbers.

A row says that two moving devices met at a moment or during an interval, or that their link went
up or down. A file without a header has the columns ``t i j``, as SocioPatterns publishes them, or
the ONE simulator's ``t CONN i j up``. Labels may follow, but no further numbers, which could be the
end of a contact, or its real time.
"""

from __future__ import annotations

import re
import unicodedata
from array import array
from collections.abc import Iterable, Iterator
from itertools import dropwhile, product, zip_longest
from logging import INFO, WARNING
from math import inf, isfinite
from numbers import Real
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import format_count, format_list, log
from flwr_gossip.server_free.support.tables import (
    ERROR_CELL,
    Row,
    Table,
    column_key,
    is_number,
    parse_number,
)

from .graph_files import check_spelling, find_pair, in_order

DeviceId = int | float | str
_Contact = tuple[float, float, DeviceId, DeviceId]
"""The start, the end and the two devices."""

_COLUMNS = ("time", "id1", "id2")
_PAIRS = [
    (noun + first, noun + second)
    for noun in ("id", "node", "device", "user", "host")
    for first, second in ("12", "ab", "ij")
]
_PAIRS += [("i", "j"), ("u", "v"), ("a", "b"), ("source", "target"), ("src", "dst"), ("from", "to")]
_UNIT = "(s|sec|seconds|(?P<other>ms|min|minutes|h|hours))?"
_TIMES = {
    "time": "(t|timestamp|seconds|(contact)?time|(?P<start>t1|time1|(t|time|contact)?(start|begin)"
    "(time|timestamp|ts|at)?))(s|sec|seconds)?",
    "end": f"(t2|time2|(t|time|contact)?(end|stop|finish|until)(time|timestamp|ts|at)?){_UNIT}",
    "duration": f"(contact)?dur(ation)?{_UNIT}",
}
_EVENTS = {"up", "down"}
_NUMBER_AND_MORE = re.compile(r"[\d.]+[\s#]")
_NO_ID = re.compile(r"|NA|(?i:nan|n/a|null|none|-?inf)|[\d.]+\s*#.*")
_MAX_TIME_S = 1e11  # Unix times in milliseconds are larger
_ADVICE = "add a header such as time,id1,id2 or start,end,id1,id2, in the order of your columns"


class Trace(NamedTuple):
    """A trace's contacts: their times, (rows,), and their devices as indices of ``ids``.

    A contact at a moment ends when it starts, and one that never ends has the end ``inf``.
    """

    starts: NDArray[np.float64]
    ends: NDArray[np.float64]
    pairs: NDArray[np.int64]
    ids: list[DeviceId]


def read_rows(rows: Any) -> Trace:
    """Parse rows of (time, id, id), or a data frame, which may also have the columns of a file."""
    if hasattr(rows, "itertuples"):  # iterating over a data frame gives the names of its columns
        if any(isinstance(name, str) for name in rows.columns):
            rows = _with_time_first(rows)
            if len(rows.columns) > len(_COLUMNS):
                return read_table("the data frame as CSV", rows.to_csv(index=False))
        rows = rows.itertuples(index=False)
    if not isinstance(rows, Iterable):
        raise PlanError(f"contacts must be a path or rows of (time, id, id), got {rows!r:.80}.")
    return _build_trace("contacts", (_check_row(index, row) for index, row in enumerate(rows)))


def _with_time_first(frame: Any) -> Any:
    """Return a data frame with the time first. Unless only two others follow, they need names."""
    keys = [column_key(str(name)) for name in frame.columns]
    times = _find_times(keys)
    if not (_find_columns(keys) or (len(keys) == len(_COLUMNS) and list(times) == ["time"])):
        names = f"{list(frame.columns)!r:.80}"
        raise PlanError(f"contacts must have a column 'time', and 'id1' and 'id2', got {names}.")
    return frame.iloc[:, sorted(range(len(keys)), key=lambda index: index != times["time"])]


def _find_times(keys: list[str]) -> dict[str, int]:
    """Return the positions of the columns with times; the shortest name counts, as t before ts."""
    found: dict[str, int] = {}
    for key, (column, pattern) in product(sorted(keys, key=len), _TIMES.items()):
        if re.fullmatch(pattern, key):
            found.setdefault(column, keys.index(key))
    return found


def _find_columns(keys: list[str]) -> dict[str, int]:
    ids = find_pair(_COLUMNS[1:], _PAIRS, keys)
    return ids | times if ids and "time" in (times := _find_times(keys)) else {}


def _check_row(index: int, row: Any) -> _Contact:
    values = list(row) if isinstance(row, Iterable) and not isinstance(row, str) else []
    if len(values) == 3:
        time, *ids = values
        are_ids = all(id != "" if isinstance(id, str) else _is_finite(id) for id in ids)
        if are_ids and _is_finite(time) and time >= 0:
            return time, time, ids[0], ids[1]
    more = " For intervals, give a data frame with the columns start, end, id1 and id2."
    raise PlanError(
        f"contacts[{index}] must be a time in seconds from 0, and two ids that are numbers or "
        f"names, got {row!r:.80}.{more * (len(values) > 3)}"
    )


def _is_finite(value: Any) -> bool:
    return isinstance(value, Real) and isfinite(value)


def read_table(source: str, text: str) -> Trace:
    """Return the trace in the text of a file."""
    table = Table(source, text, _COLUMNS, _find_columns)
    # A title has only one cell. More may be a header with other names, or other units.
    rows = dropwhile(lambda row: not (any(row.cells[1:]) or row.cells[0][:1].isdigit()), table)
    if table.header:
        _check_header(table)
    trace = _build_trace(source, _contacts_in(table, rows))
    if not table.header and (trace.ends == trace.starts).all() and _third_is_not_id(trace):
        cause = f"the third column looks more like a time or a weight than an id; {_ADVICE}"
        raise table.error(next(iter(table)).line, cause)
    return trace


def _check_header(table: Table) -> None:
    """Refuse times in other units. Name all ignored columns, since one may end the contacts."""
    for column in table.indices.keys() & _TIMES.keys():
        name = table.header[table.indices[column]]
        match = re.fullmatch(_TIMES[column], column_key(name))
        if match and match.groupdict().get("other"):
            raise PlanError(
                f"{table.path} must have times in seconds, but has the column {name!r}."
            )
        if match and match.groupdict().get("start") and len(table.indices) == len(_COLUMNS):
            advice = "Name a column end or duration; if the rows are moments, rename it to time"
            raise PlanError(f"{table.path} has the column {name!r}, but no end. {advice}.")
    first_row = next((row.cells for row in table), [])
    ignored = {
        repr(name[:40]) if name else f"column {index + 1}": cell
        for index, (name, cell) in enumerate(zip_longest(table.header, first_row, fillvalue=""))
        if (name or (cell and index)) and index not in table.indices.values()
        if cell.lower() not in _EVENTS
    }
    if ignored and len(table.indices) == len(_COLUMNS):
        level = WARNING if any(cell[:1].isdigit() for cell in ignored.values()) else INFO
        text = (
            "%s: ignoring %s. To end contacts, name a column end or duration, or write up and down."
        )
        log(level, text, table.path, format_list(list(ignored)))


def _contacts_in(table: Table, rows: Iterable[Row]) -> Iterator[_Contact]:
    """Yield the contact in each row, and then those between the events of each link."""
    id_cache: dict[str, DeviceId] = {}
    events: list[tuple[float, bool, DeviceId, DeviceId]] = []
    has_moments = False
    for row in rows:
        if not table.header:
            _read_bare(row)
        time, read = row.number("time"), table.indices.values()
        if not 0 <= time < inf:
            raise row.error("time", "0 or more seconds")
        for column in _COLUMNS[1:]:
            if row.text(column) not in id_cache:
                id_cache[row.text(column)] = _device_id(row, column)
        first, second = id_cache[row.text("id1")], id_cache[row.text("id2")]
        words = {cell.lower() for index, cell in enumerate(row.cells) if index not in read}
        if len(read) == len(_COLUMNS) and words & _EVENTS:
            events.append((time, "down" not in words, first, second))
        else:
            has_moments = True
            yield time, _end(row, time), first, second
        if events and has_moments:
            raise table.error(row.line, "either all rows or none must say up or down")
    yield from _between_events(str(table.path), events)


def _read_bare(row: Row) -> None:
    """Refuse a row without a header unless it can only mean ``t i j``; drop the word CONN."""
    cells = row.cells
    if len(cells) > 4 and cells[1].upper() == "CONN":
        if cells[4].lower() not in _EVENTS:
            raise row.table.error(row.line, f"a link must go up or down, got {cells[4][:40]!r}")
        del cells[5:], cells[1]
    has_label_in_id = any(map(_NUMBER_AND_MORE.match, cells[1:3]))  # such as "2 MED"
    if (
        len(cells) < 3
        or not is_number(cells[0])
        or has_label_in_id
        or any(map(is_number, cells[3:]))
    ):
        cause = f"{' '.join(cells)[:60]!r} is not a time in seconds and two ids"
        raise row.table.error(row.line, f"{cause}; correct it, or {_ADVICE}")


def _end(row: Row, start: float) -> float:
    for column, offset in (("end", 0.0), ("duration", start)):
        if column in row.table.indices:
            if not (end := offset + row.number(column)) >= start:
                raise row.error(column, f"{start - offset:.15g} or more seconds, or inf")
            return end
    return start


def _between_events(
    source: str, events: list[tuple[float, bool, DeviceId, DeviceId]]
) -> Iterator[_Contact]:
    """Yield the contacts between events of (time, goes up, id, id), as the ONE simulator does."""
    up_since: dict[frozenset[DeviceId], _Contact] = {}
    num_idle = 0
    for time, goes_up, first, second in sorted(events, key=lambda event: event[0]):
        link = frozenset([first, second])
        if goes_up:
            up_since.setdefault(link, (time, inf, first, second))
        elif link in up_since:
            yield up_since.pop(link)[0], time, first, second
        else:
            num_idle += 1
    if num_idle:
        text = "%s: skipped %s in which a link goes down that is not up."
        log(WARNING, text, source, format_count(num_idle, "row"))
    yield from up_since.values()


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


def _build_trace(source: str, contacts: Iterable[_Contact]) -> Trace:
    times, devices = array("d"), array("q")
    index_of: dict[DeviceId, int] = {}
    for start, end, *pair in contacts:
        times.extend([start, end])
        devices.extend([index_of.setdefault(id, len(index_of)) for id in pair])
    ids = [id if isinstance(id, str) or id != int(id) else int(id) for id in index_of]
    if len(set(map(str, ids))) < len(ids):
        raise PlanError(f"{source} has an id both as a number and as text. Use one type.")
    check_spelling(source, map(str, ids))
    spans, pairs = np.array(times).reshape(-1, 2), np.array(devices, np.int64).reshape(-1, 2)
    trace = _without_markers(source, Trace(spans[:, 0], spans[:, 1], pairs, ids))
    if not len(trace.starts):
        raise PlanError(f"{source} must have rows with a time and two ids, but has none.")
    if (latest := spans[spans < inf].max()) > _MAX_TIME_S:
        raise PlanError(f"{source} must have times in seconds, got {latest:.0f}. Convert them.")
    return trace


def _without_markers(source: str, trace: Trace) -> Trace:
    """Drop the rows with -1 or -2, by which Bluetooth scans say "nobody" and "a stranger"."""
    negative = {i: str(id) for i, id in enumerate(trace.ids) if re.match(r"-[\d.]+$", str(id))}
    if not negative or not {"-1", "-2"}.issuperset(negative.values()):
        return trace
    is_kept = ~np.isin(trace.pairs, list(negative)).any(axis=1)
    skipped = format_count(f"{np.count_nonzero(~is_kept):,}", "row")
    markers = " or ".join(sorted(negative.values()))
    log(WARNING, "%s: skipped %s with the id %s, which is no device.", source, skipped, markers)
    devices = [index for index in range(len(trace.ids)) if index not in negative]  # also lone ones
    pairs = np.searchsorted(devices, trace.pairs[is_kept])
    return Trace(trace.starts[is_kept], trace.ends[is_kept], pairs, [trace.ids[i] for i in devices])


def _third_is_not_id(trace: Trace) -> bool:
    """Guess whether the third column is a time (``i j t``) or an edge weight, and not an id."""
    numbers = np.array([parse_number(str(id))[0] for id in trace.ids])
    if np.isnan(numbers).any():
        return False
    first, (second, third) = trace.starts, numbers[trace.pairs.T]
    if (np.diff(third) >= 0).all() and (np.diff(first) < 0).any():
        return True
    # Both id columns draw from the same devices, so their values should overlap.
    is_first_alike = np.isin(first, second).mean() > np.isin(third, second).mean() + 0.25
    num_second, num_third = len(np.unique(second)), len(np.unique(third))
    is_apart = third.min() > second.max() + 1 or 2 * num_third <= num_second
    return (is_first_alike and is_apart) or num_third > 4 * len(np.union1d(first, second))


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
