"""Tests that every topology must pass, with sizes and arguments that hypothesis chooses.

A *form* is the name of a topology with its parameters, such as ``torus:RxC``. The first test fails
if a form that ``from_spec`` knows has no entry in ``FORMS``.
"""

from __future__ import annotations

import contextlib
import re
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import networkx as nx
import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray
from scipy.optimize import linear_sum_assignment

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.topologies import Topology, from_spec
from support.graphs import both_ways, edges

Instance = tuple[str, int]
"""A spec and a number of nodes that fits it."""

ROUNDS = 64
"""Number of rounds that count as a period if the topology draws a new W for each round."""

sizes = st.sampled_from([1, 2, 3, 4, 16, 31, 32, 33]) | st.integers(1, 40)
powers_of_two = st.sampled_from([1, 2, 4, 8, 16, 32])
seeds = st.sampled_from(["", ",seed=1", ",seed=77"])


@dataclass(frozen=True)
class Form:
    """Facts about a form that the tests cannot derive from its topologies.

    ``kind`` is "static" (undirected, with Metropolis-Hastings weights), "varying" (several
    symmetric phases), "fresh" (a new symmetric W for each round) or "directed" (anything else).
    ``at_scale`` is an instance with about 100,000 nodes, or None if rows are dense or the graph has
    to be built as a whole. ``graph`` returns networkx's graph of an instance, on the nodes 0..n-1.
    ``modes`` is True if the spectrum always has a closed form; it is not used for "fresh" forms.
    ``connects`` is True if models reach every node over a period.
    """

    kind: Literal["static", "varying", "fresh", "directed"]
    instances: st.SearchStrategy[Instance]
    at_scale: Instance | None = None
    graph: Callable[[int, str], nx.Graph] | None = None
    modes: bool = True
    connects: bool = True


def plain(
    kind: Literal["static", "varying", "directed"],
    spec: str,
    graph: Callable[[int, str], nx.Graph] | None = None,
    *,
    ns: st.SearchStrategy[int] = sizes,
    scale: int | None = 100_000,
    modes: bool = True,
    connects: bool = True,
) -> Form:
    """Return the entry of a form without arguments."""
    at_scale = (spec, scale) if scale else None
    return Form(kind, ns.map(lambda n: (spec, n)), at_scale, graph, modes, connects)


def with_sides(name: str, periodic: bool) -> Form:
    """Return the entry of a form with rows and columns."""
    sides = st.tuples(st.integers(1, 7), st.integers(1, 6))
    instances = sides.map(lambda rc: (f"{name}:{rc[0]}x{rc[1]}", rc[0] * rc[1]))

    def graph(_n: int, argument: str) -> nx.Graph:
        rows, columns = map(int, argument.split("x"))
        return numbered(nx.grid_2d_graph(rows, columns, periodic=periodic))

    return Form("static", instances, (f"{name}:400x250", 100_000), graph, modes=periodic)


def with_degree(name: str, scale: Instance, least: int = 1) -> Form:
    """Return the entry of a form for any number of nodes and any number from ``least``."""
    instances = st.tuples(st.integers(least, 6), sizes).map(lambda kn: (f"{name}:{kn[0]}", kn[1]))
    return Form("varying", instances, scale, modes=False)


@st.composite
def regular(draw: st.DrawFn) -> Instance:
    n = draw(st.integers(2, 24))
    degree = draw(st.sampled_from([d for d in range(1, n) if n * d % 2 == 0]))
    return f"random-regular:{degree}{draw(seeds)}", n


@st.composite
def random_graph(draw: st.DrawFn) -> Instance:
    return f"erdos-renyi:{draw(st.sampled_from(['0.5', '0.7', '1']))}{draw(seeds)}", draw(sizes)


@st.composite
def small_world(draw: st.DrawFn) -> Instance:
    n = draw(st.integers(3, 40))
    neighbors = draw(st.sampled_from([k for k in (2, 4, 6) if k < n and (k > 2 or n < 10)]))
    return f"small-world:{neighbors},{draw(st.sampled_from(['0', '0.1', '0.5']))}{draw(seeds)}", n


@st.composite
def edge_file(draw: st.DrawFn) -> Instance:
    """Write a connected graph, of two nodes or more, into the current folder."""
    n, seed = draw(st.integers(2, 24)), draw(st.integers(0, 10**6))
    tree = nx.random_labeled_tree(n, seed=seed)
    graph = nx.compose(tree, nx.gnp_random_graph(n, 0.1, seed=seed))
    name = f"graph-{n}-{seed}.txt"
    nx.write_edgelist(graph, name, data=False)
    return f"edges:{name}", n


