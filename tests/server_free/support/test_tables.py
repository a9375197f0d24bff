"""Tables as people save them: the right values, or an error with the line and the cause."""

from __future__ import annotations

import gzip
import re
from pathlib import Path

import pytest

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.simulation import read_availability
from flwr_gossip.server_free.support.tables import Table


def read(text: str) -> list[tuple[int | None, float]]:
    rows = Table("t.csv", text, ("node", "to_s")).rows()
    return [(row.whole("node"), row.number("to_s")) for row in rows]


@pytest.mark.parametrize(
    "text",
    [
        "node,to_s\r0,1.5\r1,1200",
        "sep=;\nNode;To (s)\n0;1,5\n1;1200\n",
        "node\tto_s\n0\t1,5\n1\t1.200,0\n",
        "node | to_s\n0 | 1.5\n1 | 1'200\n",
        "  node   to_s\n  0      1.5\n  1   1.2E+03\n",
        "# node to_s\n0.0e+00 1.5\n1.0e+00 1200\n",
        "# to_s node\nnode,to_s\n#5,7\n#WHY? 3 nodes\n#### old\n0,1.5\n1,1200\n",
        '"node","to_s"\n"0" ,"1,5"\n"1","1 200"\n',
        'My "trace,\nof 2 nodes, 2024\n,,\nnode,to_s,\n0,1.5,\n,,\n\n1,1200,a note\n',
        ",to_s,site,node\n0,1.5,#N/A,0\n#REF!,1200,,1\n",
        'node,note,to_s\n0,"two\n# lines, 7",1.5\n1,5" tablet,1200\n',
        "node,to_s,note\n0,1.5\n1,1200,slow, old\n",
        "node,to_s\n0,1.5\nnode,to_s\n1,1200\n",
    ],
)
def test_all_forms_give_the_same_values(text: str) -> None:
    assert read(text) == [(0, 1.5), (1, 1200)]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("node,to_s\n0,1.250\n", 1.25),
        ("node;to_s\n0;1,250\n1;0,5\n", 1.25),
        ("node;to_s\n0;1.250\n1;0.5\n", 1.25),
        ("node;to_s\n0;2.500.000\n", 2_500_000),
        ('node,to_s\n0,"1,250.5"\n', 1250.5),
    ],
)
def test_a_number_is_read_if_the_table_shows_its_decimal_mark(text: str, value: float) -> None:
    assert read(text)[0] == (0, value)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (
            "node;to_s\n0;1.250\n",
            "line 2, column to_s: got '1.250', .*1250 or, with decimals, 1.2500",
        ),
        ("node;to_s\n0;1,250\n", "line 2, column to_s: got '1,250', expected an unambiguous"),
        ('node,to_s\n0,"1,250"\n', "line 2, column to_s: got '1,250'"),
        ("node\tto_s\n0\t1.250\n1\t0,5\n", "line 2, column to_s: got '1.250'"),
        ("node;to_s\n1.000;0,5\n", "line 2, column node: got '1.000'"),
        ("node,to_s\n0,1,5\n", "line 2: got 3 values, expected 2, .* Write decimal points"),
        ("node,to_s,\n0,1,5\n", "line 2: got 3 values, expected 2"),
        ("node,to_s,site\n0,1,5,\n", "line 2: got 4 values, expected 3"),
        ("node to_s age\n0 7\n", "line 2: got 2 values, expected 3"),
        ("node,to_s,To_S\n0,1,2\n", "line 1: there are two columns 'to_s'"),
        ("0,1\nnode,to_s\n1,2\n", "line 1: this row is above the header"),
        ("id,node,to_s\n#1,0,1\n", "line 2: this may be a comment or a row"),
        ('node,to_s,note\n0,1,"a\n1,2,b\n', "line 2: a quotation mark is not closed"),
        ('node,to_s,note\n0,1,"a\n1,2,"b\n', "line 2: a quotation mark is not closed"),
    ],
)
def test_ambiguous_tables_are_refused(text: str, says: str) -> None:
    with pytest.raises(PlanError, match=f"t.csv, {says}"):
        read(text)


@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize(
    "cell", ["#N/A", "#DIV/0!", "#NAME?", "#NV", "#¡VALOR!", "#NÚM!", "#N.D.", "#ЗНАЧ!", "#ÉRTÉK!"]
)
def test_an_error_cell_is_no_comment(tmp_path: Path, cell: str, separator: str) -> None:
    text = f"node,from_s,to_s\n0,0,5\n{cell},7,9\n".replace(",", separator)
    (path := tmp_path / "t.csv").write_text(text, "utf-8")
    with pytest.raises(PlanError, match=f"line 3, column node: got '{re.escape(cell)}'"):
        read_availability(path)


def test_a_column_that_was_too_narrow_is_no_comment() -> None:
    assert read("node,to_s\n####,7\n")[0][0] is None


SPREADSHEET = "node;site;to_s\r\n3;Zürich;0,5\r\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize(("name", "pack"), [("t.csv", bytes), ("T.CSV.GZ", gzip.compress)])
def test_text_is_utf_8_and_may_be_gzipped(tmp_path: Path, encoding: str, name, pack) -> None:
    (tmp_path / name).write_bytes(pack(SPREADSHEET.encode(encoding)))
    assert read(read_text(tmp_path / name)) == [(3, 0.5)]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (SPREADSHEET.encode("cp1252"), "line 2 has another encoding"),
        (SPREADSHEET.encode("utf-16"), "may be UTF-16"),
        (SPREADSHEET.encode("utf-16-le"), "may be UTF-16"),
        (gzip.compress(b"0,1\n", mtime=0), "must end in .gz"),
    ],
    ids=["cp1252", "utf-16", "utf-16 without a mark", "gzip"],
)
def test_other_bytes_get_advice_on_saving(tmp_path: Path, content: bytes, cause: str) -> None:
    (tmp_path / "t.csv").write_bytes(content)
    with pytest.raises(PlanError, match=r"t\.csv is not text in UTF-8.*Save it as UTF-8") as caught:
        read_text(tmp_path / "t.csv")
    assert cause in str(caught.value)


@pytest.mark.parametrize("text", ["node,to_s\n#5,7\n0,1", "site,node,to_s\n# 3,5,7,9\na,0,1"])
def test_a_comment_with_numbers_is_no_row(text: str) -> None:
    assert read(text) == [(0, 1)]
