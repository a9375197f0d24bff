"""CSV files: what they mean, and what an error in one says."""

from __future__ import annotations

import cProfile
from math import inf
from pathlib import Path

import numpy as np
import pytest

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation.network.traces import read_availability, read_network

HEADER = "node,compute_s,latency_s,upload_bytes_per_s,download_bytes_per_s\n"
NODES = np.arange(2)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "trace.csv"


@pytest.mark.parametrize(
    "text",
    [
        HEADER + "0,1.5,0.01,100,200\n1,3,0,inf,1e6\n",
        HEADER + "1,3,0,inf,1e6\n0,1.5,0.01,100,200",
        "# a comment, \n\n"
        + HEADER
        + "0, 1.5, 0.01, 100, 200\r\n# and one\r\n\r\n1,3,0,inf,1e6\r\n",
        "\ufeffcompute_s,node,latency_s,download_bytes_per_s,upload_bytes_per_s\n"
        "3,1,0,1e6,inf\n1.5,0,0.01,200,100\n",
    ],
    ids=["plain", "unordered", "spaces-and-comments", "other-columns-order"],
)
def test_a_table_gives_every_node_its_numbers(path: Path, text: str) -> None:
    path.write_text(text, encoding="utf-8", newline="")
    network = read_network(path, loss_probability=0.25, seed=3)
    assert network.compute(NODES, 1).tolist() == [1.5, 3.0]
    assert network.latency(NODES, NODES[::-1], 1).tolist() == [0.01, 0.01]
    assert np.array(network.rates(NODES)).tolist() == [[100, inf], [200, 1e6]]
    assert (network.loss_probability, network.seed) == (0.25, 3)


def test_a_trace_gives_every_node_its_times(path: Path) -> None:
    path.write_text("node,from_s,to_s\n0,660,inf\n0,0,600\n1,0,0\n2,5,7\n2,7,9\n")
    trace = read_availability(str(path))
    assert trace.nodes == (0, 1, 2)
    online = {time: trace.online(np.arange(3), time)[0].tolist() for time in (0.0, 630.0, 7.0, 9.0)}
    assert online == {
        0.0: [True, False, False],
        7.0: [True, False, True],
        9.0: [True, False, False],
        630.0: [False, False, False],
    }


@pytest.mark.parametrize(
    ("lines", "named"),
    [
        (
            "0,1,0,fast,5",
            "line 2, column upload_bytes_per_s: got 'fast', expected more than 0 bytes per",
        ),
        ("0,1,0,5,0", "line 2, column download_bytes_per_s: got '0', expected more than 0 bytes"),
        ("0,1,0,nan,1", "line 2, column upload_bytes_per_s: got 'nan'"),
        ("0,-1,0,5,5", "line 2, column compute_s: got '-1', expected a finite time of 0 or more"),
        ("0,1,inf,5,5", "line 2, column latency_s: got 'inf', expected a finite time of 0 or more"),
        ("0,1,,5,5", "line 2, column latency_s: got ''"),
        (
            "0,1,0,5,5\n-1,1,0,5,5",
            "line 3, column node: got '-1', expected an integer of at least 0",
        ),
        ("1.5,1,0,5,5", "line 2, column node: got '1.5'"),
        ("0,1,0,5,5\n\n0,1,0,5,5", "line 4, column node: got '0', expected each node once"),
        (
            "0,1,0,5,5\n2,1,0,5,5",
            "has no line for node 1; it must list each of the nodes 0 to n - 1",
        ),
        (
            "4000000000,1,0,5,5",
            "'4000000000', expected an integer of at least 0 and below 10,000,000",
        ),
        ("0,1,0,5", "line 2: got 4 values, expected 5, one for each of node,compute_s"),
        ("", "has no lines below its header"),
    ],
)
def test_an_error_in_a_table_names_its_place(path: Path, lines: str, named: str) -> None:
    path.write_text(HEADER + lines)
    with pytest.raises(PlanError) as caught:
        read_network(path)
    assert str(caught.value).startswith(str(path))
    assert named in str(caught.value)