@st.composite
def contact_file(draw: st.DrawFn) -> Instance:
    """Write the edges of a connected graph, each at a time of its own, into the current folder."""
    n, seed = draw(st.integers(2, 24)), draw(st.integers(0, 10**6))
    rows = (
        f"{time},{i},{j}\n"
        for time, (i, j) in enumerate(nx.random_labeled_tree(n, seed=seed).edges)
    )
    name = f"contacts-{n}-{seed}.csv"
    Path(name).write_text("t,i,j\n" + "".join(rows))
    return f"contacts:{name},window=5", n


def one_contact(n: int) -> str:
    Path("one-contact.txt").write_text(f"0 0 {n - 1}")
    return "contacts:one-contact.txt,window=1"


def numbered(graph: nx.Graph) -> nx.Graph:
    """Return the graph with its nodes renumbered to 0..n-1 in sorted order."""
    return nx.convert_node_labels_to_integers(graph, ordering="sorted")


def binary_tree(n: int, _argument: str) -> nx.Graph:
    return nx.full_rary_tree(2, n)


def hypercube(n: int, _argument: str) -> nx.Graph:
    return numbered(nx.hypercube_graph(n.bit_length() - 1)) if n > 1 else nx.empty_graph(1)


def two_cliques(n: int, _argument: str) -> nx.Graph:
    graph = nx.disjoint_union(nx.complete_graph(n // 2), nx.complete_graph(n - n // 2))
    graph.add_edges_from([(n // 2 - 1, n // 2)] if n > 1 else [])
    return graph


FORMS: dict[str, Form] = {
    "alone": plain("static", "alone", lambda n, _: nx.empty_graph(n), connects=False),
    "base-graph:K": with_degree("base-graph", ("base-graph:3", 100_000)),
    "binary-tree": plain("static", "binary-tree", binary_tree, modes=False),
    "chain": plain("static", "chain", lambda n, _: nx.path_graph(n)),
    "complete": plain("static", "complete", lambda n, _: nx.complete_graph(n), scale=None),
    "contacts:FILE,window=SECONDS": Form("varying", contact_file(), modes=False),
    "davis-southern-women": plain(
        "static",
        "davis-southern-women",
        lambda n, _: nx.convert_node_labels_to_integers(nx.davis_southern_women_graph()),
        ns=st.just(32),
        scale=None,
        modes=False,
    ),
    "directed-ring": plain("directed", "directed-ring"),
    "edges:FILE": Form(
        "static",
        edge_file(),
        None,
        lambda _, name: nx.read_edgelist(name, nodetype=int),
        modes=False,
    ),
    "erdos-renyi:P": Form("static", random_graph(), modes=False),
    "exponential": plain("directed", "exponential"),
    "grid:RxC": with_sides("grid", periodic=False),
    "groups:G": with_degree("groups", ("groups:8", 100_000), least=2),
    "hypercube": plain("static", "hypercube", hypercube, ns=powers_of_two, scale=1 << 17),
    "one-peer-exponential": plain("directed", "one-peer-exponential"),
    "one-peer-hypercube": plain("varying", "one-peer-hypercube", ns=powers_of_two, scale=1 << 17),
    "random-regular:D": Form("fresh", regular()),
    "ring": plain("static", "ring", lambda n, _: nx.cycle_graph(n)),
    "simple-base-graph:K": with_degree("simple-base-graph", ("simple-base-graph:2", 99_991)),
    "small-world:K,P": Form("static", small_world(), modes=False),
    "star": plain("static", "star", lambda n, _: nx.star_graph(n - 1)),
    "torus:RxC": with_sides("torus", periodic=True),
    "two-cliques": plain("static", "two-cliques", two_cliques, scale=None, modes=False),
}


def forms_where(holds: Callable[[Form], object]) -> pytest.MarkDecorator:
    """Return a mark that runs a test for each form whose entry fulfils the condition."""
    return pytest.mark.parametrize("form", [name for name, entry in FORMS.items() if holds(entry)])


every_form = forms_where(lambda entry: True)
few = settings(max_examples=20, deadline=None, suppress_health_check=[HealthCheck.too_slow])
fewer = settings(few, max_examples=5)
"""For code that all forms share."""


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Change to a temporary folder, since edge files are written to the current one."""
    with contextlib.chdir(tmp_path_factory.mktemp("edges")):
        yield


def drawn(data: st.DataObject, form: str) -> Topology:
    """Return a topology of the form."""
    return from_spec(*data.draw(FORMS[form].instances))


def rounds(topology: Topology, without_period: int = 4) -> range:
    """Return the rounds of one period, or the first ``without_period`` if there is none."""
    return range(1, 1 + (topology.period or without_period))


def matrices(topology: Topology, without_period: int = 4) -> Iterator[NDArray[np.float64]]:
    return (topology.matrix(round) for round in rounds(topology, without_period))


def assert_same_values(found: NDArray[np.generic], expected: NDArray[np.generic]) -> None:
    """Check that two spectra have the same values, in any order."""
    apart = np.abs(found[:, None] - expected)
    assert apart[linear_sum_assignment(apart)].max() < 1e-9


def test_every_form_is_tested_here() -> None:
    assert tuple(sorted(FORMS)) == topologies.SPECS


# --- the mixing matrix ------------------------------------------------------------------------


@pytest.mark.slow
@every_form
@few
@given(data=st.data())
def test_w_is_doubly_stochastic_and_has_the_stated_degree_and_symmetry(
    form: str, data: st.DataObject
) -> None:
    topology = drawn(data, form)
    ws = list(matrices(topology))
    assert max(np.count_nonzero(w, axis=1).max() for w in ws) - 1 == topology.max_degree
    assert all((w == w.T).all() for w in ws) == topology.symmetric
    assert topology.symmetric or FORMS[form].kind == "directed"
    for w in ws:
        assert w.dtype == np.float64
        assert w.shape == (topology.num_nodes, topology.num_nodes)
        assert w.min() >= 0
        assert np.diag(w).min() > 0
        np.testing.assert_allclose(w.sum(axis=0), 1, rtol=0, atol=1e-12)
        np.testing.assert_allclose(w.sum(axis=1), 1, rtol=0, atol=1e-12)


@pytest.mark.slow
@every_form
@few
@given(data=st.data(), later=st.integers(0, 100))
def test_rows_readers_and_degree_agree_with_the_matrix(
    form: str, data: st.DataObject, later: int
) -> None:
    topology, round = drawn(data, form), 1 + later
    w = topology.matrix(round)
    for node in range(topology.num_nodes):
        row = topology.weights(node, round)
        assert list(row) == np.flatnonzero(w[node]).tolist()
        assert list(row.values()) == w[node][list(row)].tolist()
        readers = [s for s in np.flatnonzero(w[:, node]).tolist() if s != node]
        assert list(topology.readers(node, round)) == readers
        assert topology.degree(node, round) == len(row) - 1
    sparse = topology.sparse(round)
    assert sparse.nnz == np.count_nonzero(w)
    np.testing.assert_array_equal(sparse.toarray(), w)


@pytest.mark.slow
@every_form
@fewer
@given(data=st.data())
def test_a_row_can_be_changed_without_changing_the_topology(form: str, data: st.DataObject) -> None:
    topology = drawn(data, form)
    topology.weights(0, 1)[0] = 99.0
    assert topology.weights(0, 1)[0] <= 1.0


# --- rounds -----------------------------------------------------------------------------------


@pytest.mark.slow
@forms_where(lambda entry: entry.kind != "fresh")
@few
@given(data=st.data())
def test_rounds_repeat_with_the_period_and_not_sooner(form: str, data: st.DataObject) -> None:
    topology = drawn(data, form)
    period = topology.period
    assert FORMS[form].kind != "static" or period == 1
    phases = [topology.matrix(round).tobytes() for round in range(1, 2 * period + 1)]
    assert phases[:period] == phases[period:]
    for shift in (s for s in range(1, period) if period % s == 0):
        assert phases[:period] != phases[shift : shift + period]
    assert [topology.phase(round) for round in range(1, period + 2)] == [*range(period), 0]


@forms_where(lambda entry: entry.kind == "fresh")
@few
@given(data=st.data())
@pytest.mark.slow
def test_rounds_without_a_period_are_all_different(form: str, data: st.DataObject) -> None:
    spec, n = data.draw(FORMS[form].instances)
    topology = from_spec(spec, n)
    assert topology.period is None
    assert [topology.phase(round) for round in (1, 2, 77)] == [0, 1, 76]
    name, seeded, seed = spec.partition(",seed=")
    other = from_spec(f"{name},seed={int(seed) + 1 if seeded else 5}", n)
    first, second = [[w.tobytes() for w in matrices(t, 16)] for t in (topology, other)]
    if n > 9 and 1 < topology.max_degree < n - 2:  # smaller cases have too few different graphs
        assert len({*first, *second}) == 32
    assert first == [topology.matrix(round).tobytes() for round in range(1, 17)]


@pytest.mark.slow
@every_form
@few
@given(data=st.data())
def test_models_reach_every_node_over_a_period_and_no_round_is_without_effect(
    form: str, data: st.DataObject
) -> None:
    topology = drawn(data, form)
    if topology.num_nodes > 1 and FORMS[form].connects:
        assert all(edges(topology, round) for round in rounds(topology))
    graph = nx.DiGraph()
    graph.add_nodes_from(range(topology.num_nodes))
    for round in rounds(topology, ROUNDS):
        graph.add_edges_from(edges(topology, round))
        if nx.is_strongly_connected(graph):  # further edges cannot change that
            break
    assert nx.is_strongly_connected(graph) == (FORMS[form].connects or topology.num_nodes == 1)


# --- the graph, its names and its spectrum ----------------------------------------------------


@pytest.mark.slow
@forms_where(lambda entry: entry.graph)
@few
@given(data=st.data())
def test_edges_are_those_of_networkx(form: str, data: st.DataObject) -> None:
    spec, n = data.draw(FORMS[form].instances)
    graph = FORMS[form].graph
    assert edges(from_spec(spec, n)) == both_ways(graph(n, spec.partition(":")[2]))


@forms_where(lambda entry: entry.kind == "static" and entry.connects)
@fewer
@given(data=st.data())
@pytest.mark.slow
def test_other_names_of_the_nodes_only_permute_w(form: str, data: st.DataObject) -> None:
    topology = drawn(data, form)
    w = topology.matrix(1)
    names = [f"node-{i}" for i in data.draw(st.permutations(range(topology.num_nodes)))]
    graph = nx.Graph()
    graph.add_nodes_from(data.draw(st.permutations(names)))
    graph.add_edges_from((names[s], names[r]) for s, r in edges(topology))
    renamed = topologies.from_networkx(graph).matrix(1)
    place = [sorted(names).index(name) for name in names]
    np.testing.assert_allclose(renamed[np.ix_(place, place)], w, rtol=0, atol=1e-13)
    np.testing.assert_allclose(np.linalg.eigvalsh(renamed), np.linalg.eigvalsh(w), atol=1e-12)


@pytest.mark.slow
@forms_where(lambda entry: entry.kind != "fresh")
@few
@given(data=st.data())
def test_modes_are_the_spectrum(form: str, data: st.DataObject) -> None:
    topology = drawn(data, form)
    if topology.modes(1) is None:
        assert not FORMS[form].modes
        return
    n, product, alike = topology.num_nodes, np.eye(topology.num_nodes), True
    eigenvalues, energies = np.ones(n, complex), np.ones(n)
    for round in rounds(topology):
        modes, w = topology.modes(round), topology.matrix(round)
        assert modes.eigenvalues.shape == modes.energies.shape == (n,)
        np.testing.assert_allclose(modes.eigenvalues[0], 1, atol=1e-12)
        assert_same_values(np.linalg.eigvals(w), modes.eigenvalues)
        assert_same_values(np.linalg.svd(w, compute_uv=False) ** 2, modes.energies)
        product, alike = w @ product, alike and modes.vertex_transitive
        eigenvalues *= modes.eigenvalues
        energies *= modes.energies
    # All phases have the same eigenvectors, so their modes multiply over a period.
    assert_same_values(np.linalg.eigvals(product), eigenvalues)
    np.testing.assert_allclose(np.trace(product @ product.T), energies.sum(), atol=1e-9)
    if alike:
        variances = np.diag(product @ product.T)
        np.testing.assert_allclose(variances, variances.mean(), atol=1e-12)


@pytest.mark.slow
@every_form
@few
@given(data=st.data())
def test_a_spec_names_its_topology(form: str, data: st.DataObject) -> None:
    topology = drawn(data, form)
    again = from_spec(topology.spec, num_nodes=topology.num_nodes)
    assert again == topology
    for first, second in zip(matrices(topology), matrices(again), strict=True):
        np.testing.assert_array_equal(first, second)


# --- many nodes, and none ---------------------------------------------------------------------


@pytest.mark.slow
@forms_where(lambda entry: entry.at_scale)
def test_a_sparse_row_needs_no_memory_for_all_nodes(form: str) -> None:
    spec, n = FORMS[form].at_scale
    tracemalloc.start()
    try:
        topology = from_spec(spec, num_nodes=n)
        topology.weights(n // 2, 3)  # the first row of a star counts the edges of its centre
        tracemalloc.reset_peak()
        before, _ = tracemalloc.get_traced_memory()
        for node in (1, n // 3, n - 1):
            for round in rounds(topology):
                assert len(topology.weights(node, round)) <= 18
                assert len(topology.readers(node, round)) <= 17
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak - before < n  # bytes: less than one for each node


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["complete", "star", "two-cliques"])
def test_a_dense_row_costs_no_more_than_its_length(spec: str) -> None:
    topology = from_spec(spec, num_nodes=50_000)  # n^2 steps would take minutes
    row = topology.weights(0, 1)
    assert len(row) == topology.degree(0, 1) + 1 >= 25_000
    np.testing.assert_allclose(sum(row.values()), 1, atol=1e-9)
    from_spec(spec, num_nodes=10**12)  # costs nothing, because no row is computed


@pytest.mark.slow
@pytest.mark.parametrize("form", sorted(FORMS))
@pytest.mark.parametrize("n", ["8", None, 9.5, True])
def test_a_number_of_nodes_that_is_no_integer_is_refused(form: str, n: object) -> None:
    name, colon, arguments = form.partition(":")
    spec = f"{name}:2,0.5" if "," in arguments else f"{name}:1" if colon else name
    if "RxC" in form:
        spec = f"{name}:2x4"
    spec = one_contact(1) if name == "contacts" else spec
    with pytest.raises(PlanError, match=f"num_nodes (is|must be .*, got) '?{n}"):
        from_spec(spec, num_nodes=n)  # type: ignore[arg-type]


@pytest.mark.slow
@every_form
@pytest.mark.parametrize("n", [1, 2])
def test_one_and_two_nodes_work_or_are_refused_with_a_reason(form: str, n: int) -> None:
    name, colon, _ = form.partition(":")
    Path("one-edge.txt").write_text("0 1" if n == 2 else "# none")
    arguments = {
        "edges": "one-edge.txt",
        "erdos-renyi": "0.9",
        "grid": f"1x{n}",
        "groups": "2",
        "torus": f"1x{n}",
        "small-world": "2,0.1",
    }
    spec = f"{name}:{arguments.get(name, 1)}" if colon else form
    spec = one_contact(n) if name == "contacts" else spec
    try:
        topology = from_spec(spec, num_nodes=n)
    except PlanError as error:
        assert name in {"davis-southern-women", "random-regular", "small-world"}
        assert re.search(f"num_nodes (is|must be .*, got) {n}", str(error))
        return
    share = 1 / n if FORMS[form].connects else 1.0
    assert topology.weights(0, 1)[0] == share
    assert topology.max_degree == (n - 1 if FORMS[form].connects else 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "form", sorted({*FORMS} - {"davis-southern-women", "grid:RxC", "torus:RxC"})
)
@pytest.mark.parametrize("n", [0, -1, -7])
def test_sizes_below_one_are_refused(form: str, n: int) -> None:
    name, _, arguments = form.partition(":")
    spec = f"{name}:2,0.5" if "," in arguments else f"{name}:1" if arguments else name
    spec = one_contact(1) if name == "contacts" else spec
    with pytest.raises(PlanError, match=f"{name}.*: num_nodes must be an integer .*, got {n}"):
        from_spec(spec, num_nodes=n)


@pytest.mark.slow
@every_form
@fewer
@given(data=st.data(), beyond=st.sampled_from([-1, 0, 100]))
def test_nodes_outside_are_refused(form: str, data: st.DataObject, beyond: int) -> None:
    topology = drawn(data, form)
    node = beyond if beyond < 0 else topology.num_nodes + beyond
    for ask in (topology.weights, topology.readers, topology.degree):
        with pytest.raises(PlanError, match=f"node must be between 0 and .*, got {node}"):
            ask(node, 1)
