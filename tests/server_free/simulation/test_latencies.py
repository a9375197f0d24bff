"""Matrices of latencies, in the forms that public data sets and spreadsheets have."""

from __future__ import annotations

import numpy as np
import pytest

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation import Network, read_latencies

RTT_MS = np.array([[0, 20, 41.5], [22, 0, 60], [40, 62, 0]])
PLAIN = "0\t20\t41.5\n22\t0\t60\n40\t62\t0\n"
NAMED = "Oslo,0,20,41.5\nLima,22,0,60\nNew York,40,62,0\n"


@pytest.fixture
def read(tmp_path):
    def read(text, unit="rtt-ms"):
        (tmp_path / "file").write_text(text, "utf-8", newline="")
        return read_latencies(tmp_path / "file", unit)

    return read


@pytest.mark.parametrize(
    "text",
    [
        PLAIN,
        "  0  20 41.5\r\n 22 7 60 \r\n\r\n40 62 0",  # the diagonal is ignored
        "0 20 41,5\n22 0 60\n40 62 0\n",
        "0,0 20,0 41,5\n22,0 0,0 60,0\n40,0 62,0 0,0\n",
        "Oslo 0 20\t41.5\nLima 22 0\t60\nRome 40 62\t0\n",
        "Site 1\t\t20\t41.5\nSite 2\t22\t\t60\nSite 3\t40\t62\t\n",
        '"Site 1" 0 20 41.5\n"Site 2" 22 0 60\n"Site 3" 40 62 0\n',
        "b c a\na  20  41.5  0\nb  0  60  22\nc  62  0  40\n",
        "RTT (ms) A B C\nA 0 20 ms 41.5 ms\nB 22 ms 0 60 ms\nC 40 ms 62 ms 0\n",
        "x,\ta,\tb,\tc\na,\t0,\t20,\t41.5\nb,\t22,\t0,\t60\nc,\t40,\t62,\t0\n",
        "0,20,41.5,\n22,0,60,\n40,62,0,\n",
        ",20,41.5\n22,,60\n40,62,\n",
        "Measured in 2024;;\n;;\n0;20;41,5\n22;0;60\n40;62;0\n",
        NAMED,
        ",Oslo,Lima,New York\n" + NAMED,
        "OSLO,Lima,new york\n" + NAMED,
        ",Oslo,Lima,New\u00a0York\n" + NAMED,
        "Oslo\tLima\tNew York\n" + PLAIN,
        "0\t1\t2\n" + PLAIN,
        ",0,1,2\n0,0,20,41.5\n1,22,0,60\n2,40,62,0\n",
        "id,7,3,12\n7,0,20,41.5\n3,22,0,60\n12,40,62,0\n",
        ",Lima,Rome,Oslo\nOslo,20ms,41.5 ms,—\nLima,—,60ms,22ms\nRome,62ms,—,40ms\n",
        ",X,Y,Z\nX,x,20,41.5\nY,22,x,60\nZ,40,62,x\n",
        "X,20,41.5\n22,X,60\n40,62,X\n",
        "# Sites\n\n| | a | b | c |\n|---|:-:|--:|--|\n| **a** | | 20 | 41.5 |\n| b | 22 | | 60 |\n"
        "| c | 40 | 62 | |\n\nMeasured in May.\n",
        ",@1,@2,@3\n@1,0,20,41.5\n@2,22,0,60\n@3,40,62,0\n".replace("@", "172.100.200.10"),
    ],
)
def test_all_forms_give_the_seconds_for_one_way(read, text, caplog):
    np.testing.assert_allclose(read(text), RTT_MS / 2000)
    assert not caplog.text


