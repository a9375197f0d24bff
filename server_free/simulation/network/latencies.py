"""Read a matrix of latencies as public data sets have it; docs/files.md shows the format.

A zero, a negative number, ``NaN`` or an empty cell gets the value of the opposite direction, or
else the median, with a warning. A run uses the first nodes of the matrix, and is refused if there
are too few. A node's latency to the server is half of that to the previous node.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from logging import WARNING
from math import inf, nan
from os import PathLike
from typing import NamedTuple
from unicodedata import normalize

import numpy as np

from ...errors import PlanError
from ...files import read_saved_text
from ...support.logs import log
from ...support.tables import (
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

_MISSING = frozenset(["", "-", "\u2013", "\u2014", "na", "n/a", "#n/a", "nan", "null", "none"])
_WAYS = {"rtt": r"\b(rtts?|round ?trips?|pings?)\b", "one-way": r"\bone ?way\b"}
_TIMES = {"ms": r"\b(ms|msec|milliseconds)\b", "s": r"\b(s|sec|seconds)\b"}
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


def read_latencies(path: str | PathLike[str], unit: str | None = None) -> Floats:
    """Read a square matrix of latencies, for ``Network(latency_s=...)``.

    Row i and column j have the time from node i to node j. The rows and the columns may have names.
    A zero, a negative number, an empty cell or a word such as ``NaN`` is a missing measurement. It
    is replaced by that of the opposite direction, or else by the median, with a warning. The
    diagonal is ignored.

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
        raise PlanError(f"the unit of the latencies is {unit!r}, allowed are {', '.join(UNITS)}.")
    layout = _layout(path, read_saved_text(path, MAX_BYTES))
    unit = _unit(path, layout.heading, unit)
    seconds = _values(path, layout, unit.rpartition("-")[2]) * UNITS[unit]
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


def _unit(path: str | PathLike[str], heading: str, given: str | None) -> str:
    """Return the one of ``UNITS`` that the user or the file states."""
    words = re.sub(r"[^a-z'\u2019]+", " ", heading.casefold())
    ways = [way for way, pattern in _WAYS.items() if re.search(pattern, words)]
    # The s of "Seattle's" is no unit.
    words = re.sub(r"['\u2019]\w+", "", words)
    times = [time for time, pattern in _TIMES.items() if re.search(pattern, words)]
    if given is None:
        if len(ways) == len(times) == 1:
            return f"{ways[0]}-{times[0]}"
        raise PlanError(
            f"{path} does not say whether it has round-trip or one-way times, and in which unit. "
            f"Give one of {', '.join(UNITS)} as --latency-unit, or in Python as unit."
        )
    way, _, time = given.rpartition("-")
    if (ways and way not in ways) or (times and time not in times):
        stated = " and ".join(ways + times)
        raise PlanError(f"the unit is {given}, but {path} says {stated}; correct one of them.")
    return given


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
            allowed = ""
            if not -inf < value < inf:
                allowed = f"a finite number of {time}, or 0 if it is missing"
            elif unclear and marks != {unclear[1]}:
                thousands = text.replace(unclear[1], "")
                allowed = f"an unambiguous number: {thousands} or, with decimals, {text}0"
            if allowed:
                raise PlanError(
                    f"{path}, line {row.number}, latency to node {receiver}: "
                    f"{row.cells[receiver][:40]!r}, allowed: {allowed}."
                )
            values[sender, receiver] = value if value > 0 else nan
    return values


# --- finding the matrix among titles and names --------------------------------------------------


def _layout(path: str | PathLike[str], text: str) -> _Layout:
    lines = list(enumerate(re.split(r"\r\n?|\n", text), start=1))
    content = [(n, line) for n, line in lines if line.strip() and not COMMENT.match(line)]
    separator = max(SEPARATORS, key=lambda one: _num_numbers(content[-5:], one))
    split = [_Line(number, split_cells(line, separator)) for number, line in content]
    split = [line for line in split if any(line.cells)]
    first = next((line for line in split if _has_values(line)), None)
    if first is None:
        raise PlanError(f"{path} has no line of numbers; needed is a square matrix of latencies.")

    # Above the first numbers may be titles, the names of the columns, and rows without any value.
    start, width = split.index(first), len(first.cells)
    while start and len(split[start - 1].cells) == width and _is_blank(split[start - 1]):
        start -= 1
    named = [i for i in range(start) if _may_be_header(split[i], width)]
    start = named[-1] if named else split.index(first)
    header, rows = _header_and_rows(path, _trimmed(split[start:]), has_header=bool(named))

    has_corner = header is not None and len(header.cells) > len(rows)
    heading = [line for _, line in lines[: split[start].number - 1]]
    heading += header.cells[:1] if header and has_corner else []
    return _Layout(_square(path, header, rows), " ".join(heading), separator)


def _num_numbers(lines: list[tuple[int, str]], separator: str) -> int:
    return sum(_is_time(cell) for _, line in lines for cell in split_cells(line, separator))


def _is_time(cell: str) -> bool:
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
    used = [place for line in lines for place, cell in enumerate(line.cells) if cell]
    return [_Line(line.number, line.cells[min(used) : max(used) + 1]) for line in lines]


def _header_and_rows(
    path: str | PathLike[str], lines: list[_Line], has_header: bool
) -> tuple[_Line | None, list[_Line]]:
    """Return the names of the columns, if there are any, and the rows. Names may be numbers."""
    top, below = lines[0], lines[1:]
    if has_header or (_counts_up(top.cells) and len(below) == len(top.cells)):
        return top, below
    corner, names = top.cells[0], top.cells[1:]
    is_like_column = sorted(names) == sorted(line.cells[0] for line in below)
    is_value = is_number(corner) or ERROR_CELL.fullmatch(corner)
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
    return [normalize("NFC", name.casefold()) for name in names]


def _square(path: str | PathLike[str], header: _Line | None, rows: list[_Line]) -> list[_Line]:
    """Return the rows without their names, and with the columns in the order of the rows."""
    size, names = len(rows), [row.cells[0] for row in rows]
    are_words = not any(_is_time(name) or name.casefold() in _MISSING for name in names)
    may_be_names = bool(header) or _counts_up(names)
    has_names = are_words or (may_be_names and len(rows[0].cells) == size + 1)
    for row in rows:
        if len(row.cells) != size + has_names:
            raise PlanError(
                f"{path}, line {row.number}: {len(row.cells) - has_names} values, but the matrix "
                f"has {size} rows; needed is one row and one column for each node."
            )
    places = list(range(has_names, size + has_names))
    if header and has_names:
        names, columns = _keys(names), _keys(header.cells[-size:])
        if columns != names:
            if len(set(names)) < size or sorted(columns) != sorted(names):
                odd = min(set(columns) ^ set(names), default="a name that is used twice")
                raise PlanError(
                    f"{path}, line {header.number}: the columns and the rows must have the same "
                    f"names, but they differ in {odd[:40]!r}."
                )
            places = [1 + columns.index(name) for name in names]
    return [_Line(row.number, [row.cells[place] for place in places]) for row in rows]
