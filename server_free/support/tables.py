"""A lenient CSV parser for users' files: edge lists, traces and measured losses.

Such files come from spreadsheets and scripts in any locale, so :class:`Table` detects the header,
the separator and the decimal mark. It accepts whatever is unambiguous. Anything else is a
``PlanError`` with the file, the line and the cause. These forms are accepted:

- Separators: commas, semicolons, tabs, vertical bars and spaces.
- The header: any order, letter case and punctuation, within the first 1,000 lines.
- Numbers: ``1.5``, ``1,5``, ``1.5E+03``, ``2,500,000``, ``2.500.000`` and ``2 500 000``; ``3.0``
  for node 3.
- Quotes around any cell, also over several lines.
- UTF-8, UTF-16 with a byte order mark, and encodings such as Windows-1252 for text that is skipped:
  a title above the header, further columns, and comments that begin with ``#``.

These are errors:

- ``0,0,900,5`` under three columns, since a decimal comma cannot be told from a separator. Write
  ``900.5`` or ``"900,5"``.
- ``1,250``, or ``1.250`` between semicolons, unless other numbers show the decimal mark. It may be
  1250 or 1.25, so write ``1250`` or ``1,25``.
- ``#N/A``, ``#DIV/0!`` or an empty cell where a value is needed. Fill it in, or remove the row.
- A row of numbers above the header, or two columns of one name, since it is unclear what counts.
  Move the row, or rename a column.
- A workbook, an archive or a pickle. Save it as CSV.

A line that begins with ``#``, such as ``#WHY? 3 nodes``, is a comment, unless it begins with a
spreadsheet's error code in English or a common translation. In measured losses, the last of two
columns of one name counts, and a further column may begin with ``#``; both give a warning.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice, product
from math import isnan, nan
from os import PathLike

from flwr_gossip.server_free.errors import PlanError

from .logs import sanitize, warn_once

SEPARATORS = (",", ";", "\t", "|", " ")
MAX_TITLE_LINES = 1_000
MAX_HEADER_LENGTH = 100_000

# Spreadsheets translate their errors, and show ### if a column is too narrow. Any other word after
# a # begins a comment.
_ERRORS = (
    r"REF|DIV/0|VALUE|NAME|NUM|NULL|SPILL|CALC|ERROR|FIELD|BLOCKED|CONNECT|BUSY|UNKNOWN"
    r"|BEZUG|WERT|ZAHL|ÜBERLAUF|KALK|VALEUR|NOM|NOMBRE|NUL|PROPAGATION|EPARS"
    r"|VALOR|NÚM|NULO|DESBORDAMIENTO|NOME|RIF|VALORE|NULLO|VERW|DEEL/0|WAARDE|NAAM|GETAL|LEEG"
    r"|ADR|DZIEL/0|ARG|NAZWA|LICZBA|ZERO|REFERENS|DIVISION/0|VÄRDEFEL|NAMN|OGILTIGT|SKÄRNING"
    r"|REFERENCE|VÆRDI|VERDI|NAVN|VIITTAUS|JAKO/0|ARVO|NIMI|LUKU|ODKAZ|HODNOTA|NÁZEV|ČÍSLO"
    r"|DĚLENÍ_NULOU|HIV|ÉRTÉK|NÉV|SZÁM|ZÉRÓOSZTÓ|BAŞV|SAYI/0|DEĞER|AD|SAYI"
    r"|ССЫЛКА|ДЕЛ/0|ЗНАЧ|ИМЯ|ЧИСЛО|ПУСТО"
)
_NOT_AVAILABLE = r"N/[ABD]|N\.D\.|NV|I/T|SAKNAS|PUUTTUU|HIÁNYZIK|NENÍ_K_DISPOZICI|YOK|\u041d/Д"
# In a file that is not UTF-8, each accented letter and ¡ is an escape; see read_saved_text.
_WORDS = re.sub(
    r"[¡-ž]", r"(?:\g<0>|\\\\x..)", rf"(?:¡|¿)?(?:{_ERRORS})[!?]|(?:{_NOT_AVAILABLE})!?"
)
ERROR_CELL = re.compile(rf'#(?:{_WORDS})|##+(?="?[,;\t|]"?\d)')
COMMENT = re.compile(rf'\s*"?(?!(?:{ERROR_CELL.pattern})"?(\s*[,;\t|]|\s+[\d#]))#')
_BARE_COMMENT = re.compile(r'(?<=[^,;|#"])#.*|^%.*')  # a comment in a table without a header
# the start of a cell that a stray comma split off or shifted
_SHIFTED = re.compile(r"[-+.]?\d|inf|seed=")
_LINE = re.compile(r"([^\r\n]*)(?:\r\n?|\n|$)")
AMBIGUOUS = re.compile(r"[-+]?[1-9]\d{0,2}([.,])\d{3}")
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
        match = AMBIGUOUS.fullmatch(text)
        if match and not self.table.is_decimal_mark(match[1], column, whole):
            thousands = text.replace(match[1], "")
            raise self.error(
                column, f"an unambiguous number: {thousands} or, with decimals, {text}0"
            )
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
    synonyms : sequence of sequences of str
        Alternative names for ``columns``. Pass them only for tables whose header is optional.
    tolerant : bool
        Whether to accept short rows, and doubtful rows with a warning, as files of losses need.
    split_bare : callable, optional
        Replaces :func:`bare_cells`, which splits a line if there is no header.

    Attributes
    ----------
    header : list of str
        All cells of the header; empty if no line has the names.
    """

    def __init__(
        self,
        path: str | PathLike[str],
        text: str,
        columns: Sequence[str],
        synonyms: Sequence[Sequence[str]] = (),
        *,
        tolerant: bool = False,
        split_bare: Callable[[str], list[str]] | None = None,
    ) -> None:
        self._split_bare = split_bare or bare_cells
        self._tolerant = tolerant
        self._warned: set[str] = set()
        self.path = path
        self._text = text
        self.header: list[str] = []
        self.separator = ""
        self.indices = {column: index for index, column in enumerate(columns)}
        self._header_line = 0
        self._find_header(columns, synonyms)

    def __iter__(self) -> Iterator[Row]:
        """Yield the rows below the header, or all rows as they are if there is none."""
        lines = self._lines()
        for number, line in lines:
            is_skipped = number <= self._header_line or ("#" in line and COMMENT.match(line))
            if is_skipped and not self._is_row(number, line):
                continue
            cells = self._cells(number, line, lines) if self.header else self._split_bare(line)
            if any(cells) and cells != self.header:  # joined files repeat their header
                if self._tolerant and self.separator == "," and len(cells) > 1:
                    cells += [""] * (len(self.header) - len(cells))
                self._check_width(number, cells)
                yield Row(self, number, cells)

    def rows(self) -> Iterator[Row]:
        """Return the rows below the header; raise ``PlanError`` if there is no header or no row."""
        if not self.header:
            # The line that has most of the names was probably meant as the header.
            number, line = max(
                (numbered for numbered in self._header_candidates() if numbered[1].strip()),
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

    def is_decimal_mark(self, mark: str, column: str, whole: bool) -> bool:
        """Return whether the mark in a number such as 1.234 surely does not separate thousands."""
        seen_marks = set().union(*self._marks.values())
        if not seen_marks <= {mark}:
            return False
        # Semicolons usually come with decimal commas, and other separators with points.
        is_usual = (mark == "," and bool(seen_marks)) if self.separator == ";" else mark == "."
        return mark in self._marks[column] or (is_usual and not whole)

    @cached_property
    def _marks(self) -> dict[str, set[str]]:
        """The decimal marks that each column's unambiguous numbers use."""
        marks: dict[str, set[str]] = {column: set() for column in self.indices}
        for row in self:
            for column, index in self.indices.items():
                if index < len(row.cells) and not AMBIGUOUS.fullmatch(row.cells[index]):
                    marks[column].update(parse_number(row.cells[index])[1])
        return marks

    def error(self, line: int, cause: str) -> PlanError:
        """Return the error for an invalid line."""
        return PlanError(f"{self.path}, line {line}: {cause}.")

    def _lines(self) -> Iterator[tuple[int, str]]:
        # One at a time: a list of all lines would need several times the size of the file.
        return enumerate((line[1] for line in _LINE.finditer(self._text) if line[0]), start=1)

    def _header_candidates(self) -> list[tuple[int, str]]:
        """Return the lines that may be the header, with the comments last."""
        top = [(n, line[:MAX_HEADER_LENGTH]) for n, line in islice(self._lines(), MAX_TITLE_LINES)]
        return sorted(top, key=lambda numbered: bool(COMMENT.match(numbered[1])))

    def _find_header(self, columns: Sequence[str], synonyms: Sequence[Sequence[str]]) -> None:
        for (number, line), separator in product(self._header_candidates(), SEPARATORS):
            # numpy writes the header as a comment, which counts only if a header is needed.
            if synonyms and COMMENT.match(line):
                return
            cells = split_cells(line.lstrip("#"), separator)
            keys = [column_key(cell) for cell in cells]
            for names in ([column_key(name) for name in option] for option in (columns, *synonyms)):
                indices = [keys.index(name) for name in names if name in keys]
                # Between spaces, names out of order are no header: "Links from A to B" is a title,
                # and "j i" may be an edge. Three names alone, as in "i j t", leave no doubt.
                is_title = synonyms and separator == " " and indices != list(range(len(names)))
                has_only_names = len(cells) == len(names) > 2
                if len(indices) < len(names) or (is_title and not has_only_names):
                    continue
                if duplicates := [cells[i] for i in indices if keys.count(keys[i]) > 1]:
                    exact = {cell: i for i, cell in enumerate(cells)}
                    cause = f"there are two columns {duplicates[0]!r}; rename one"
                    if not exact.keys() >= set(columns):
                        raise self.error(number, cause)
                    self._reject_or_warn(number, cause, "The last one with the exact name is read.")
                    indices = [exact[column] for column in columns]
                self.header = cells
                self.separator = separator
                self.indices = dict(zip(columns, indices, strict=True))
                self._header_line = number
                return

    def _cells(self, number: int, line: str, below: Iterator[tuple[int, str]]) -> list[str]:
        """Return the cells of the row that begins in this line; a quoted cell may go on below."""
        # Test for an open quote: an appended cell stays separate only if all quotes are closed.
        if '"' not in line or split_cells(f"{line}{self.separator}x", self.separator)[-1] == "x":
            return split_cells(line, self.separator)
        lines = (f"{text}\n" for _, text in chain([(number, line)], below))
        reader = csv.reader(lines, delimiter=self.separator, skipinitialspace=True, strict=True)
        try:
            return [cell.strip() for cell in next(reader)]
        except csv.Error:
            raise self.error(number, "a quotation mark is not closed") from None

    def _reject_or_warn(self, number: int, cause: str, treatment: str) -> None:
        """Reject a line or, if the table is tolerant, warn how the line is read."""
        if not self._tolerant:
            raise self.error(number, cause)
        warn_once(self._warned, cause, "%s %s", self.error(number, cause), treatment)

    def _is_row(self, number: int, line: str) -> bool:
        """Return whether an apparent title or comment is read as a row, or reject the line."""
        if not self.header or number == self._header_line:
            return False
        cells = split_cells(line, self.separator)
        values = [cells[i] for i in self.indices.values() if i < len(cells)]
        min_numbers = 1 if self._tolerant else 2  # a row of losses needs no number of nodes
        if len(values) < len(self.indices) or sum(map(is_number, values)) < min_numbers:
            return False
        if not COMMENT.match(line):
            raise self.error(number, "this row is above the header; move it below")
        if 0 in self.indices.values() or len(cells) != len(self.header):
            return False
        cause = "this may be a comment or a row; remove the # or the line"
        self._reject_or_warn(number, cause, "Such lines are read as rows.")
        return True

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
        if shifted and self._tolerant and "." in cells[needed - 1] and is_number(cells[needed - 1]):
            shifted = self.separator != "," and shifted  # with a point, the number is complete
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


def split_cells(line: str, separator: str) -> list[str]:
    if separator == " ":
        line = " ".join(line.split())
    elif separator == "  ":  # aligned columns, whose cells may have single spaces
        return split_cells(re.sub("  +", "\t", line.strip()), "\t")
    cells = line.split(separator)
    if '"' in line:
        with suppress(csv.Error):  # a cell of over 128 KiB, which is neither a name nor a number
            cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    return [cell.strip().strip("'") for cell in cells]


def bare_cells(line: str, comment: re.Pattern[str] = _BARE_COMMENT) -> list[str]:
    """Return the cells of a line in a table without a header, where lines may differ in form."""
    line = comment.sub("", line.strip()).strip()
    after_first = re.match(r'(?:"[^"]*"|[^\s,;|]*)\s*([,;|]?)', line)
    return split_cells(line, after_first[1] if after_first and after_first[1] else " ")