@pytest.mark.parametrize(
    ("text", "unit", "factor"),
    [
        (PLAIN, "one-way-ms", 1e-3),
        (PLAIN, "one-way-s", 1),
        ("RTT (ms),Oslo,Lima,New York\n" + NAMED, None, 0.5e-3),
        ("one_way_ms,Oslo,Lima,New York\n" + NAMED, None, 1e-3),
        ("# Seattle's round-trip times in seconds\n" + PLAIN, None, 0.5),
        ("rtt_p50_ms,Oslo,Lima,New York\n" + NAMED, None, 0.5e-3),
        ("RTT_AVG_MS,Oslo,Lima,New York\n" + NAMED, None, 0.5e-3),
        ("# RTT (ms) over HTTP/2, first half of May\n" + PLAIN, None, 0.5e-3),
        ("# RTT IN MS BETWEEN SITES\n" + PLAIN, None, 0.5e-3),
        ("# RTT matrix - seconds\n" + PLAIN, None, 0.5),
        ("# RTT (sec.)\n" + PLAIN, None, 0.5),
        ("# RTT [s]\n" + PLAIN, None, 0.5),
        ("rtt_s,Oslo,Lima,New York\n" + NAMED, None, 0.5),
        ("# RTT (µs)\n" + PLAIN, None, 0.5e-6),
        ("# one-way delay in us\n" + PLAIN, None, 1e-6),
        ("# U.S. pings in ms, every 10 seconds\n" + PLAIN, None, 0.5e-3),
        ("# RTT/2 (ms)\n" + PLAIN, "one-way-ms", 1e-3),
    ],
)
def test_the_user_or_the_file_states_the_unit(read, text, unit, factor, caplog):
    np.testing.assert_allclose(read(text, unit), RTT_MS * factor)
    assert ("Check the unit" in caplog.text) == (factor >= 0.5)


@pytest.mark.parametrize("gap", ["0", "-1", "", "NaN"])
def test_a_gap_gets_the_opposite_direction_or_the_median(read, gap, caplog):
    found = read(f"0,{gap},{gap}\n10,0,30\n{gap},80,0\n", "one-way-ms")
    np.testing.assert_allclose(1000 * found, [[0, 10, 30], [10, 0, 30], [30, 80, 0]])
    assert "lacks 3 of 6 latencies: 1 are taken from the opposite direction, and 2" in caplog.text


@pytest.mark.parametrize(
    "title",
    [
        "Pings between U.S. sites",
        "Pings in São Paulo",
        "Pings in S. America",
        "RTT in us-east",
        "RTT (US)",
        "RTT in MS Azure",
        "RTT of our site(s)",
        "Pings, a few seconds apart",
        "Pings with a timeout of 500 ms",
        "RTT (0.1 ms)",
        "RTT/2 (ms)",
        "RTT (ms) ÷ 2",
        "RTT in tenths of ms",
        "Half the round trip in ms",
    ],
)
def test_no_unit_is_guessed(read, title):
    with pytest.raises(PlanError, match="does not say"):
        read(f"# {title}\n{PLAIN}", None)
    np.testing.assert_allclose(read(f"# {title}\n{PLAIN}", "rtt-ms"), RTT_MS / 2000)


def test_rows_and_columns_may_differ_in_a_name(read, caplog):
    found = read("one way (ms),b,d,a\na,10,99,\nb,,99,12\nc,30,99,20\n", None)
    np.testing.assert_allclose(1000 * found, [[0, 10, 20], [12, 0, 30], [20, 30, 0]])
    assert "only a row or only a column for 'c', 'd'" in caplog.text


@pytest.mark.parametrize(
    "text", ["ms,a,b\na,0,9\nb,8,0\nTotal,8,9\n", "ms,a,b,Sum\na,0,9,9\nb,8,0,8\nSum,8,9,17\n"]
)
def test_a_row_of_totals_is_no_node(read, text):
    with pytest.raises(PlanError, match=r"line 4: .* is no node; delete"):
        read(text)


def test_what_may_be_three_pairs_gets_a_warning(read, caplog):
    read("0 1 30\n1 2 40\n2 3 20\n")
    assert "suggest three pairs" in caplog.text


def test_a_triangle_is_mirrored(read):
    found = read(",a,b,c\na,,,\nb,10,,\nc,20,30,\n", "one-way-ms")
    np.testing.assert_allclose(1000 * found, [[0, 10, 20], [10, 0, 30], [20, 30, 0]])


