"""Topologies from edge files, and errors with the line number."""

from __future__ import annotations

import gzip
import hashlib
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
from scipy.io import mmwrite

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.topologies import Topology, davis_southern_women, from_edge_file

MATRIX = "%%MatrixMarket matrix coordinate pattern symmetric\n"


@pytest.fixture
def written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return what writes ``edges.txt`` into the working directory."""
    monkeypatch.chdir(tmp_path)

    def write(content: str | bytes) -> str:
        data = content.encode() if isinstance(content, str) else content
        Path("edges.txt").write_bytes(data)
        return "edges.txt"

    return write


def edges(topology: Topology) -> set[tuple[int, int]]:
    """Return (low, high) of all edges; W is symmetric."""
    w = topology.matrix(1)
    assert (w == w.T).all()
    return {(int(a), int(b)) for a, b in np.argwhere(w > 0) if a < b}


# --- what is read -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "content",
    [
        "0 1\n1 2\n2 3\n",
        "0 1\n1 2\n2 3",
        "0,1\n1,2\n2,3\n",
        "0, 1\n1 , 2\n2 ,3\n",
        "0\t1\n1\t2\n  2   3  \n",
        "# a chain\n\n0 1 # first\n#1 3\n1 2\n   \n2 3\n",
        "0 1\r\n1 2\r\n2 3\r\n",
        "0 1\r1 2\r2 3\r",
        "\ufeff0 1\n1 2\n2 3\n",
        "0 1\n1 0\n0 1\n2 1\n3 2\n",
        "0 0\n0 1\n1 2\n2 2\n2 3\n",
        "00 01\n1 2\n2 003\n",
        "# n\u0153uds\n0 1\n1 2\n2 3\n",
        "# source target\n#1,3\n  #1 3\n## 2 parts\n#TODO! more\n0 1 #a\n1 2\n2\t3\n",
        "# Nodes: 4 Edges: 3\n# FromNodeId\tToNodeId\n0\t1\n1\t2\n2\t3\n",
        "# Each line has a source and a target.\n0 1\n1 2\n2 3\n",
        "# weight to from\n1,0,1\n1,1,2\n1,2,3\n",
        "4\na,b\nb,c\nc,d\n",
        "# columns: source target weight\n0 1 1\n1 2 1\n2 3 1\n",
        "# source node, target node, weight\n0 1 1\n1 2 1\n2 3 1\n",
        "# From node\tTo node\tWeight\n0\t1\t1\n1\t2\t1\n2\t3\t1\n",
        "% from to\n1 2 1\n2 3 1\n3 4 1\n",
        "a b\n# from to\nb c\nc d\n",
        "#NODES 4\n#FROM_ID\tTO_ID\n0 1\n1\t2\n2\t3\n",
        "node1,node2,target\n0,1,1\n1,2,1\n2,3,1\n",
        "a b {'weight': np.float64(0.5)}\nb c {}\nc d {}\n",
        "a b {'km': 1, 'weight': 1}\nb c {'km': 2, 'kind': 'x'}\nc d {}\n",
        "#WHY? 3 edges\n#Todo,1\n0 1\n1 2\n2 3\n",
        "h i\ni j\nj k\n",
        "u,v\nv,w\nw,x\n",
        "k,i,j\n7,0,1\n8,1,2\n9,2,3\n",
        "0;1\n1;2\n;\n2;3\n",
        "0,1,\n1,2,\n2,3,\n",
        '"0","1"\n"1","2"\n"2","3"\n',
        "0.000 1.000\n1e0 2.0\n2.000e+00 3.000e+00\n",
        "1 2\n2 3\n3 4\n",
        "4\n0 1\n1 2\n2 3\n",
        "% undirected\n% 3 4 4\n1 2 1 1700\n2 3 1 1800\n3 4 1 1900\n",
        "Links from Bern to Lyon\n\n0 1\n1 2\n2 3\n",
        "Ring 2024 of my lab,\n0,1\n1,2\n2,3\n",
        "# typed by hand\n0 1\n1,2\n2\t3\n",
        "0 1\n1,2\n2,3\n",
        "0, 1\n1 2\n2 3\n",
        "left,right\n0,1\n1,2\n2,3\n",
        ",Source,Target,km\n0,1,0,7\n1,2,3,8\n2,1,2,9\n",
        "cost;to;from\n0,5;0;1\n1,5;1;2\n2;2;3\n",
        "0 1 {}\n1 2 {'a': 1, 'b': 'x y'}\n2 3 {}\n",
        "n10 n9\nn10 n11\nn9 n8\n",
        "source,target\nBern,Graz\nGraz,Lyon\nLyon,New York\n",
    ],
)
def test_all_formats_of_edges_are_read(written: Any, content: str | bytes) -> None:
    topology = from_edge_file(written(content), 4)
    assert edges(topology) == {(0, 1), (1, 2), (2, 3)}
    np.testing.assert_allclose(
        topology.matrix(1), topologies.chain(4).matrix(1), rtol=0, atol=1e-15
    )
    assert topology.max_degree == 2
    assert from_edge_file("edges.txt") == topology


@pytest.mark.parametrize("delimiter", [" ", ",", "\t"])
def test_edge_lists_of_networkx_give_the_same_graph(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, delimiter: str
) -> None:
    monkeypatch.chdir(tmp_path)
    for n in (2, 7, 29):
        graph = nx.compose(nx.path_graph(n), nx.gnp_random_graph(n, 0.2, seed=n))
        nx.write_edgelist(graph, "edges.txt", delimiter=delimiter, data=False)
        expected = topologies.from_networkx(graph)
        np.testing.assert_array_equal(from_edge_file("edges.txt", n).matrix(1), expected.matrix(1))


def write_matrix_market(graph: nx.Graph[int], path: str) -> None:
    with Path(path).open("wb") as file:
        mmwrite(file, nx.to_scipy_sparse_array(graph, sorted(graph)))


@pytest.mark.parametrize(
    "write", [nx.write_edgelist, nx.write_graphml, nx.write_gml, write_matrix_market]
)
def test_graph_formats_keep_the_numbers_and_warn_of_weights(
    written: Any, write: Any, caplog: pytest.LogCaptureFixture
) -> None:
    chain = nx.Graph([(i, i + 1) for i in (7, 10, 2, 0, 9, 4, 1, 3, 8, 6, 5)])
    write(chain, path := written(""))
    assert edges(from_edge_file(path, 12)) == {(i, i + 1) for i in range(11)}
    assert not caplog.records
    chain[3][4]["weight"] = 0.25
    write(chain, path)
    assert edges(from_edge_file(path, 12)) == {(i, i + 1) for i in range(11)}
    assert "edges.txt: weights are ignored" in caplog.text
    Path("packed.gz").write_bytes(gzip.compress(Path(path).read_bytes()))
    assert edges(from_edge_file("packed.gz")) == {(i, i + 1) for i in range(11)}


@pytest.mark.parametrize("write", [nx.write_graphml, nx.write_gml, write_matrix_market])
def test_graph_formats_keep_the_direction(written: Any, write: Any) -> None:
    write(nx.DiGraph([(0, 1), (1, 2), (2, 0)]), path := written(""))
    assert from_edge_file(path, 3).weights(1, 1) == {0: 0.5, 1: 0.5}


def test_gml_may_repeat_labels_and_edges(written: Any) -> None:
    nodes = "".join(f'node [ id {i} label "{name}" ]\n' for i, name in enumerate("ZAA"))
    links = "".join(f"edge [ source {a} target {b} ]\n" for a, b in ((0, 1), (0, 1), (1, 2)))
    path = written(f'Creator "me"\ngraph [\n{nodes}{links}]')
    assert edges(from_edge_file(path, 3)) == {(0, 1), (1, 2)}


def test_numbers_as_text_are_sorted_as_numbers() -> None:
    chain = nx.relabel_nodes(nx.path_graph(12), str)
    assert edges(topologies.from_networkx(chain)) == {(i, i + 1) for i in range(11)}


def test_one_node_needs_no_edge(written: Any) -> None:
    for content in ("", "# nobody else\n", "0 0\n"):
        assert from_edge_file(written(content), 1).weights(0, 1) == {0: 1.0}


def test_the_file_is_read_only_once(written: Any) -> None:
    path = written("0 1\n1 2\n")
    topology = from_edge_file(path, 3)
    Path(path).unlink()
    assert topology.spec == "edges:edges.txt"
    text = Plan(topology, AllActive(3), 5).to_json()
    arrived = Plan.from_json(text).topology
    assert arrived == topology
    np.testing.assert_array_equal(arrived.matrix(2), topology.matrix(2))


def test_a_path_object_names_the_same_file(written: Any) -> None:
    path = written("0 1\n")
    assert from_edge_file(Path(path), 2) == from_edge_file(path, 2)


# --- what is refused ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (
            "0 1\n\n1 x7\n",
            r"edges\.txt, line 3, column target: got 'x7', expected the nodes 0\.\.9",
        ),
        (
            "0 10\n",
            r"line 1, column target: got '10', expected the nodes 0\.\.9, or 1\.\.10 through",
        ),
        ("-1 2\n", r"line 1, column source: got '-1'"),
        ("0 1.5\n", r"line 1, column target: got '1\.5'"),
        ("0 1000000000000\n", "line 1, column target: got '1000000000000'"),
        ("0 " + "9" * 5000 + "\n", "line 1, column target: got '9{40}'"),
        ("0 1\n2\n", r"line 2: '2' is not an edge; write two nodes"),
        ("7\n0 1\n", "line 1: 7 is neither an edge nor the number of nodes, 10"),
        ("x 1\n1 2\n", "line 1, column source: got 'x'"),
        ("#N/A 1\n1 2\n", r"line 1, column source: got '#N/A' \(a spreadsheet's error\)"),
        ('0,1\n"#REF!","2"\n', "line 2, column source: got '#REF!'"),
        ("0,1\n #N/A,#N/A\n", "line 2, column source: got '#N/A'"),
        ("a,b\n#N/A,c\n", "line 2, column source: got '#N/A'"),
        ("0 1 2\n1 2\n", "line 2: the numbers after the first two may be weights or nodes"),
        ("0,4,5\n1,5,6\n", "line 1: the numbers after the first two may be weights or nodes"),
        ("id,x,y\n7,4,5\n", "line 1: it is unclear which columns have the nodes"),
        ("a b c\nb c\n", "line 1: 'c' may be a third node"),
        ("10 2\n1 2\n2 3\n", "line 1: this may be an edge, or the numbers of nodes and edges"),
        ("0 1\n", r"edges\.txt has 2 nodes, but num_nodes is 10"),
        ("Berlin Oslo\nOslo berlin\n", "It names 'Berlin', 'berlin' and 'Oslo'"),
        ("<graphml><graph>", "cannot be read as GraphML: no element found: line 1"),
        ("graph [ node [ id 0 ] edge [ source 0 target 5 ] ]", "as GML: .*undefined target 5"),
        (f"{MATRIX}10 10 {10**12}\n2 1\n", "10 x 10 nodes and 1,000,000,000,000 entries"),
        (f"{MATRIX}{10**12} {10**12} 1\n2 1\n", "its header has 1,000,000,000,000 x"),
        (f"{MATRIX}10 10 2\n2 1\n", "cannot be read as Matrix Market"),
        (",\n", "line 1: ',' is not an edge"),
        ("", r"edges\.txt has no edges; write one per line, as two nodes such as '0 1'"),
        ("# nothing\n\n", r"edges\.txt has no edges"),
        (b"0 1\n\xff\xfe\n", "line 2 has another encoding"),
        (b"0 1\n\0\0\0\n", r"edges\.txt is not text in UTF-8"),
    ],
)
def test_invalid_edges_are_refused_with_their_line(written: Any, content: Any, says: str) -> None:
    with pytest.raises(ValueError, match=says) as caught:
        from_edge_file(written(content), 10)
    assert isinstance(caught.value, PlanError)
    assert len(str(caught.value)) < 200


@pytest.mark.parametrize(
    ("content", "says"),
    [
        ("Berlin Oslo\nOslo berlin\n", "the ids 'Berlin' and 'berlin'"),
        ("Sender,Receiver\na,b\nb,c\n", "line 1: this may be an edge or a title"),
        ("0 1\n1 3\n", r"line 2, column target: got '3', expected the nodes 0\.\.2"),
        ("4 3\n0 1\n1 2\n2 3\n", "line 1: this may be an edge, or the numbers of nodes and edges"),
        ("5\n0 1\n", "line 1: 5 is neither an edge nor the number of nodes, 2"),
    ],
)
def test_a_file_that_gives_the_number_of_nodes_is_checked_too(written, content, says) -> None:
    with pytest.raises(PlanError, match=says):
        from_edge_file(written(content))


def test_an_edge_file_may_have_islands(written: Any) -> None:
    pairs = from_edge_file(written("0 1\n3 2\n"), 4)
    assert [pairs.weights(node, 1) for node in (0, 3)] == [{0: 0.5, 1: 0.5}, {2: 0.5, 3: 0.5}]
    assert from_edge_file(written("0 1\n1 2\n2 0\n3 3\n"), 4).weights(3, 1) == {3: 1.0}


def test_unreadable_files_are_refused(written: Any, tmp_path: Path) -> None:
    for path, reason in (
        ("missing.txt", "No such file"),
        ("", "No such file|Is a directory"),
        (tmp_path, "Is a directory"),
        ("zero\0.txt", "null"),
    ):
        with pytest.raises(PlanError, match=rf"cannot be read: .*({reason})"):
            from_edge_file(path, 4)


@pytest.mark.slow
def test_the_size_of_a_text_file_is_limited(written: Any) -> None:
    assert read_text(written("0 1\n1 2\n"), 8) == "0 1\n1 2\n"
    with pytest.raises(PlanError, match=r"edges\.txt is too large: the limit is 8 bytes"):
        read_text(written("0 1\n1 2\n\n"), 8)
    if Path("/dev/zero").exists():
        with pytest.raises(PlanError, match="/dev/zero is too large"):
            from_edge_file("/dev/zero", 3)


@pytest.mark.parametrize("path", [None, 0, 3.5, b"edges.txt", ["edges.txt"], True])
def test_a_path_is_a_path(written: Any, path: Any) -> None:
    written("0 1\n")
    with pytest.raises(PlanError, match=r"path must be the path of a text file, got .*"):
        from_edge_file(path, 2)


@pytest.mark.parametrize("n", [0, -2, True, 2.0, "2"])
def test_the_number_of_nodes_is_whole(written: Any, n: Any) -> None:
    with pytest.raises(PlanError, match=f"num_nodes must be an integer of at least 1, got {n!r}"):
        from_edge_file(written("0 1\n"), n)


# --- Davis Southern women -----------------------------------------------------------------------


def test_davis_southern_women_is_the_graph_of_networkx() -> None:
    topology = davis_southern_women()
    graph = nx.davis_southern_women_graph()
    names = list(graph)
    assert topology.num_nodes == 32
    assert topology.spec == "davis-southern-women"
    assert topology.payload == b""
    assert {(names[a], names[b]) for a, b in edges(topology)} == set(graph.edges)
    assert topology.max_degree == max(degree for _, degree in graph.degree) == 14
    women = [name for name in names if graph.nodes[name]["bipartite"] == 0]
    assert names[:18] == women
    assert all(a < 18 <= b for a, b in edges(topology))


def test_davis_southern_women_never_changes() -> None:
    # The spec travels, not the edges: networkx may not order or join its nodes in another way.
    listed = repr(sorted(edges(davis_southern_women()))).encode()
    assert len(edges(davis_southern_women())) == 89
    assert hashlib.sha256(listed).hexdigest()[:16] == "f919ff2c6bc9958c"
