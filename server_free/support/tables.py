"""The reader for all of users' tables: networks, traces, edge lists, latencies and losses.

Such files come from spreadsheets and scripts in any locale, so :class:`Table` finds the header, the
separator and the decimal mark. A file that can be read in two ways is a ``PlanError`` with the line
and the cause. docs/reference/files.md lists the forms.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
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

# A spreadsheet's errors are in capitals in every language, and nearly all end with ! or ?. It shows
# ### if a column is too narrow. Any other word in capitals is an error only if a value follows.
_CAPITALS = r"#[¡¿]?(?:[^\W\da-z]|\.|/0?){2,}"
ERROR_CELL = re.compile(rf'{_CAPITALS}[!?]|#\w/\w|#NV|(?:{_CAPITALS}|##+)(?="?[,;\t|]"?[\d#])')
_FURTHER_CELLS = r"\s*[,;\t|]|\s+[\d#]\S*(\s+[\d#]|\s*$)"
_COMMENT = re.compile(rf'\s*"?(?!(?:{ERROR_CELL.pattern})"?({_FURTHER_CELLS}))(#|%[% ])')
# Further kinds of comments, in a table without a plain header.
_REMARK = re.compile(rf'(?<=[^\s,;|])\s+(?!{ERROR_CELL.pattern})#[^"]*$|^%.*')
_SHIFTED = re.compile(r"[-+.]?\d|inf|seed=")  # the start of a cell that a stray comma split off
_TWO_NUMBERS = re.compile(r"([^\W\d]\S* +)?[\d.,]+ +[\d.,]+( .*)?")
_WHOLE_PAIR = re.compile(r"\s*\d+(?:\s*([,;|])\s*|\s+)\d+\s*")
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

    def number(self, column: str, *, whole: bool = False) -> float:
        """Return a cell's number, or NaN; raise ``PlanError`` if it is ambiguous, like 1,250."""
        text = self.text(column)
        if advice := self.table.ambiguity(text, whole):
            raise self.error(column, advice)
        return parse_number(text)[0]

    def whole(self, column: str) -> int | None:
        """Return the non-negative integer in a cell, such as 3 or 3.0; None if it has none."""
        value = self.number(column, whole=True)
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
    find : callable, optional
        For a table whose header is optional, or has other names. It gets the :func:`column_key` of
        each cell in a line, and returns column -> position; nothing if the line is no header.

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
        find: Callable[[list[str]], dict[str, int]] | None = None,
    ) -> None:
        self.path = path
        self._text = text
        self.header: list[str] = []
        self.indices = {column: index for index, column in enumerate(columns)}
        self._header_line = 0
        self._is_strict = True
        self._has_remarks = bool(columns)  # else "Site #1" may be a name
        self.separator, self._width = _shape(text[-_MAX_LINE_LENGTH:])
        if columns:
            self._find_header(find or self._by_own_names, is_optional=bool(find))

    def __iter__(self) -> Iterator[Row]:
        """Yield the rows below the header, or all rows if there is none."""
        lines = self._lines()
        for number, line in lines:
            if number <= self._header_line or ("#" in line and _COMMENT.match(line)):
                self._check_skipped(number, line)
                continue
            cells = self._cells(number, _REMARK.sub("", line) if self._has_remarks else line, lines)
            if any(cells) and cells != self.header:  # joined files repeat their header
                self._check_width(number, cells)
                yield Row(self, number, cells)

    def rows(self) -> Iterator[Row]:
        """Return the rows below the header; raise ``PlanError`` if there is no header or no row."""
        if not self.header:
            # The line that has most of the names was probably meant as the header.
            number, line = max(
                self._top,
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

    def ambiguity(self, text: str, whole: bool = False, marks: set[str] | None = None) -> str:
        """Return what to write instead of a number whose mark may separate thousands; else "".

        ``marks`` are the :func:`decimal_marks` of the other numbers, by default of the columns.
        """
        match = _AMBIGUOUS.fullmatch(text)
        if not match:
            return ""
        if marks is None:
            marks = self._marks
        usual = set() if whole or self.separator == ";" else {"."}
        if (marks or usual) == {match[1]}:
            return ""
        return f"an unambiguous number: {text.replace(match[1], '')} or, with decimals, {text}0"

    def error(self, line: int, cause: str) -> PlanError:
        """Return the error for an invalid line."""
        return PlanError(f"{self.path}, line {line}: {cause}.")

    @cached_property
    def _marks(self) -> set[str]:
        """The decimal marks that the columns show."""
        read = self.indices.values()
        return decimal_marks(cell for row in self for i, cell in enumerate(row.cells) if i in read)

    def _lines(self) -> Iterator[tuple[int, str]]:
        # One at a time: a list of all lines would need several times the size of the file.
        return enumerate((line[1] for line in _LINE.finditer(self._text) if line[0]), start=1)

    @cached_property
    def _top(self) -> list[tuple[int, str]]:
        """The lines that may be the header. The leading comments, as numpy writes it, come last."""
        lines = islice(self._lines(), _MAX_TITLE_LINES)
        top = [(number, line[:_MAX_LINE_LENGTH]) for number, line in lines if line.strip()]
        plain = [numbered for numbered in top if not _COMMENT.match(numbered[1])]
        return plain + top[: top.index(plain[0]) if plain else None]

    def _by_own_names(self, keys: list[str]) -> dict[str, int]:
        names = {column: column_key(column) for column in self.indices}
        has_all = all(name in keys for name in names.values())
        return {column: keys.index(name) for column, name in names.items() if has_all}

    def _find_header(self, find: Callable[[list[str]], dict[str, int]], is_optional: bool) -> None:
        for (number, line), separator in product(self._top, _SEPARATORS):
            cells = _split(re.sub(r"^ *[#%]+( *\w+:)?", "", line), separator)
            keys = list(map(column_key, cells))
            if not (indices := find(keys)):
                continue
            is_comment, are_first = _COMMENT.match(line), max(indices.values()) < len(indices)
            is_table = len(cells) == self._width and not re.search(r"[,;|\t]", " ".join(cells))
            if is_optional and (is_comment or separator == " ") and not (are_first or is_table):
                continue  # a sentence, such as "Links from A to B"
            for index in (index for index in indices.values() if keys.count(keys[index]) > 1):
                raise self.error(number, f"there are two columns {cells[index]!r}; rename one")
            self.header, self.indices, self._header_line = cells, indices, number
            # A comment may differ from the rows in its separator, and in its further columns.
            self._is_strict = not (is_comment and is_optional and are_first)
            if not is_comment:
                self.separator, self._has_remarks = separator, False
            return

    def _separator_of(self, line: str) -> str:
        """Return the table's separator, or the line's own if the file may have been typed by hand.

        Only two whole numbers are sure to show their own: a comma between them is no decimal mark,
        since a row has at least two cells, and a space is not part of a name or a title.
        """
        pair = self.indices and not self.header and _WHOLE_PAIR.fullmatch(line)
        return (pair[1] or " ") if pair else self.separator

    def _cells(self, number: int, line: str, below: Iterator[tuple[int, str]]) -> list[str]:
        """Return the cells of the row that begins in this line; a quoted cell may go on below."""
        separator = self._separator_of(line)
        # Test for an open quote: an appended cell stays separate only if all quotes are closed.
        if '"' not in line or _split(f"{line}{separator}x", separator)[-1] == "x":
            return _split(line, separator)
        lines = (f"{text}\n" for _, text in chain([(number, line)], below))
        reader = csv.reader(lines, delimiter=separator, skipinitialspace=True, strict=True)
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
        width = len(self.header) if self._is_strict else needed
        unnamed = self.separator == "," and not any(self.header[needed : needed + 1])
        is_long = self._is_strict and (len(cells) > width or unnamed)
        shifted = is_long and _SHIFTED.match("".join(cells[needed : needed + 1]))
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


def is_total(name: str) -> bool:
    """Return whether a row's name says that it sums up the other rows, and so is no node."""
    return column_key(name) in ("total", "sum", "average", "mean")


def column_key(name: str) -> str:
    """Reduce a name to lower-case letters and digits, so that ``From (s)`` matches ``from_s``."""
    return re.sub(r"[\W_]", "", name.casefold())


def decimal_marks(texts: Iterable[str]) -> set[str]:
    """Return the decimal marks of those numbers in which a mark cannot separate thousands."""
    return {parse_number(text)[1] for text in texts if not _AMBIGUOUS.fullmatch(text)} - {""}


def _shape(end: str) -> tuple[str, int]:
    """Return the separator and the usual number of cells in a text's last rows, below any title."""
    lines = [line.replace(",\t", ",") for line in end.splitlines() if line.strip(" \t,;|")]
    lines = [line for line in lines if not _COMMENT.match(line)][-20:] or [""]

    def cells(separator: str) -> Iterator[str]:
        return chain.from_iterable(_split(line, separator) for line in lines)

    frequent = [mark for mark in ";|\t," if 2 * sum(mark in line for line in lines) >= len(lines)]
    separator = max(frequent, key=lambda mark: any(map(is_number, cells(mark))), default=" ")
    # A comma may also be a decimal mark, and a tab one of several kinds of space.
    if separator in "\t," and any(map(_TWO_NUMBERS.fullmatch, cells(separator))):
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
