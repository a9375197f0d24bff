"""Topologies and plans can be copied and pickled, although they have local functions."""

import copy
import pickle
from dataclasses import replace
from functools import wraps

import networkx as nx
import numpy as np
import pytest

from flwr_gossip import Gossip, Teleportation
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.plans.searches import Search
from flwr_gossip.server_free.topologies import from_spec

NODES = 8
ARGUMENTS = {"K": "2", "P": "0.7,seed=3", "RxC": "2x4", "G": "3", "D": "3,seed=1", "K,P": "2,0.5"}


def copy_of(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301


def rows(topology):
    nodes = range(topology.num_nodes)
    return [(topology.weights(n, t), topology.readers(n, t)) for t in (1, 2, 3) for n in nodes]


def alone(node, phase):
    return {node: 1.0}


@pytest.mark.parametrize("form", [*topologies.SPECS, "lazy:ring"])
def test_a_built_in_topology(form, tmp_path):
    name, colon, arguments = form.partition(":")
    file = tmp_path / "edges.txt"
    file.write_text("".join(f"{node} {node + 1}\n" for node in range(NODES - 1)))
    if name == "contacts":
        file.write_text("".join(f"{node} {node} {node + 1}\n" for node in range(NODES - 1)))
    files = {"FILE": str(file), "FILE,window=SECONDS": f"{file},window=2"}
    spec = name + colon + (ARGUMENTS | files).get(arguments, arguments)
    topology = from_spec(spec, 32 if "davis" in spec else NODES)
    file.unlink()
    assert copy_of(topology) == topology
    assert rows(copy_of(topology)) == rows(topology)


def test_a_users_graph_keeps_its_weights_and_names():
    named = topologies.from_networkx(nx.path_graph(["c", "a", "b"]))
    for topology in (named, topologies.from_matrix(np.array([[0.9, 0.1], [0.5, 0.5]]))):
        assert rows(copy_of(topology)) == rows(topology)
    assert copy_of(named)._names == ("a", "b", "c")


def test_a_users_rows_are_never_replaced_by_those_of_the_spec():
    own = replace(topologies.ring(4), row_of=alone, readers_of=None, modes_of=None)
    assert rows(copy_of(own)) == rows(own)
    with pytest.raises((AttributeError, pickle.PicklingError), match="local"):
        pickle.dumps(topologies.lazy(own))


def mismatched_topologies():
    """Return topologies whose spec or payload stands for other rows than they have."""
    ring, chain = topologies.ring(6), topologies.chain(6)
    renamed = replace(chain, spec="ring")
    even, uneven = (topologies.from_matrix([[w, 1 - w], [1 - w, w]]) for w in (0.5, 0.9))
    return [
        renamed,
        topologies.lazy(renamed),
        replace(ring, row_of=topologies.directed_ring(6).row_of),
        replace(ring, row_of=topologies.ring(8).row_of, readers_of=None),
        replace(ring, row_of=wraps(ring.row_of)(lambda node, phase: {node: 1.0})),
        replace(topologies.random_regular(6, 2, seed=1), spec="random-regular:2,seed=2"),
        replace(even, row_of=uneven.row_of),
    ]


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_a_copy_keeps_the_rows_whatever_the_spec_says(duplicate):
    for topology in mismatched_topologies():
        assert rows(duplicate(topology)) == rows(topology)
    assert duplicate(replace(topologies.ring(6), modes_of=None)).modes(1) is None


def test_a_copied_strategy_or_plan_keeps_the_rows():
    renamed = replace(topologies.chain(6), spec="ring")
    strategy = Gossip(renamed)
    for owner in (strategy, strategy.plan(6, 2)):
        assert rows(copy.deepcopy(owner).topology) == rows(topologies.chain(6))


def test_a_pickle_fails_rather_than_give_other_rows():
    for topology in mismatched_topologies():
        with pytest.raises((AttributeError, pickle.PicklingError), match="pickle"):
            pickle.dumps(topology)


def test_copies_and_loaded_pickles_can_be_pickled_again():
    ring = topologies.ring(6)
    for topology in (copy.copy(ring), copy.deepcopy(ring), copy_of(ring)):
        assert rows(copy_of(topology)) == rows(ring)


@pytest.mark.parametrize(
    "make",
    [
        lambda: Gossip("ring").plan(NODES, 4).with_live(2, range(1, NODES)),
        lambda: Gossip("ring").plan(NODES, 4).with_newcomers([2]).with_live(2, range(NODES + 1)),
        lambda: Gossip("directed-ring", algorithm="push-sum").plan(NODES, 4),
        lambda: Gossip("ring", algorithm="exact-diffusion").plan(NODES, 4),
        lambda: Teleportation(4, "ring", average_every=2).plan(NODES, 4),
        lambda: Search(NODES).passes(4)[0].plan,
    ],
)
def test_a_plan_that_has_been_used(make):
    def rounds(plan):
        return [plan.row(slot, round) for round in (1, 2, 3, 4) for slot in range(4)]

    plan = make()
    used = rounds(plan)
    assert copy_of(plan) == plan
    assert rounds(copy_of(plan)) == used