@pytest.mark.parametrize(
    ("lines", "named"),
    [
        (
            "0,5,4",
            "line 2, column to_s: got '4', expected a time no earlier than from_s, which is 5",
        ),
        ("0,-5,4", "line 2, column from_s: got '-5', expected a finite time of 0 or more"),
        ("0,inf,inf", "line 2, column from_s: got 'inf'"),
        ("0,0,x", "line 2, column to_s: got 'x', expected 0 or more seconds"),
        ("0,0,1\nx,0,1", "line 3, column node: got 'x'"),
        ("x,0,1\n0,0,1", "line 3, column node: got '0', expected a name"),
        ("x,0,1\nTotal,0,1", "line 3, column node: got 'Total', expected a node; delete"),
        ("#N/A,0,1", "line 2, column node: got '#N/A'"),
        ("Oslo,0,1\noslo,2,3", "has the ids 'Oslo' and 'oslo', which may be the same"),
    ],
)
def test_an_error_in_a_trace_names_its_place(path: Path, lines: str, named: str) -> None:
    path.write_text("node,from_s,to_s\n" + lines)
    with pytest.raises(PlanError) as caught:
        read_availability(path)
    assert str(caught.value).startswith(str(path))
    assert named in str(caught.value)


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (b"", r"line 1: the columns are \(none\); expected a header with node,from_s,to_s"),
        (b"node,from,to\n0,0,1\n", "line 1: the columns are node,from,to; expected a header"),
        (b"My trace\nnode;from_s\n", "line 2: the columns are node;from_s; expected"),
        (b"PK\x03\x04\x14\0", "is not text in UTF-8: .* a workbook"),
    ],
)
def test_another_file_is_refused(path: Path, content: bytes, named: str) -> None:
    path.write_bytes(content)
    with pytest.raises(PlanError, match=named):
        read_availability(path)


@pytest.mark.slow
def test_reading_a_trace_is_linear_in_the_intervals_of_a_node(path: Path) -> None:
    def calls(intervals: int) -> int:
        lines = (f"0,{2 * i}.125,{2 * i + 1}.5\n" for i in reversed(range(intervals)))
        path.write_text("node,from_s,to_s\n" + "".join(lines))
        with cProfile.Profile() as profile:
            read_availability(path)
        return sum(entry.callcount for entry in profile.getstats())

    calls(1)  # compiles the regular expressions
    assert calls(4_000) < 2.1 * calls(2_000)


@pytest.mark.parametrize("ids", [("paris", "berlin", "oslo"), ("n10", "n1", "n2"), (3, 1, 2)])
def test_nodes_are_numbered_as_in_an_edge_list(path: Path, ids: tuple) -> None:
    rows = list(zip(ids, (3, 1, 2), strict=True))
    path.write_text(HEADER + "".join(f"{id},{seconds},0,5,5\n" for id, seconds in rows))
    assert list(read_network(path).compute_s) == [1, 2, 3]
    path.write_text("node,from_s,to_s\n" + "".join(f"{id},0,{end}\n" for id, end in rows))
    assert read_availability(path).online(np.arange(3), 0.0)[1].tolist() == [1, 2, 3]


@pytest.mark.parametrize("zero", [0, 1_700_000_000])
def test_a_trace_may_overlap_and_have_unix_times(path: Path, zero: int) -> None:
    rows = [(0, 0, 5), (0, 4, 9), (0, 5, 6), (1, 7, 8)]
    lines = "".join(f"{node},{zero + start},{zero + end}\n" for node, start, end in rows)
    path.write_text(f"node,from_s,to_s\n{lines}2,0,0\n")
    is_online, until_s = read_availability(path).online(np.arange(3), 0.0)
    assert (is_online.tolist(), until_s.tolist()) == ([True, False, False], [9, 7, np.inf])
