"""Parses a simulated network's latency matrix, in the formats of public data sets.

A zero, a negative number, ``NaN`` or an empty cell gets the value of the opposite direction, or
else the median, with a warning. A run uses the first nodes of the matrix, and is refused if there
are too few. A node's latency to the server is half its latency to the previous node. See
docs/reference/files.md.

If the names of rows and columns differ, the rows are the nodes. The diagonal may have ``inf`` or
``NaN``. If only spaces separate the cells, none may be empty, and names such as "Hospital 1" need
quotes.
"""

from __future__ import annotations

import re
from itertools import chain
from logging import WARNING
from math import comb, inf, nan
from os import PathLike
from unicodedata import normalize

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.support.logs import log, sanitize
from flwr_gossip.server_free.support.tables import (
    ERROR_CELL,
    Row,
    Table,
    decimal_marks,
    is_number,
    is_total,
    parse_number,
)

from .distributions import Floats

UNITS = {"rtt-ms": 0.5e-3, "rtt-s": 0.5, "one-way-ms": 1e-3, "one-way-s": 1.0}
"""The meaning of a file's numbers -> the factor that makes them seconds for one way."""

MAX_BYTES = 1 << 26
"""Enough for about 3,000 nodes."""

_MISSING = frozenset(
    ["", "-", "--", "\u2013", "\u2014", "x", "\u00d7", "na", "n/a", "#n/a", "nan", "null", "none"]
)
_STATED_UNITS = UNITS | {"rtt-us": 0.5e-6, "one-way-us": 1e-6, "rtt-ns": 0.5e-9, "one-way-ns": 1e-9}
_WAYS = {"rtt": r"\b(rtts?|round\W*trips?|pings?)\b", "one-way": r"\bone\W*way\b"}
_SCALED = (
    r"\b(half|halved|divided|doubled|tenths)\b|[½÷]"
    r"|[a-z)\]] ?(/ ?2|[*\u00d7] ?0?\.5)\b|\.5 ?[*x\u00d7]"
)
"""After "RTT/2" or "half the ping", the word for the way does not say what the numbers are."""

_ASIDES = (
    r"\b(avg|average|mean|median|min|max|p\d+|ipv\d|matrix|values|are"
    r"|http/\d|(first|second) half)\b ?"
)
"""Words that say nothing about the unit, but would hide it, as in "rtt_p50_ms"."""

# Most names of units are also words, or parts of them: "U.S.", "MS Azure", "every 10 seconds". So
# they count only where a unit stands: in brackets, at the start of a phrase, or after the quantity.
_BEFORE = (
    r"(^[#\"]?|(?<!\w)[(\[]|[,:=]|\bin "
    r"|\b(rtts?|ping|trip|way|times|latency|latencies|delays?) ?\W|time ) ?"
)
_LAST = r"(?=\.? ?([)\],;:\"]|$))"
_TIMES = {
    "s": rf"{_BEFORE}(sec(ond)?s\b|(?-i:sec|s)\s|(sec|s){_LAST})",
    "ms": rf"(?<!\d )\b((?-i:ms)|msecs?|milliseconds)\b|{_BEFORE}ms({_LAST}| between| rtt)",
    "us": rf"(?<!\d )(\bµs(ec)?|\busecs?|\bmicroseconds)\b|{_BEFORE}(?-i:us){_LAST}",
    "ns": rf"(?<!\d )\b(nsecs?|nanoseconds)\b|{_BEFORE}(?-i:ns){_LAST}",
}
_MARKDOWN_RULE = re.compile(r"(?=.*\|)(?=.*(---|:-|-:))[-:| ]+")
_PAIR_COLUMNS = re.compile(
    r"(from|src|source|sender)\b.*,(to|dst|dest|destination|target|receiver)\b"
)
_NEEDED = (
    "expected a matrix with one row and one column for each node, not JSON or a list of pairs "
    "(pivot_table of pandas makes one from pairs)"
)
_IMPLAUSIBLE_S = 5.0


