"""The reader for all of users' tables: networks, traces, edge lists, latencies and losses.

Such files come from spreadsheets and scripts in any locale, so :class:`Table` finds the header, the
separator and the decimal mark. A file that can be read in two ways is a ``PlanError`` with the line
and the cause. docs/reference/files.md lists the forms.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice, product
from math import isnan, nan
from os import PathLike

from flwr_gossip.server_free.errors import PlanError

from .logs import sanitize

_SEPARATORS = (",", ";", "\t", "|", " ")
_MAX_TITLE_LINES = 1_000
_MAX_LINE_LENGTH = 100_000  # of a header, and of the last lines, which show the separator

# A spreadsheet's errors are in capitals in every language. It shows ### if a column is too narrow.
ERROR_CELL = re.compile(r'#[¡¿]?(?:[^\W\da-z]|\.|/0?){2,}[!?]?|##+(?="?[,;\t|]"?\d)')
_FURTHER_CELLS = r"\s*[,;\t|]|\s+[\d#]\S*(\s+[\d#]|\s*$)"
_COMMENT = re.compile(rf'\s*"?(?!(?:{ERROR_CELL.pattern})"?({_FURTHER_CELLS}))#')
_REMARK = re.compile(r"\s#\s.*|^%.*")  # a further kind of comment in a table without a header
_SHIFTED = re.compile(r"[-+.]?\d|inf|seed=")  # the start of a cell that a stray comma split off
_TWO_NUMBERS = re.compile(r"(^| )[\d.,]+ +[\d.,]+( |$)")
_LINE = re.compile(r"([^\r\n]*)(?:\r\n?|\n|$)")
_AMBIGUOUS = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}")
_GROUPED = re.compile(r"[-+]?[1-9]\d{0,2}([.,'\u2019\s])\d{3}(\1\d{3})*((?!\1)[.,]\d+)?")


@dataclass(slots=True)
class Row:
    """A row of a table, with its line number, counted from 1."""

    table: Table
    line: int
    cells: list[str]

    def text(self, column: str) -> str:
        """Return a cell without the spaces and quotes around it."""
        return self.cells[self.table.indices[column]]

    def number(self, column: str) -> float:
        """Return a cell's number, or NaN; raise ``PlanError`` if it is ambiguous, like 1,250."""
        text = self.text(column)
        if advice := self.table.ambiguity(text):
            raise self.error(column, advice)
        return parse_number(text)[0]

    def whole(self, column: str) -> int | None:
        """Return the non-negative integer in a cell, such as 3 or 3.0; None if it has none."""
        value = self.number(column)
        return int(value) if value >= 0 and value.is_integer() else None

    def error(self, column: str, allowed: str) -> PlanError:
        """Return the error for a cell with an invalid value."""
        text = self.text(column)
        cause = " (a spreadsheet's error)" if ERROR_CELL.fullmatch(text) else ""
        return PlanError(
            f"{self.table.path}, line {self.line}, column {column}: got {text[:40]!r}{cause}, "
            f"expected {allowed}."
        )


