"""Codecs and algorithms keep FedAvg's accuracy on unscaled features, and its pruned weights."""

from contextlib import ExitStack

import networkx as nx
import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.algorithms import State, get_algorithm
from flwr_gossip.server_free.algorithms.overlap import Overlap
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.topologies import from_networkx
from flwr_gossip.strategies import Gossip, serverless
from support import reference
from support.apps import local_update, over_grpc, peers, play

pytestmark = pytest.mark.usefixtures("early_parts", "equal_lines")

NODES = 4
QUIET = {"fraction_evaluate": 0.0, "peer_timeout": 60.0}
DIRECTED = from_networkx(nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 0), (0, 2)]))
BOTH = [False, True]


def run(strategy, first, train, rounds, over_peers=False):
    """Return the result and the final weights; ``train(z, node, round)`` returns h."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def step(msg, context):
        node, round = context.node_config["partition-id"], msg.content["config"]["server-round"]
        h = train(from_record(msg.content["arrays"])["weight"], node, round)
        arrays, metrics = ArrayRecord({"weight": Array(h)}), MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    with ExitStack() as stack:
        grid = over_grpc(stack.enter_context(peers(NODES))) if over_peers else {}
        arrays = ArrayRecord({"weight": Array(first)})
        result = play(strategy, app, NODES, rounds, arrays, grid=grid)
    return result, from_record(result.arrays)["weight"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("width", "codec", "over_peers"),
    [
        (30, "update:int4", False),
        (3000, "update:int8", False),
        (3000, "block-int8:lossy", False),
        (3000, "choco:block-int8", False),
        (3000, "fp16", False),
        (3000, "update:int4", True),
    ],
)
def test_a_linear_model_of_unscaled_features_predicts_as_with_fedavg(width, codec, over_peers):
    rng = np.random.default_rng(0)
    scales, standard = 10 ** rng.uniform(-6, 9, width), rng.normal(size=(200, width))
    x, y = standard * scales, standard @ rng.normal(size=(width, 4))
    rates = 0.5 / np.linalg.norm(standard[::NODES], 2) ** 2 / scales[:, None] ** 2

    def train(w, node, round):
        return w - rates * (x[node::NODES].T @ (x[node::NODES] @ w - y[node::NODES]))

    _, expected = run(FedAvg(fraction_evaluate=0.0), np.zeros((width, 4)), train, 5)
    strategy = Gossip("complete", codec=codec, **QUIET)
    _, found = run(strategy, np.zeros((width, 4)), train, 5, over_peers)
    assert np.linalg.norm(x @ (found - expected)) < 0.02 * np.linalg.norm(x @ expected)


def start(size):
    return np.random.default_rng(0).normal(size=size)


def pruning(begins=lambda node: 3, ends=99):
    """Return a training that keeps only every fourth weight in some rounds."""

    def train(z, node, round):
        is_pruned = (np.arange(z.size) % 4 > 0) & (begins(node) <= round < ends)
        return local_update(z, node, round) * ~is_pruned

    return train


def check_pruned(weights):
    np.testing.assert_array_equal(weights == 0, np.arange(weights.size) % 4 > 0)


ALGORITHMS = [
    {"topology": "complete", "momentum": 0.9},
    {"topology": "complete", "overlap": True},
    {"topology": "one-peer-exponential", "overlap": True},
    {"topology": "complete", "overlap": True, "momentum": 0.9},
    {"topology": DIRECTED, "algorithm": "push-sum"},
]
CODECS = [
    {"codec": "update:int4"},
    {"codec": "update:int8", "momentum": 0.9},
    {"codec": "update:int4", "overlap": True},
    {"topology": "complete", "codec": "block-int8:lossy"},
    {"topology": "ring", "codec": "choco:fp16"},
    {"topology": "complete", "codec": "choco:block-int8"},
    {"topology": "ring", "codec": "choco:bf16", "momentum": 0.9},
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "rounds"),
    [*((options, 3) for options in ALGORITHMS + CODECS), (CODECS[1], 6), (CODECS[-1], 6)],
    ids=str,
)
def test_pruned_weights_are_zero_from_the_first_round_on(options, rounds):
    check_pruned(run(Gossip(**options, **QUIET), start(1024), pruning(), rounds)[1])


@pytest.mark.slow
@pytest.mark.parametrize("options", [CODECS[1], CODECS[3]], ids=str)
def test_so_they_are_in_parts(options):
    given = []

    def train(z, node, round):
        if round == 4:
            given.append(z)
        return pruning(lambda node: 2)(z, node, round)

    _, final = run(Gossip(**options, **QUIET), start(16_384), train, 4, over_peers=True)
    for weights in (*given, final):
        check_pruned(weights)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"codec": "update:int4"}, {"overlap": True}], ids=str)
def test_a_training_that_only_keeps_the_zeros_it_gets_keeps_the_model_pruned(options):
    def train(z, node, round):
        return pruning(ends=4)(z, node, round) * (z != 0)

    strategy = serverless(FedAvg(fraction_evaluate=0.0), **options)
    check_pruned(run(strategy, start(1024), train, 6)[1])


@pytest.mark.parametrize("options", ALGORITHMS, ids=str)
@pytest.mark.slow
def test_nodes_may_begin_to_prune_in_different_rounds_and_weights_grow_back(options):
    train, given = pruning(lambda node: 2 + node % 2, ends=6), {}

    def recording(z, node, round):
        given[node, round] = z
        return train(z, node, round)

    result, final = run(Gossip(**options, **QUIET), start(16), recording, 7)
    for node in range(NODES):
        check_pruned(given[node, 6])
    assert final.all()
    z = reference.with_algorithm(result.plan, start(16), train, 7)
    if result.plan.algorithm.name != "push-sum":  # whose mean is weighted by the masses
        np.testing.assert_allclose(final, z.mean(axis=0), rtol=0, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("over_peers", BOTH)
def test_weights_that_grow_back_are_sent_as_updates_again(over_peers):
    size = 16_384 if over_peers else 1024
    _, expected = run(FedAvg(fraction_evaluate=0.0), start(size), pruning(ends=4), 5)
    strategy = Gossip(codec="update:int8", **QUIET)
    _, found = run(strategy, start(size), pruning(ends=4), 5, over_peers)
    np.testing.assert_allclose(found, expected, rtol=0, atol=0.01)


def test_with_overlap_a_zero_that_a_node_has_not_touched_is_not_pruned():
    """As with sparse features, each weight is trained by one node only."""

    def train(z, node, round):
        return z + (np.arange(NODES) == node)

    _, final = run(Gossip("complete", overlap=True, **QUIET), np.zeros(NODES), train, 5)
    np.testing.assert_allclose(final, 5 / NODES)


@pytest.mark.parametrize("algorithm", ["exact-diffusion", "gradient-tracking"])
def test_with_corrections_of_drift_pruned_weights_are_zero_up_to_rounding(algorithm):
    _, final = run(Gossip("ring", algorithm=algorithm, **QUIET), start(16), pruning(), 4)
    check_pruned(final.round(12))


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["exact-diffusion", "gradient-tracking"])
def test_a_zero_that_only_some_nodes_return_is_a_number_like_any_other(algorithm):
    def final(almost_zero):
        def train(z, node, round):
            return np.where(np.arange(NODES) == node, almost_zero, local_update(z, node, round))

        return run(Gossip("ring", algorithm=algorithm, **QUIET), start(NODES), train, 4)[1]

    np.testing.assert_allclose(final(0.0), final(1e-30), rtol=0, atol=1e-12)


@pytest.mark.parametrize("name", ["momentum", "overlap"])
@pytest.mark.slow
def test_the_tensors_of_the_vectorized_simulation_are_pruned_alike(name):
    import torch

    rule = Overlap(0.9) if name == "overlap" else get_algorithm(name)

    def published(convert):
        state = rule.init(convert(start(16)))
        for round in range(1, 7):
            given, kept = rule.before_training(state)
            state = rule.after_training(convert(pruning(ends=5)(np.asarray(given), 0, round)), kept)
            yield np.asarray(state.model)
            state = State(state.model + 0.1, state.mixed, state.own)

    np.testing.assert_array_equal([*published(torch.tensor)], [*published(np.array)])
