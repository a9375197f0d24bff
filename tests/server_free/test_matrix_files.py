"""Matrices as users save them: the adjacency matrix of a graph, and a rounded mixing matrix."""

import io

import networkx
import numpy as np
import pytest

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import PlanError


def lines(rows, separator=","):
    return "".join(separator.join(map(str, row)) + "\n" for row in rows)


def indexed(names, matrix):
    return [[name, *row] for name, row in zip(names, matrix.tolist(), strict=True)]


def words(matrix):
    return list("zyxwvuts"[: len(matrix)])


FORMS = {
    "integers": lambda m: lines(m, " "),
    "numpy's default": lambda m: lines([[f"{x:.18e}" for x in row] for row in m], " "),
    "with self-loops": lambda m: lines(m + np.eye(len(m), dtype=int), "\t"),
    "weights": lambda m: lines(m * 7, ";"),
    "bools": lambda m: lines(m > 0),
    "a comment": lambda m: "# my graph\n" + lines(m),
    "a title": lambda m: "sep=,\n" + lines(m),
    "separators at the end": lambda m: lines(m).replace("\n", ",\n"),
    "pandas": lambda m: lines([["", *range(len(m))], *indexed(range(len(m)), m)]),
    "pandas without the index": lambda m: lines([range(len(m)), *m]),
    "names": lambda m: lines([["site", *words(m)], *indexed(words(m), m)]),
    "R": lambda m: lines([words(m), *indexed(words(m), m)], " "),
    "names above": lambda m: lines([words(m), *m]),
    "names at the left": lambda m: lines(indexed(words(m), m)),
}


@pytest.mark.parametrize("num_nodes", [3, 4, 8])
@pytest.mark.parametrize("form", FORMS)
def test_an_adjacency_matrix_gives_its_graph(form, num_nodes, tmp_path):
    graph = networkx.path_graph(num_nodes)
    graph.add_edge(1, num_nodes - 1)
    (tmp_path / "graph").write_text(FORMS[form](networkx.to_numpy_array(graph, dtype=int)))
    for stated in (None, num_nodes):
        read = topologies.from_edge_file(tmp_path / "graph", stated)
        np.testing.assert_array_equal(read.matrix(1), topologies.from_networkx(graph).matrix(1))


def test_an_edge_goes_from_the_row_to_the_column(tmp_path):
    (tmp_path / "graph").write_text(lines(np.roll(np.eye(4, dtype=int), 1, axis=1)))
    assert set(topologies.from_edge_file(tmp_path / "graph").weights(1, 1)) == {0, 1}


@pytest.mark.parametrize("header", ["", "source,target,weight\n"])
def test_three_weighted_edges_are_no_matrix(header, tmp_path):
    (tmp_path / "graph").write_text(header + "0,1,0.5\n1,2,0.5\n2,3,0.5\n")
    assert topologies.from_edge_file(tmp_path / "graph").num_nodes == 4


def test_a_square_table_that_may_be_either_is_refused(tmp_path):
    (tmp_path / "graph").write_text(lines(np.ones((6, 6), int) + np.eye(6, dtype=int)))
    with pytest.raises(PlanError, match="may be an adjacency matrix"):
        topologies.from_edge_file(tmp_path / "graph")


def test_a_matrix_that_lacks_a_row_is_no_graph_of_two_nodes(tmp_path):
    (tmp_path / "graph").write_text(lines(1 - np.eye(6, dtype=int)[:5]))
    with pytest.raises(PlanError, match="adjacency matrix, but it is not a square table"):
        topologies.from_edge_file(tmp_path / "graph")


@pytest.mark.parametrize("decimals", [3, 6, 8])
def test_a_mixing_matrix_from_a_text_file_is_corrected(decimals):
    ring, text = topologies.ring(6).matrix(1), io.StringIO()
    np.savetxt(text, ring, fmt=f"%.{decimals}f")
    read = topologies.from_matrix(np.loadtxt(io.StringIO(text.getvalue())))
    np.testing.assert_allclose(read.matrix(1), ring, atol=1e-15)


def test_exact_rows_stay_as_they_are_if_the_columns_nearly_sum_to_one():
    matrix = np.array([[0.501, 0.499], [0.5, 0.5]])
    np.testing.assert_array_equal(topologies.from_matrix(matrix).matrix(1), matrix)


def test_a_device_that_never_meets_anyone_stays_in_a_contact_trace():
    trace = topologies.from_contacts([(0, 0, 1), (0, 2, -1), (0, 3, -1)], window_s=1)
    assert [sorted(trace.weights(node, 1)) for node in range(4)] == [[0, 1], [0, 1], [2], [3]]