class Table:
    """The rows of a CSV-like text, with cells accessible by column name.

    Parameters
    ----------
    path : str or path
        The name of the file, for errors.
    text : str
        Its content.
    columns : sequence of str
        The columns to read. Without a header, they are the first cells of each row.
    synonyms : mapping of str to str, optional
        Column -> a regex for its other names, as :func:`column_key` writes them. A header need not
        have those that are not among ``columns``.

    Attributes
    ----------
    header : list of str
        All cells of the header; empty if no line has the names.
    indices : dict of str to int
        The position of each column that is read.
    """

    def __init__(
        self,
        path: str | PathLike[str],
        text: str,
        columns: Sequence[str] = (),
        synonyms: Mapping[str, str] | None = None,
    ) -> None:
        self.path = path
        self._text = text
        self.header: list[str] = []
        self.indices = {column: index for index, column in enumerate(columns)}
        self._header_line = 0
        self.separator, self._width = _shape(text[-_MAX_LINE_LENGTH:])
        if columns:
            self._find_header(columns, synonyms or {})

    def __iter__(self) -> Iterator[Row]:
        """Yield the rows below the header, or all rows if there is none."""
        lines = self._lines()
        for number, line in lines:
            if number <= self._header_line or ("#" in line and _COMMENT.match(line)):
                self._check_skipped(number, line)
                continue
            cells = self._cells(number, line if self.header else _REMARK.sub("", line), lines)
            if any(cells) and cells != self.header:  # joined files repeat their header
                self._check_width(number, cells)
                yield Row(self, number, cells)

    def rows(self) -> Iterator[Row]:
        """Return the rows below the header; raise ``PlanError`` if there is no header or no row."""
        if not self.header:
            # The line that has most of the names was probably meant as the header.
            number, line = max(
                self._header_candidates(),
                key=lambda numbered: sum(
                    column_key(column) in column_key(numbered[1]) for column in self.indices
                ),
                default=(1, "(none)"),
            )
            needed = f"expected a header with {','.join(self.indices)}"
            raise self.error(number, f"the columns are {sanitize(line, 200)}; {needed}")
        if next(iter(self), None) is None:
            raise PlanError(f"{self.path} has no lines below its header.")
        return iter(self)

    def title_and_rows(
        self, is_row: Callable[[list[str]], bool], advice: str
    ) -> tuple[list[Row], Iterator[Row]]:
        """Split a table whose header is optional at the first line whose cells are a row.

        Raises ``PlanError`` with the ``advice`` if the line above may be a header with other names.
        """
        rows = iter(self)
        top = [] if self.header else list(islice(rows, _MAX_TITLE_LINES))
        start = next((index for index, row in enumerate(top) if is_row(row.cells)), 0)
        above = top[start - 1].cells if start else []
        if any(above[2:]) and len(above) == len(top[start].cells):
            cause = f"it is unclear what the columns {sanitize(','.join(above))} mean"
            raise self.error(top[start - 1].line, f"{cause}; {advice}")
        return top[:start], chain(top[start:], rows)

    def ambiguity(self, text: str) -> str:
        """Return what to write instead of a number whose mark may separate thousands; else ""."""
        match = _AMBIGUOUS.fullmatch(text)
        if not match or self._decimal_marks == {match[1]}:
            return ""
        return f"an unambiguous number: {text.replace(match[1], '')} or, with decimals, {text}0"

    def error(self, line: int, cause: str) -> PlanError:
        """Return the error for an invalid line."""
        return PlanError(f"{self.path}, line {line}: {cause}.")

    @cached_property
    def _decimal_marks(self) -> set[str]:
        """The marks in the unambiguous numbers; else a point, except between semicolons."""
        read = set(self.indices.values())
        cells = (cell for row in self for i, cell in enumerate(row.cells) if i in read or not read)
        marks = {parse_number(cell)[1] for cell in cells if not _AMBIGUOUS.fullmatch(cell)} - {""}
        return marks if marks or self.separator == ";" else {"."}

    def _lines(self) -> Iterator[tuple[int, str]]:
        # One at a time: a list of all lines would need several times the size of the file.
        return enumerate((line[1] for line in _LINE.finditer(self._text) if line[0]), start=1)

    def _header_candidates(self) -> list[tuple[int, str]]:
        """Return the lines that may be the header. Comments, as numpy writes it, come last."""
        lines = islice(self._lines(), _MAX_TITLE_LINES)
        top = [(number, line[:_MAX_LINE_LENGTH]) for number, line in lines if line.strip()]
        return sorted(top, key=lambda numbered: bool(_COMMENT.match(numbered[1])))

    def _find_header(self, columns: Sequence[str], synonyms: Mapping[str, str]) -> None:
        for (number, line), separator in product(self._header_candidates(), _SEPARATORS):
            is_comment = bool(_COMMENT.match(line))
            cells = _split(re.sub("^ *#+", "", line), separator)
            if is_comment:  # it may have another separator than the rows, and go on with a remark
                del cells[self._width :]
            if not all(_positions(cells, column, synonyms) for column in columns):
                continue
            found = {
                column: _positions(cells, column, synonyms) for column in (*columns, *synonyms)
            }
            indices = {column: positions[0] for column, positions in found.items() if positions}
            are_scattered = max(indices.values()) >= len(indices) and len(cells) != self._width
            if synonyms and are_scattered and separator == " ":
                continue  # a sentence, such as "Links from A to B"
            for first, second, *_ in (p for p in found.values() if len(p) > 1):
                cause = f"there are two columns {cells[first]!r} and {cells[second]!r}"
                raise self.error(number, f"{cause} for the same thing; rename one")
            self.header, self.indices, self._header_line = cells, indices, number
            self.separator = self.separator if is_comment else separator
            return

    def _cells(self, number: int, line: str, below: Iterator[tuple[int, str]]) -> list[str]:
        """Return the cells of the row that begins in this line; a quoted cell may go on below."""
        # Test for an open quote: an appended cell stays separate only if all quotes are closed.
        if '"' not in line or _split(f"{line}{self.separator}x", self.separator)[-1] == "x":
            return _split(line, self.separator)
        lines = (f"{text}\n" for _, text in chain([(number, line)], below))
        reader = csv.reader(lines, delimiter=self.separator, skipinitialspace=True, strict=True)
        try:
            return [cell.strip() for cell in next(reader)]
        except csv.Error:
            raise self.error(number, "a quotation mark is not closed") from None

    def _check_skipped(self, number: int, line: str) -> None:
        """Refuse an apparent title or comment that may be a row."""
        cells = _split(line, self.separator)
        values = [cells[i] for i in self.indices.values() if i < len(cells)]
        if not self.header or len(values) < len(self.indices) or sum(map(is_number, values)) < 2:
            return
        if not _COMMENT.match(line):
            raise self.error(number, "this row is above the header; move it below")
        if 0 not in self.indices.values() and len(cells) == len(self.header):
            raise self.error(number, "this may be a comment or a row; remove the # or the line")

    def _check_width(self, number: int, cells: list[str]) -> None:
        """Refuse a row whose cells may have moved to other columns."""
        if not self.header:
            return
        needed = max(self.indices.values()) + 1
        width = len(self.header)
        unnamed = self.separator == "," and not any(self.header[needed : needed + 1])
        shifted = (len(cells) > width or unnamed) and _SHIFTED.match(
            "".join(cells[needed : needed + 1])
        )
        if shifted or len(cells) < (width if self.separator == " " else needed):
            cause = f"got {len(cells)} values, expected {sum(map(bool, self.header))}, one for each"
            cause += f" of {sanitize(','.join(self.header), 200)}"
            if shifted and self.separator == ",":
                cause += ". Write decimal points, or put values with a comma in quotes"
            raise self.error(number, cause)