def read_latencies(path: str | PathLike[str], unit: str | None = None) -> Floats:
    """Read a square matrix of latencies, for ``Network(latency_s=...)``.

    Row i and column j have the time from node i to node j. The rows and the columns may have names.
    A zero, a negative number, an empty cell or a word such as ``NaN`` is a missing measurement. It
    is replaced by that of the opposite direction, or else by the median, with a warning. The
    diagonal is ignored. If the names of rows and columns differ, the rows are the nodes.

    Parameters
    ----------
    path : str or path
    unit : str, optional
        ``"rtt-ms"`` or ``"rtt-s"`` for round-trip times, which are halved, or ``"one-way-ms"`` or
        ``"one-way-s"``. It is needed unless the file states both the unit and the way in its first
        cell, a title or a comment, such as ``RTT (ms)``.

    Returns
    -------
    (n, n) float64
        Seconds for one way, [sender, receiver].

    Raises
    ------
    PlanError
        If the file is invalid, or if the unit is unknown or contradicts the file.
    """
    if unit is not None and unit not in UNITS:
        raise PlanError(
            f"the unit of the latencies must be one of {', '.join(UNITS)}, got {unit!r}."
        )
    lines = _without_markdown(re.split(r"\r\n?|\n", read_text(path, MAX_BYTES)))
    table = Table(path, re.sub(r"(?<=\d) (?=m?s\b)", "", "\n".join(lines)))  # "21 ms" is one cell
    header, rows = _header_and_rows(table)
    if _are_pairs(header, rows):
        raise PlanError(f"{path} has a pair of nodes in each line; {_NEEDED}.")
    heading = lines[: (header or rows[0]).line - 1]
    if header and len(header.cells) == len(rows[0].cells) and _has_names(header, rows):
        heading.append(header.cells[0])
    unit = _unit(path, "\n".join(heading), unit)
    seconds = _values(table, _square(header, rows), unit.rpartition("-")[2]) * _STATED_UNITS[unit]
    if len(seconds) == 3 and (seconds[2, 2] > np.nan_to_num(seconds[:, :2])).all():
        text = "%s is read as a matrix, but its largest numbers suggest three pairs; %s."
        log(WARNING, text, path, _NEEDED)
    np.fill_diagonal(seconds, nan)
    if np.isnan(seconds).all():
        raise PlanError(f"{path} has no latency above 0 between two nodes.")
    median_s = float(np.nanmedian(seconds))
    if median_s > _IMPLAUSIBLE_S:
        text = "As %s, the median latency in %s is %.0f s for one way. Check the unit."
        log(WARNING, text, unit, path, median_s)
    return _completed(path, seconds, median_s)


def _completed(path: str | PathLike[str], seconds: Floats, median_s: float) -> Floats:
    """Return the matrix with a value for each missing one, and with zeros on its diagonal."""
    size = len(seconds)
    num_missing = int(np.isnan(seconds).sum()) - size
    mirrored = np.where(np.isnan(seconds), seconds.T, seconds)
    np.fill_diagonal(mirrored, 0.0)
    num_unknown = int(np.isnan(mirrored).sum())
    if num_missing:
        text = (
            "%s lacks %d of %d latencies: %d are taken from the opposite direction, and %d are "
            "the median, %.3g ms for one way."
        )
        counts = num_missing, size * (size - 1), num_missing - num_unknown, num_unknown
        log(WARNING, text, path, *counts, 1000 * median_s)
    return np.where(np.isnan(mirrored), median_s, mirrored)


def _unit(path: str | PathLike[str], heading: str, unit: str | None) -> str:
    """Return the unit that the user or the file states."""
    words = re.sub(r"[_ \t]+", " ", heading)
    words = re.sub(_ASIDES, "", words, flags=re.I)
    ways = [way for way, pattern in _WAYS.items() if re.search(pattern, words, re.I)]
    if ways != ["one-way"] and re.search(_SCALED, words, re.I):
        ways = []
    times = [time for time, pattern in _TIMES.items() if re.search(pattern, words, re.I | re.M)]
    if unit is None:
        if len(ways) == len(times) == 1:
            return f"{ways[0]}-{times[0]}"
        raise PlanError(
            f"{path} does not say whether it has round-trip or one-way times, and in which unit. "
            f"Give one of {', '.join(UNITS)} as --latency-unit, or in Python as unit."
        )
    way, _, time = unit.rpartition("-")
    if (ways and way not in ways) or (times and time not in times):
        stated = " and ".join(ways + times)
        raise PlanError(f"the unit is {unit}, but {path} says {stated}; correct one of them.")
    return unit


