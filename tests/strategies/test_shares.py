"""The verdict's shares are those that each node's updates really have in the final model."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from common import reference
from common.apps import Crash, CrashingApp, play
from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.peers.types import Missing
from flwr_gossip.server_free.runs.verdict import Verdict, with_shares
from flwr_gossip.strategies import Gossip, Teleportation, serverless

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
@pytest.mark.slow_but_first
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