def parse_number(text: str) -> tuple[float, str]:
    """Return the number in a text, or NaN, and its decimal mark, or "" if it shows none."""
    mark = "." if "." in text else "," if "," in text else ""
    try:
        return float(text.replace(",", ".")), mark
    except ValueError:
        grouped = _GROUPED.fullmatch(text)
    if grouped is None:
        return nan, ""
    value, mark = parse_number(text.replace(grouped[1], ""))
    return value, {".": ",", ",": "."}.get(grouped[1], mark)


def is_number(text: str) -> bool:
    """Return whether a cell has a number."""
    return not isnan(parse_number(text)[0])


def column_key(name: str) -> str:
    """Reduce a name to lower-case letters and digits, so that ``From (s)`` matches ``from_s``."""
    return re.sub(r"[\W_]", "", name.casefold())


def _positions(cells: list[str], column: str, synonyms: Mapping[str, str]) -> list[int]:
    """Return the cells that have a column's own name, or else those with another of its names."""
    keys = list(map(column_key, cells))
    own = [i for i, key in enumerate(keys) if key == column_key(column)]
    return own or [i for i, key in enumerate(keys) if re.fullmatch(synonyms.get(column, "-"), key)]


def _shape(end: str) -> tuple[str, int]:
    """Return the separator and the usual number of cells in a text's last rows, below any title."""
    lines = [_REMARK.sub("", line).replace(",\t", ",") for line in end.splitlines()]
    lines = [line for line in lines if line.strip(" \t,;|") and not _COMMENT.match(line)][-20:]
    lines = [line for line in lines if re.search(r"\d", line)] or lines or [""]
    frequent = [mark for mark in ";|\t," if 2 * sum(mark in line for line in lines) >= len(lines)]
    separator = frequent[0] if frequent else " "
    # A comma may also be a decimal mark, and a tab one of several kinds of space.
    if separator in "\t," and any(map(_TWO_NUMBERS.search, _split(lines[-1], separator))):
        separator = " "
    return separator, Counter(len(_split(line, separator)) for line in lines).most_common(1)[0][0]


def _split(line: str, separator: str) -> list[str]:
    if separator == " ":
        line = " ".join(line.split())
    cells = line.split(separator)
    if '"' in line:
        with suppress(csv.Error):  # a cell of over 128 KiB, which is neither a name nor a number
            cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    return [cell.strip().strip("'") for cell in cells]