def _values(table: Table, rows: list[Row], time: str) -> Floats:
    """Return the numbers, NaN for missing ones. A cell may end with the unit ``time``."""
    texts = [[cell.removesuffix(time).strip() for cell in row.cells] for row in rows]
    marks = decimal_marks(chain.from_iterable(texts))
    values = np.full((len(rows), len(rows)), nan)
    for sender, row in enumerate(rows):
        for receiver, text in enumerate(texts[sender]):
            value = inf if text == "\u221e" else parse_number(text)[0]
            if text.casefold() in _MISSING or (sender == receiver and abs(value) == inf):
                continue
            if abs(value) < inf:
                allowed = table.ambiguity(text, marks=marks)
            else:
                allowed = f"a finite number of {time}, or 0 if it is missing"
            if allowed:
                raise PlanError(
                    f"{table.path}, line {row.line}, latency to node {receiver}: "
                    f"got {row.cells[receiver][:40]!r}, expected {allowed}."
                )
            values[sender, receiver] = value if value > 0 else nan
    return values


# --- finding the matrix among titles and names --------------------------------------------------


def _without_markdown(lines: list[str]) -> list[str]:
    """Return a Markdown table without its markup, and the text around it as comments."""
    if not any(map(_MARKDOWN_RULE.fullmatch, lines)):
        return lines
    return [
        re.sub(r"^\||\|$|[*`]", "", line.strip())
        if "|" in line and not _MARKDOWN_RULE.fullmatch(line)
        else f"# {line}"
        for line in lines
    ]


def _header_and_rows(table: Table) -> tuple[Row | None, list[Row]]:
    """Return the names of the columns, if there are any, and the rows. Names may be numbers."""
    rows = list(table)
    first = next((index for index, row in enumerate(rows) if _has_values(row)), None)
    if first is None:
        raise PlanError(f"{table.path} has no line of numbers; {_NEEDED}.")
    # Above the first numbers may be titles, the names of the columns, and rows without any value.
    start, width = first, len(rows[first].cells)
    while start and len(rows[start - 1].cells) == width and _is_blank(rows[start - 1]):
        start -= 1
    named = [index for index in range(start) if _may_be_header(rows[index], width)]
    top, *below = rows = _trimmed(rows[named[-1] if named else first :])
    if named or (_counts_up(top.cells) and len(below) == len(top.cells)):
        return top, below
    corner, *names = top.cells
    is_like_column = sorted(names) == sorted(row.cells[0] for row in below)
    is_value = is_number(corner) or ERROR_CELL.fullmatch(corner) or corner == "\u221e"
    if corner.casefold() == "nan" and not _counts_up(names):  # the start of a diagonal of NaN?
        is_value = all(row.cells[i : i + 1] == [corner] for i, row in enumerate(rows))
    if is_value or not (below and is_like_column and all(map(str.isdigit, names))):
        return None, rows
    if corner.casefold() in _MISSING and not _counts_up(names):
        advice = "Write 'node' into its first cell, or 0 if it is a row of latencies"
        raise table.error(top.line, f"this may be the numbers of the nodes, or latencies. {advice}")
    return top, below


def _is_time(cell: str) -> bool:
    if cell.count(".") == 3:  # an IP address, which may look like groups of thousands
        return False
    return is_number(cell.removesuffix("s").removesuffix("m").strip())


def _has_values(row: Row) -> bool:
    """Return whether at least half of a line is numbers, unlike a title with a date."""
    cells = [cell for cell in row.cells if cell.casefold() not in _MISSING]
    numbers = sum(map(_is_time, cells))
    return len(row.cells) > 1 and numbers > 0 and 2 * numbers >= len(cells)


def _is_blank(row: Row) -> bool:
    return all(cell.casefold() in _MISSING for cell in row.cells[1:])


def _may_be_header(row: Row, width: int) -> bool:
    # R writes no cell above the names of the rows.
    return len(row.cells) in (width - 1, width) and 2 * sum(map(bool, row.cells)) > width - 1