@pytest.mark.parametrize(
    ("text", "unit", "says"),
    [
        (PLAIN, None, "does not say whether it has round-trip or one-way times"),
        ("# latency (ms)\n" + PLAIN, None, "does not say"),
        ("# Seattle's RTTs\n" + PLAIN, None, "does not say"),
        ("# RTT in s\n" + PLAIN, "rtt-ms", "the unit is rtt-ms, but .* says rtt and s"),
        (PLAIN, "ms", "must be one of rtt-ms.*, got 'ms'"),
        ("0 5ms\n5ms 0\n", "rtt-s", "line 1, latency to node 1: got '5ms'"),
        ("0 1 2\n3 0 4\n", "rtt-ms", "line 1: 3 values, but the matrix has 2 rows"),
        ("0 1 2\n3 0\n5 6 0\n", "rtt-ms", "line 2: 2 values"),
        ("0,1,2\n3,0,#REF!\n5,6,0\n", "rtt-ms", "line 2, latency to node 2: got '#REF!'"),
        ("#REF!,1,2\n1,0,4\n2,4,0\n", "rtt-ms", "line 1, latency to node 0: got '#REF!'"),
        ("0 inf\n1 0\n", "rtt-ms", "expected a finite number"),
        ("0 ms\t21,5 ms\n1.250 ms\t0 ms\n", "rtt-ms", "an unambiguous number: 1250"),
        ("0;1.250\n7;0\n", "rtt-ms", "an unambiguous number: 1250"),
        (",20,40\n20,,60\n40,60,\n", "rtt-ms", "may be the numbers of the nodes, or latencies"),
        (",Oslo,Bern,Rome\n" + NAMED, "rtt-ms", "differ in 'bern', 'lima'"),
        ("a b c\na 1 2\nb 3 4\nc 5 6\n", "rtt-ms", "differ in 'a'"),
        (",Oslo,Lima,New York\n,-,-,-\n" + NAMED, "rtt-ms", "differ in ''"),
        ("# RTT (µs)\n" + PLAIN, "rtt-ms", "says rtt and us"),
        ("src,dst,ms\n0,1,30\n0,2,40\n0,3,50\n", "rtt-ms", "a pair of nodes in each line"),
        ("0 1 30\n0 2 40\n1 2 50\n", "rtt-ms", "a pair of nodes in each line"),
        ("src,dst,mean\na,b,30\nb,a,40\n", "rtt-ms", "list of pairs"),
        ('{"a": {\n"a": 1,\n"b": 30\n},\n"b": {\n"a": 30,\n"b": 1\n}}', "rtt-ms", "not JSON"),
        ("0 0\n0 0\n", "rtt-ms", "no latency above 0"),
        ("", "rtt-ms", "no line of numbers"),
    ],
)
def test_whatever_is_unclear_is_refused(read, text, unit, says):
    with pytest.raises(PlanError, match=says):
        read(text, unit)


def test_a_run_needs_a_row_for_each_node(read):
    network = Network(latency_s=read(PLAIN))
    network.check(2)
    with pytest.raises(PlanError, match="values for 3 nodes, but there are 4; give a row and a"):
        network.check(4)


@pytest.mark.parametrize("cell", ["inf", "-Inf", "Infinity", "\u221e", "NaN", "nan"])
@pytest.mark.parametrize(
    "text",
    [
        "@,20,40\n20,@,60\n40,60,@\n",
        "a b c\n@ 20 40\n20 @ 60\n40 60 @\n",
        ",0,1,2\n0,@,20,40\n1,20,@,60\n2,40,60,@\n",
        ",c,a,b\na,40,@,20\nb,60,20,@\nc,@,40,60\n",
    ],
)
def test_the_diagonal_need_not_be_finite(read, text, cell, caplog):
    found = read(text.replace("@", cell), "one-way-ms")
    np.testing.assert_allclose(1000 * found, [[0, 20, 40], [20, 0, 60], [40, 60, 0]])
    assert not caplog.text


@pytest.mark.parametrize("separator", [",", ", ", " ; ", "\t", " | "])
@pytest.mark.parametrize("name", ["Hospital {}", "Site # {}", "{} West US 2"])
def test_names_may_have_numbers(read, separator, name):
    names = [name.format(number) for number in (1, 2, 3)]
    rows = [[one, *map(str, row)] for one, row in zip(names, RTT_MS, strict=True)]
    rule = [["---"] * 4] if "|" in separator else []
    text = "\n".join(map(separator.join, [["RTT (ms)", *names], *rule, *rows]))
    np.testing.assert_allclose(read(text, None), RTT_MS / 2000)


def test_the_number_in_a_name_does_not_fill_a_gap(read):
    with pytest.raises(PlanError, match='need quotes here, as in "Site 1"'):
        read("Site 1 20 41\nSite 2 22 60\nSite 3 40 62\n")


@pytest.mark.parametrize(("count", "separator", "diagonal"), [(2, "\t", ""), (6, ";", "0")])
def test_only_the_header_may_have_numbered_names(read, count, separator, diagonal):
    rows = [[f"Hospital {i + 1}" for i in range(count)], *np.where(np.eye(count), diagonal, "21,5")]
    found = read("\n".join(map(separator.join, rows)))
    np.testing.assert_allclose(2000 * found, 21.5 * (1 - np.eye(count)))
