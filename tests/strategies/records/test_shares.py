"""The verdict's shares are those that each node's updates really have in the final model."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.simulated_time import deliveries
from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange import shared_mean
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages import FOR_ALL_NODES
from flwr_gossip.server_free.peers.types import Missing
from flwr_gossip.server_free.runs.verdict import Verdict, with_shares
from flwr_gossip.server_free.simulation import Network, OnlineTrace, OnOff
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support import reference
from support.apps import Crash, CrashingApp, play

NODES = 5
WEIGHTED = {"weighting": "examples"}


def marked(strategy, rounds, nodes=NODES, fault=lambda node, round: None, size=None, **start):
    """Train an app in which node i adds 1 to number i, so the model is the sum of its weights."""
    app = CrashingApp(mods=[gossip_mod])

    @app.train()
    def train(msg, ctxt):
        node, round = int(ctxt.node_config["partition-id"]), msg.content["config"]["server-round"]
        if error := fault(node, round):
            raise error("no power")
        w = from_record(msg.content["arrays"])["w"] + np.eye(nodes)[node]
        metrics = MetricRecord({"num-examples": size(node, round) if size else node + 1})
        content = {"arrays": ArrayRecord({"w": Array(w)}), "metrics": metrics}
        return Message(RecordDict(content), reply_to=msg)

    # Not zeros, which push-sum takes for pruned weights.
    return play(strategy, app, nodes, rounds, ArrayRecord({"w": Array(np.ones(nodes))}), **start)


def assert_real(result):
    marks = from_record(result.arrays)["w"] - 1
    np.testing.assert_allclose(result.verdict.shares, marks / marks.sum(), atol=1e-8)


def cut_links(monkeypatch, is_cut):
    accept = Fetcher.accept

    def accept_some(self, id, answer, oldest=0):
        if id.node != self.node and id.kind == "half-step" and is_cut(self.node, id):
            answer = Missing(id, "damaged", "the link is cut")
        return accept(self, id, answer, oldest)

    monkeypatch.setattr(Fetcher, "accept", accept_some)


STRATEGIES = {
    "ring": lambda **o: Gossip("ring", **o),
    "directed": lambda **o: Gossip("one-peer-exponential", **o),
    "complete": lambda **o: Gossip("complete", **o),
    "star": lambda **o: Gossip("star", fetch_models=2, **o),
    "teleportation": lambda **o: Teleportation(3, **o),
    "one slot": lambda **o: Teleportation(1, **o),
    "weighted ring": lambda **o: Gossip("ring", **WEIGHTED, **o),
    "weighted groups": lambda **o: Gossip("base-graph:2", **WEIGHTED, **o),
    "weighted complete": lambda **o: Gossip("complete", **WEIGHTED, **o),
    "weighted teleportation": lambda **o: Teleportation(3, **WEIGHTED, **o),
}


@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.slow
def test_with_random_faults_the_shares_are_those_of_the_marks(name, monkeypatch):
    rng = np.random.default_rng([0, len(name)])
    lost, sizes = rng.random((NODES, NODES, 13)) < 0.3, rng.integers(0, 9, (NODES, 13))
    faults = rng.choice([None, RuntimeError, Crash], (NODES, 13), p=[0.87, 0.1, 0.03])
    faults[:, 1] = None
    cut_links(monkeypatch, lambda reader, id: lost[reader, id.node, id.round])
    strategy = STRATEGIES[name](fraction_evaluate=0)
    result = marked(strategy, 12, fault=lambda *at: faults[at], size=lambda *at: int(sizes[at]))
    assert result.missing_models
    assert_real(result)


@pytest.mark.slow
def test_a_share_is_the_effect_of_a_sites_updates_on_the_dense_reference(monkeypatch):
    cut_links(monkeypatch, lambda reader, id: id.node == 3 and id.round >= 3)
    result = marked(Gossip("ring", fraction_evaluate=0), 10)
    missing = [(one.reader_slot, one.round, one.slot) for one in result.missing_models]

    def final(site):
        def train(z, node, round):
            return z + np.sin(node + round) + (node == site)

        return reference.dense(result.plan, [0.0], train, 10, missing).mean()

    effects = np.array([final(site) - final(None) for site in range(NODES)])
    np.testing.assert_allclose(result.verdict.shares, effects / 10, atol=1e-8)
    assert result.verdict.intended_shares == (0.2,) * NODES
    assert result.verdict.uneven_nodes[0] == 3


def assert_shares_of_reference(result, rounds):
    missing = [(one.reader_slot, one.round, one.slot) for one in result.missing_models]
    lost = {(one.holder, one.round) for one in result.missing_models}

    def train(z, node, round):
        return z + np.eye(len(z))[node] * ((node, round) not in lost)

    x0 = np.zeros(result.plan.num_nodes)
    z = reference.dense(result.plan, x0, train, rounds, missing, reported=result.missing_models)
    marks = z[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(from_record(result.arrays)["w"] - 1, marks, atol=1e-8)
    np.testing.assert_allclose(result.verdict.shares, marks / marks.sum(), atol=1e-8)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [5, 22])
def test_a_model_from_further_away_counts_for_those_who_trained_it(nodes, monkeypatch):
    """All but two nodes of a chain lose their models of round 3."""
    accept = Fetcher.accept

    def accept_some(self, id, answer, oldest=0):
        if id.node > 1 and id.round == 3:
            answer = Missing(id, "dropped", "its peer has lost it")
        return accept(self, id, answer, oldest)

    monkeypatch.setattr(Fetcher, "accept", accept_some)
    result = marked(Gossip("chain", fraction_evaluate=0, rounds_per_message=1), 5, nodes)
    used = {one.reader: (one.used_node, one.used_round) for one in result.missing_models}
    assert [used[node] for node in range(3, nodes)] == [(1, 3)] * (nodes - 3)
    assert_shares_of_reference(result, 5)


def test_a_node_that_returns_without_a_live_neighbour_counts_as_the_plan_says():
    strategy = Gossip("chain", fraction_evaluate=0, rounds_per_message=3)
    result = marked(strategy, 6, fault=lambda node, round: node > 1 and round == 3 and Crash)
    assert result.plan.live_in(4) == (0, 1)
    assert [source.node for source in result.plan.sources(4, 5)] == [1]
    assert_shares_of_reference(result, 6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "message_s"),
    [
        ("ring", 0.1),
        ("directed", 0.0),
        ("teleportation", 0.1),
        ("one slot", 0.0),
        ("weighted ring", 0.0),
    ],
)
def test_on_a_network_whose_nodes_are_often_offline(name, message_s):
    rng = np.random.default_rng([1, len(name)])
    changes = np.cumsum(rng.uniform(1.0, 6.0, (NODES, 40, 2)).reshape(NODES, -1), axis=1)
    spans = (changes - changes[:, :1]).reshape(NODES, -1, 2).tolist()
    network = Network(
        compute_s=1.0, availability=OnlineTrace(dict(enumerate(spans))), message_s=message_s
    )
    strategy = STRATEGIES[name](fraction_evaluate=0, rounds_per_message=2)
    result = marked(strategy, 20, grid={"network": network})
    assert result.missing_models or result.plan.live
    assert_real(result)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda: Gossip("star", algorithm="push-sum"),
        lambda: Gossip("ring", **WEIGHTED),
        lambda: Teleportation(2),
        lambda: serverless(FedAvg(fraction_train=0.6, fraction_evaluate=0)),
    ],
)
def test_without_faults_the_shares_are_as_intended(make):
    result = marked(make(), 8)
    assert_real(result)
    np.testing.assert_allclose(result.verdict.shares, result.verdict.intended_shares, rtol=0.2)
    assert str(result.verdict) == ""


def test_many_simulated_nodes_that_share_one_mean():
    strategy = Gossip("complete", fraction_evaluate=0, **WEIGHTED)
    assert_real(marked(strategy, 3, 10, lambda node, round: node == round and RuntimeError))


@pytest.mark.slow
def test_a_large_average_on_a_rough_network_is_computed_and_listed_once(monkeypatch):
    nodes, network = 24, Network.mobile(availability=OnOff(15, 3), loss_probability=0.02)

    def run(most_readers):
        monkeypatch.setattr(shared_mean, "MIN_SLOTS", most_readers + 1)
        for module in (shared_mean, deliveries):
            monkeypatch.setattr(module, "MOST_READERS", most_readers)
        strategy = STRATEGIES["weighted complete"](fraction_evaluate=0, peer_timeout=1.0)
        fails = lambda node, round: node == round and RuntimeError  # noqa: E731
        return marked(strategy, 4, nodes, fails, grid={"network": network})

    shared, alone = run(16), run(nodes)
    assert_real(shared)
    np.testing.assert_allclose(shared.arrays["w"].numpy(), alone.arrays["w"].numpy(), 1e-12)
    assert shared.simulated_seconds == alone.simulated_seconds
    holders = [{(one.round, one.holder) for one in r.missing_models} for r in (shared, alone)]
    assert holders[0] == holders[1]
    assert len(shared.missing_models) < len(alone.missing_models) / 3
    assert {one.used.endswith(FOR_ALL_NODES) for one in shared.missing_models} == {True}


@pytest.mark.slow
@pytest.mark.parametrize("error", [RuntimeError, Crash])
@pytest.mark.parametrize("ordered", [False, True])
def test_a_large_site_that_is_away_for_half_of_a_resumed_run(ordered, error, tmp_path):
    def run(rounds, **options):
        strategy = Gossip("complete", fraction_evaluate=0, **WEIGHTED, **options)
        if ordered:
            strategy = serverless(FedAvg(fraction_evaluate=0), **options)
        return marked(
            strategy,
            rounds,
            3,
            lambda node, round: node == 2 and round > 8 and error,
            lambda node, round: (1, 1, 8)[node],
            evaluate_fn=lambda round, arrays: None,
        )

    run(12, checkpoint=tmp_path)
    result = run(16, resume=tmp_path)
    assert_real(result)
    assert str(result.verdict) == (
        "8 of 16 rounds lacked the models of node 2. Node 2 has 40.0 % of the training instead of "
        "80.0 %."
    )


def test_the_weights_that_a_strategy_chooses_are_the_intended_ones():
    class Dropping(FedAvg):
        def aggregate_train(self, server_round, replies):
            kept = [one for one in replies if one.content["metrics"]["num-examples"] != 2]
            return super().aggregate_train(server_round, kept) if server_round > 1 else (None, None)

    result = marked(serverless(Dropping(fraction_evaluate=0)), 6, 3)
    assert_real(result)
    assert result.verdict.intended_shares == result.verdict.shares == (0.25, 0.0, 0.75)
    assert str(result.verdict) == ""


def test_shares_that_depend_on_the_models_values_are_not_claimed():
    assert marked(Gossip("complete", robust=1), 2).verdict.shares == ()


def test_the_text_stays_short_with_thousands_of_nodes():
    real = np.ones(5000)
    real[:2000] = np.linspace(0.0, 0.5, 2000)
    verdict = with_shares(Verdict(), real, np.ones(5000), np.full(5000, 100.0))
    assert str(verdict) == (
        "Node 0 has 0 % of the training instead of 0.02 %, node 1 has 0 % instead of 0.02 %, "
        "and 1,998 more nodes have too little as well."
    )


def test_an_average_without_any_examples_loses_no_model():
    strategy = Gossip("ring", average_every=2, **WEIGHTED)
    result = marked(strategy, 2, size=lambda node, round: 2 - round)
    np.testing.assert_allclose(from_record(result.arrays)["w"], 1.2)
    assert_real(result)
