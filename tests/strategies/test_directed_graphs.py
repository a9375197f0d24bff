"""Directed networkx graphs: all nodes count alike, also after some have left."""

from __future__ import annotations

from collections.abc import Sequence

import networkx as nx
import numpy as np
import pytest

from flwr_gossip.server_free import theory
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.topologies import (
    check_doubly_stochastic,
    directed_ring,
    from_bytes,
    from_matrix,
    from_networkx,
    restricted,
)
from flwr_gossip.strategies import Gossip
from support.apps import Calls, initial, local_update, play, quadratic_app, to_vector
from support.reference import dense, doubly_stochastic

CLOSE = {"rtol": 1e-12, "atol": 1e-12}


def random_graph(num_nodes: int) -> nx.DiGraph[int]:
    """Return a directed ring with random further edges, so that it is strongly connected."""
    graph = nx.gnp_random_graph(num_nodes, 0.2, seed=4, directed=True)
    nx.add_cycle(graph, range(num_nodes))
    return graph


GRAPHS = {"ring": nx.cycle_graph(6, nx.DiGraph), "random": random_graph(9)}
each_graph = pytest.mark.parametrize("graph", GRAPHS.values(), ids=GRAPHS)


@each_graph
def test_the_weights_are_doubly_stochastic_on_the_edges(graph: nx.DiGraph[int]) -> None:
    topology = from_networkx(graph)
    receives = nx.to_numpy_array(graph, weight=None).T + np.eye(len(graph))
    np.testing.assert_allclose(topology.matrix(1), doubly_stochastic(receives), **CLOSE)
    assert not topology.symmetric
    assert topology.readers(0, 1) == tuple(sorted(graph[0]))
    assert from_bytes(topology.payload) == topology
    backwards = nx.DiGraph(list(graph.edges)[::-1])
    assert from_networkx(backwards) == topology


def test_a_directed_ring_is_the_one_of_the_catalogue() -> None:
    ring = nx.cycle_graph(6, nx.DiGraph)
    np.testing.assert_array_equal(
        from_networkx(ring.reverse()).matrix(1), directed_ring(6).matrix(1)
    )
    assert theory.spectral_gap(from_networkx(ring)) == pytest.approx(
        theory.spectral_gap(directed_ring(6))
    )


def test_edges_in_both_directions_make_an_undirected_graph() -> None:
    graph = nx.wheel_graph(7)
    assert from_networkx(graph.to_directed()) == from_networkx(graph)


@pytest.mark.slow
def test_a_graph_in_which_models_hardly_spread_is_refused() -> None:
    graph = nx.cycle_graph(400, nx.DiGraph)
    graph.add_edge(0, 200)
    with pytest.raises(PlanError, match=r"models spread too slowly .* Add edges"):
        from_networkx(graph)


@each_graph
@pytest.mark.slow
def test_runs_give_the_numbers_of_the_reference(graph: nx.DiGraph[int]) -> None:
    calls, strategy = Calls(), Gossip(from_networkx(graph), evaluate_every=3)
    result = play(strategy, quadratic_app(calls), len(graph), 7, initial("float64"))
    plan, x0 = strategy.plan(len(graph), 7), to_vector(initial("float64"))
    final = dense(plan, x0, local_update, 7)
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)
    for (node, round), z in calls.given.items():
        np.testing.assert_allclose(z, dense(plan, x0, local_update, round - 1)[node], **CLOSE)


@pytest.mark.parametrize("live", [[0, 1, 2, 4, 5, 6, 7, 8], [1, 2, 3, 4, 5, 6, 7, 8], [3]])
def test_the_nodes_that_are_left_count_alike(live: Sequence[int]) -> None:
    graph = GRAPHS["random"]
    w = restricted(from_networkx(graph), live).matrix(1)[np.ix_(live, live)]
    check_doubly_stochastic(w, "w")
    np.testing.assert_allclose(w, from_networkx(graph.subgraph(live)).matrix(1), **CLOSE)


def test_matrices_without_own_weights_are_scaled_too() -> None:
    rotations = [np.roll(np.eye(5), shift, axis=1) for shift in (1, 2)]
    left = restricted(from_matrix(np.mean(rotations, axis=0)), [0, 1, 2, 4])
    check_doubly_stochastic(left.matrix(1)[np.ix_([0, 1, 2, 4], [0, 1, 2, 4])], "w")


def test_nodes_that_no_longer_reach_all_others_still_receive() -> None:
    left = restricted(from_networkx(GRAPHS["ring"]), [0, 1, 2, 4, 5])
    assert left.weights(1, 1) == {0: 0.5, 1: 0.5}
    assert left.weights(4, 1) == {4: 1.0}
