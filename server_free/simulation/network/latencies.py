"""Parses a simulated network's latency matrix, in the formats of public data sets.

A zero, a negative number, ``NaN`` or an empty cell gets the value of the opposite direction, or
else the median, with a warning. A run uses the first nodes of the matrix, and is refused if there
are too few. A node's latency to the server is half its latency to the previous node. See
docs/reference/files.md.

If the names of rows and columns differ, the rows are the nodes. The diagonal may have ``inf`` or
``NaN``. If only spaces separate the cells, none may be empty, and names such as "Hospital 1" need
quotes, or two spaces between all cells.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from logging import WARNING
from math import comb, inf, nan
from os import PathLike
from typing import NamedTuple
from unicodedata import normalize

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_saved_text
from flwr_gossip.server_free.support.logs import log, sanitize
from flwr_gossip.server_free.support.tables import (
    AMBIGUOUS,
    COMMENT,
    ERROR_CELL,
    SEPARATORS,
    is_number,
    parse_number,
    split_cells,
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
    "us": rf"(?<!\d )(\bµs(ec)?|\\xb5s|\busecs?|\bmicroseconds)\b|{_BEFORE}(?-i:us){_LAST}",
    "ns": rf"(?<!\d )\b(nsecs?|nanoseconds)\b|{_BEFORE}(?-i:ns){_LAST}",
}
_MARKDOWN_RULE = re.compile(r"(?=.*\|)(?=.*(---|:-|-:))[-:| ]+")
_ONE_VALUE = re.compile(r"[^\s,;|]*(,[\d.]+)?(\s?[mun]?s)?")
_NUMBERED_ROWS = re.compile(r"^ *([^\W\d]+) 1 .*\n *\1 2 ", re.M)
_PAIR_COLUMNS = re.compile(
    r"(from|src|source|sender)\b.*,(to|dst|dest|destination|target|receiver)\b"
)
_NEEDED = (
    "expected a matrix with one row and one column for each node, not JSON or a list of pairs "
    "(pivot_table of pandas makes one from pairs)"
)
_IMPLAUSIBLE_S = 5.0


class _Line(NamedTuple):
    number: int
    cells: list[str]


@dataclass(frozen=True, slots=True)
class _Layout:
    """The cells with the values, by sender and receiver, and the text above them."""

    rows: list[_Line]
    heading: str
    separator: str
    has_header: bool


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
    layout = _layout(path, read_saved_text(path, MAX_BYTES))
    unit = _unit(path, layout.heading, unit)
    seconds = _values(path, layout, unit.rpartition("-")[2]) * _STATED_UNITS[unit]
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


def _values(path: str | PathLike[str], layout: _Layout, time: str) -> Floats:
    """Return the numbers, NaN for missing ones. A cell may end with the unit ``time``."""
    texts = [[cell.removesuffix(time).strip() for cell in row.cells] for row in layout.rows]
    clear = (text for row in texts for text in row if not AMBIGUOUS.fullmatch(text))
    marks = {parse_number(text)[1] for text in clear} - {""}
    if not marks and layout.separator != ";":  # semicolons usually come with decimal commas
        marks = {"."}
    values = np.full((len(texts), len(texts)), nan)
    for sender, row in enumerate(layout.rows):
        for receiver, text in enumerate(texts[sender]):
            if text.casefold() in _MISSING:
                continue
            value, unclear = parse_number(text)[0], AMBIGUOUS.fullmatch(text)
            if sender == receiver and (abs(value) == inf or text == "\u221e"):
                continue
            allowed = ""
            if not -inf < value < inf:
                allowed = f"a finite number of {time}, or 0 if it is missing"
            elif unclear and marks != {unclear[1]}:
                thousands = text.replace(unclear[1], "")
                allowed = f"an unambiguous number: {thousands} or, with decimals, {text}0"
            if allowed:
                raise PlanError(
                    f"{path}, line {row.number}, latency to node {receiver}: "
                    f"got {row.cells[receiver][:40]!r}, expected {allowed}."
                )
            values[sender, receiver] = value if value > 0 else nan
    return values


# --- finding the matrix among titles and names --------------------------------------------------


def _layout(path: str | PathLike[str], text: str) -> _Layout:
    lines = list(enumerate(re.split(r"\r\n?|\n", text), start=1))
    content = [(n, line) for n, line in lines if line.strip() and not COMMENT.match(line)]
    content = _without_markdown(content)
    # Commas and spaces come last, since they also occur in cells: "21,5" and "Hospital 1".
    even = [sep for sep in (";", "|", "\t", ",", "  ") if _splits_evenly(content[-2:], sep)]
    likeliest = max(SEPARATORS, key=lambda sep: _num_numbers(content[-5:], sep))
    layouts, errors = [], []
    for separator in dict.fromkeys([*even[:1], likeliest]):  # a file may mix spaces and tabs
        try:
            if separator == " " and (name := _NUMBERED_ROWS.search(text)):
                raise PlanError(
                    f'{path} has spaces between its cells, so write "{name[1]} 1" in quotes.'
                )
            layouts.append(_split_layout(path, lines, content, separator))
        except PlanError as error:
            errors.append(error)
    if not layouts:
        raise errors[0]
    # A header with another separator looks like a title, but it gives the order of the columns.
    return max(layouts, key=lambda layout: layout.has_header)


def _splits_evenly(lines: list[tuple[int, str]], separator: str) -> bool:
    """Return whether two rows get equal widths, with no other separator left in their values."""
    rows = [split_cells(line, separator)[1:] for _, line in lines]
    is_clean = all(_ONE_VALUE.fullmatch(cell) for row in rows for cell in row)
    return is_clean and all(rows) and len(set(map(len, rows))) == 1


def _split_layout(
    path: str | PathLike[str],
    lines: list[tuple[int, str]],
    content: list[tuple[int, str]],
    separator: str,
) -> _Layout:
    if separator == " ":  # "21 ms" is one cell
        content = [(n, re.sub(r"(?<=\d)\s+(?=m?s(\s|$))", "", line)) for n, line in content]
    split = [_Line(number, split_cells(line, separator)) for number, line in content]
    split = [line for line in split if any(line.cells)]
    first = next((line for line in split if _has_values(line)), None)
    if first is None:
        raise PlanError(f"{path} has no line of numbers; {_NEEDED}.")

    # Above the first numbers may be titles, the names of the columns, and rows without any value.
    start, width = split.index(first), len(first.cells)
    while start and len(split[start - 1].cells) == width and _is_blank(split[start - 1]):
        start -= 1
    named = [i for i in range(start) if _may_be_header(split[i], width)]
    start = named[-1] if named else split.index(first)
    header, rows = _header_and_rows(path, _trimmed(split[start:]), has_header=bool(named))
    if _are_pairs(header, rows):
        raise PlanError(f"{path} has a pair of nodes in each line; {_NEEDED}.")

    has_corner = header is not None and len(header.cells) == len(rows[0].cells)
    has_corner = has_corner and _has_names(header, rows)
    heading = [line for _, line in lines[: split[start].number - 1]]
    heading += header.cells[:1] if header and has_corner else []
    return _Layout(_square(path, header, rows), "\n".join(heading), separator, bool(header))


def _without_markdown(lines: list[tuple[int, str]]) -> list[tuple[int, str]]:
    """Return the rows of a Markdown table without their borders; any other file as it is."""
    rules = {number for number, line in lines if _MARKDOWN_RULE.fullmatch(line)}
    if not rules:
        return lines
    return [
        (number, re.sub(r"^\||\|$|[*`]", "", line.strip()))
        for number, line in lines
        if "|" in line and number not in rules
    ]


def _num_numbers(lines: list[tuple[int, str]], separator: str) -> int:
    return sum(_is_time(cell) for _, line in lines for cell in split_cells(line, separator))


def _is_time(cell: str) -> bool:
    if cell.count(".") == 3:  # an IP address, which may look like groups of thousands
        return False
    return is_number(cell.removesuffix("s").removesuffix("m").strip())


def _has_values(line: _Line) -> bool:
    """Return whether at least half of a line is numbers, unlike a title with a date."""
    cells = [cell for cell in line.cells if cell.casefold() not in _MISSING]
    numbers = sum(map(_is_time, cells))
    return len(line.cells) > 1 and numbers > 0 and 2 * numbers >= len(cells)


def _is_blank(line: _Line) -> bool:
    return all(cell.casefold() in _MISSING for cell in line.cells[1:])


def _may_be_header(line: _Line, width: int) -> bool:
    # R writes no cell above the names of the rows.
    return len(line.cells) in (width - 1, width) and 2 * sum(map(bool, line.cells)) > width - 1


def _trimmed(lines: list[_Line]) -> list[_Line]:
    """Return the lines without the empty columns that a spreadsheet leaves around a table."""
    filled = {i for line in lines for i, cell in enumerate(line.cells) if cell}
    table = slice(min(filled), max(filled) + 1)
    return [_Line(line.number, line.cells[table]) for line in lines]


def _header_and_rows(
    path: str | PathLike[str], lines: list[_Line], has_header: bool
) -> tuple[_Line | None, list[_Line]]:
    """Return the names of the columns, if there are any, and the rows. Names may be numbers."""
    top, below = lines[0], lines[1:]
    if has_header or (_counts_up(top.cells) and len(below) == len(top.cells)):
        return top, below
    corner, names = top.cells[0], top.cells[1:]
    is_like_column = sorted(names) == sorted(line.cells[0] for line in below)
    is_value = is_number(corner) or ERROR_CELL.fullmatch(corner) or corner == "\u221e"
    if corner.casefold() == "nan" and not _counts_up(names):  # the start of a diagonal of NaN?
        is_value = all(line.cells[i : i + 1] == [corner] for i, line in enumerate(lines))
    if is_value or not (is_like_column and all(name.isdigit() for name in names)):
        return None, lines
    if corner.casefold() in _MISSING and not _counts_up(names):
        raise PlanError(
            f"{path}, line {top.number}: this may be the numbers of the nodes, or latencies. Write "
            "'node' into its first cell, or 0 if it is a row of latencies."
        )
    return top, below


def _counts_up(cells: list[str]) -> bool:
    return any(cells == [str(first + i) for i in range(len(cells))] for first in (0, 1))


def _keys(names: list[str]) -> list[str]:
    return [normalize("NFKC", name.casefold()) for name in names]  # also for no-break spaces


def _are_pairs(header: _Line | None, rows: list[_Line]) -> bool:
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


def _has_names(header: _Line | None, rows: list[_Line]) -> bool:
    """Return whether the first column has the names of the rows."""
    names = [row.cells[0] for row in rows]
    are_words = not any(map(_is_time, names)) and not _MISSING.issuperset(_keys(names))
    may_be_names = bool(header) or _counts_up(names)
    return are_words or (may_be_names and len(rows[0].cells) == len(rows) + 1)


def _square(path: str | PathLike[str], header: _Line | None, rows: list[_Line]) -> list[_Line]:
    """Return the rows without their names, and with the columns in the order of the rows."""
    has_names = _has_names(header, rows)
    width, expected = len(rows), f"the matrix has {len(rows)} rows"
    if header and has_names:
        width = len(rows[0].cells) - 1
        expected = f"line {rows[0].number} has {width}"
    for row in rows:
        if len(row.cells) != width + has_names:
            raise PlanError(
                f"{path}, line {row.number}: {len(row.cells) - has_names} values, but {expected}; "
                f"{_NEEDED}."
            )
    if header and has_names:
        return _by_name(path, header, rows, width)
    return [_Line(row.number, row.cells[has_names:]) for row in rows]


def _by_name(
    path: str | PathLike[str], header: _Line, rows: list[_Line], width: int
) -> list[_Line]:
    """Return the cell for each pair of the rows' names; an empty one if a name has no column."""
    names = _keys([row.cells[0] for row in rows])
    titles = _keys(header.cells)
    columns = titles[-width:]
    if columns == names:
        return [_Line(row.number, row.cells[1:]) for row in rows]
    unmatched = set(columns) ^ set(names)
    differences = (
        sanitize(", ".join(map(repr, sorted(unmatched))), 200) or "a name that is used twice"
    )
    has_repeats = len(set(names)) < len(names) or len(set(columns)) < width
    # A node's name in the corner means that the rows lack a cell, and nothing says which.
    is_shifted = len(titles) > width and titles[0] in unmatched
    if has_repeats or is_shifted or "" in names or len(set(columns) - unmatched) < 2:
        raise PlanError(
            f"{path}, line {header.number}: the names of the columns and of the rows differ in "
            f"{differences}; {_NEEDED}."
        )
    if unmatched:
        text = "%s has only a row or only a column for %s. Its %d rows are taken as the nodes."
        log(WARNING, text, path, differences, len(rows))
    by_column = [dict(zip(columns, row.cells[1:], strict=True)) for row in rows]
    return [
        _Line(row.number, [cells.get(name, "") for name in names])
        for row, cells in zip(rows, by_column, strict=True)
    ]