def _trimmed(rows: list[Row]) -> list[Row]:
    """Return the rows without the empty columns that a spreadsheet leaves around a table."""
    filled = {i for row in rows for i, cell in enumerate(row.cells) if cell}
    return [Row(row.table, row.line, row.cells[min(filled) : max(filled) + 1]) for row in rows]


def _counts_up(cells: list[str]) -> bool:
    return any(cells == [str(first + i) for i in range(len(cells))] for first in (0, 1))


def _keys(names: list[str]) -> list[str]:
    return [normalize("NFKC", name.casefold()) for name in names]  # also for no-break spaces


def _are_pairs(header: Row | None, rows: list[Row]) -> bool:
    """Return whether the rows are a list of node pairs, which may happen to be square."""
    if header and _PAIR_COLUMNS.match(",".join(header.cells[:2]).casefold().replace("_", " ")):
        return not _has_names(header, rows)
    diagonal = {tuple(row.cells[i : i + 1]) for i, row in enumerate(rows)}
    pairs = {tuple(row.cells[:2]) for row in rows}
    nodes = {node for pair in pairs for node in pair}
    if len(diagonal) == 1 or len(pairs) < len(rows) or len(nodes) < 3:
        return False
    links = {frozenset(pair) for pair in pairs if len(set(pair)) == 2}
    return len(links) == comb(len(nodes), 2)


def _has_names(header: Row | None, rows: list[Row]) -> bool:
    """Return whether the first column has the names of the rows."""
    names = [row.cells[0] for row in rows]
    are_words = not any(map(_is_time, names)) and not _MISSING.issuperset(_keys(names))
    may_be_names = bool(header) or _counts_up(names)
    return are_words or (may_be_names and len(rows[0].cells) == len(rows) + 1)


def _square(header: Row | None, rows: list[Row]) -> list[Row]:
    """Return the rows without their names, and with the columns in the order of the rows."""
    table, has_names = rows[0].table, _has_names(header, rows)
    names = _keys([row.cells[0] for row in rows])
    if has_names and table.separator == " " and len(set(names)) < len(names):
        raise table.error(
            rows[0].line, f'names with a space need quotes here, as in "Site 1"; {_NEEDED}'
        )
    for row in rows:
        if has_names and is_total(row.cells[0]):
            raise table.error(row.line, f"{row.cells[0]!r} is no node; delete or rename this row")
    width, expected = len(rows), f"the matrix has {len(rows)} rows"
    if header and has_names:
        width = len(rows[0].cells) - 1
        expected = f"line {rows[0].line} has {width}"
    for row in rows:
        if (count := len(row.cells) - has_names) != width:
            raise table.error(row.line, f"{count} values, but {expected}; {_NEEDED}")
    rows = [Row(table, row.line, row.cells[has_names:]) for row in rows]
    return _by_name(header, rows, names) if header and has_names else rows


def _by_name(header: Row, rows: list[Row], names: list[str]) -> list[Row]:
    """Return the cell for each pair of the rows' names; an empty one if a name has no column."""
    table, titles, width = header.table, _keys(header.cells), len(rows[0].cells)
    columns = titles[-width:]
    if columns == names:
        return rows
    unmatched = set(columns) ^ set(names)
    differences = (
        sanitize(", ".join(map(repr, sorted(unmatched))), 200) or "a name that is used twice"
    )
    has_repeats = len(set(names)) < len(names) or len(set(columns)) < width
    # A node's name in the corner means that the rows lack a cell, and nothing says which.
    is_shifted = len(titles) > width and titles[0] in unmatched
    if has_repeats or is_shifted or "" in names or len(set(columns) - unmatched) < 2:
        cause = f"the names of the columns and of the rows differ in {differences}"
        raise table.error(header.line, f"{cause}; {_NEEDED}")
    if unmatched:
        text = "%s has only a row or only a column for %s. Its %d rows are taken as the nodes."
        log(WARNING, text, table.path, differences, len(rows))
    for row in rows:
        by_column = dict(zip(columns, row.cells, strict=True))
        row.cells = [by_column.get(name, "") for name in names]
    return rows
