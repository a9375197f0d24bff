"""Simulated nodes of a complete graph share their mean; in the oracle, each computes its own."""

from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange import shared_mean
from flwr_gossip.server_free.algorithms.server_optimizers import FedAdam
from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.types import Traffic
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.simulation.in_process import FIRST_NODE_ID
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies import Gossip, Teleportation

NODES, ROUNDS = 6, 3
ADAM = FedAdam(eta=0.1, tau=1e-3, beta_1=0.9, beta_2=0.99)
INITIAL = {
    "w": np.linspace(-1.0, 1.0, 300),
    "late": np.array([0.1, 0.7]),
    "constant": np.array([1 / 3]),
    "num_batches_tracked": np.array([0]),
}
NARROW = {
    "half": np.linspace(0, 2, 7, dtype="f2"),
    "one": np.array(0.3, "f4"),
    "ints": np.arange(4),
}


@pytest.fixture
def few_share(monkeypatch):
    """Let five nodes share their mean."""
    monkeypatch.setattr(shared_mean, "MIN_SLOTS", 5)


def run(nodes=NODES, slots=0, fails=(), empty=(), away=(), workers=1, more=None, **options):
    """Return the result, and the arrays that each training and evaluation was given."""
    app, given = ClientApp(mods=[gossip_mod]), {}

    def read(kind, message, context):
        place = context.node_config["partition-id"], message.content["config"]["server-round"]
        arrays = dict(from_record(message.content["arrays"]))
        given[kind, *place] = dict(arrays)
        return *place, arrays

    @app.train()
    def train(message, context):
        node, round, arrays = read("train", message, context)
        if (node, round) in fails:
            raise RuntimeError("the disk is gone")
        arrays["w"] = 0.7 * arrays["w"] + np.sin(arrays["w"] + node)
        arrays["late"] = arrays["late"] + (round == 1) * node
        for name in more or ():
            arrays[name] = np.asarray(arrays[name] + node**2 / 3, arrays[name].dtype)
        arrays["num_batches_tracked"] = arrays["num_batches_tracked"] + node + 1
        metrics = MetricRecord({"num-examples": 0 if (node, round) in empty else 1 + node**2})
        return Message(RecordDict({"arrays": to_record(arrays), "m": metrics}), reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        read("evaluate", message, context)
        return Message(RecordDict({"m": MetricRecord({"num-examples": 1})}), reply_to=message)

    class Grid(InProcessGrid):
        def call(self, message):
            is_second = ("train", nodes - 1, 1) in given and ("train", nodes - 1, 2) not in given
            if is_second and message.metadata.dst_node_id - FIRST_NODE_ID in away:
                return Message(Error(0, "the node is down"), reply_to=message)
            return super().call(message)

    options = {"weighting": "examples", "evaluate_every": 1} | options
    strategy = Gossip("complete", **options)
    if slots:
        strategy = Teleportation(slots, "complete", **options)
    with Grid(app, nodes, max_workers=workers) as grid:
        return strategy.start(grid, to_record(INITIAL | (more or {})), ROUNDS), given


def in_round(round, nodes=range(NODES)):
    return {(node, round) for node in nodes}


@pytest.mark.parametrize(
    "case",
    [
        {"fails": {(0, 1), (4, 2), (5, 3)}, "empty": {(1, 1), (0, 2)}},
        {"nodes": 8, "slots": 5, "fails": in_round(2, range(4))},
        {"empty": in_round(2), "fails": {(3, 2)}},
        {"fails": in_round(1, range(1, NODES)) | in_round(3)},
        {"nodes": 8, "away": {0, 5}},
        {"algorithm": "momentum", "codec": "fp16", "fails": {(2, 2)}},
        {"algorithm": ADAM, "fails": {(0, 1), (2, 2)}},
        {"algorithm": ADAM, "nodes": 8, "slots": 5, "fails": in_round(2, range(8))},
        {"codec": "choco:block-int8"},
        {"workers": NODES, "private": ["late"], "fails": {(4, 2)}},
    ],
    ids=lambda case: "-".join(case),
)
@pytest.mark.slow
@pytest.mark.usefixtures("few_share")
def test_nodes_get_the_models_and_report_the_traffic_of_nodes_that_mix_alone(case, monkeypatch):
    shared, given = run(**case)
    monkeypatch.setattr(shared_mean, "MIN_SLOTS", 1000)
    alone, wanted = run(**case)
    assert given.keys() == wanted.keys()
    for call, arrays in wanted.items():
        for name, array in arrays.items():
            np.testing.assert_allclose(given[call][name], array, 1e-12, 1e-14, err_msg=f"{call}")
        assert given[call]["constant"] == arrays["constant"]
    np.testing.assert_allclose(shared.arrays["w"].numpy(), alone.arrays["w"].numpy(), 1e-12, 1e-14)
    assert shared.traffic.bytes_between_clients == alone.traffic.bytes_between_clients
    assert shared.verdict == alone.verdict
    missing = [{(one.round, one.holder) for one in r.missing_models} for r in (shared, alone)]
    failed = {(round, node) for node, round in case.get("fails", ())}
    assert missing[1] <= missing[0] <= missing[1] | failed
    assert bool(shared.plan.live) == ("away" in case)


@pytest.mark.parametrize(
    "case",
    [
        {"fails": {(4, 1)}},
        {"nodes": 8, "slots": 5, "algorithm": "momentum", "codec": "fp16"},
        {"nodes": 8, "away": {0, 5}},
        {"algorithm": "gradient-tracking"},
        {"codec": "choco:block-int8"},
        {"workers": NODES, "private": ["late"]},
    ],
    ids=lambda case: "-".join(case),
)
@pytest.mark.slow
@pytest.mark.usefixtures("few_share")
def test_nodes_that_count_alike_get_the_bits_of_nodes_that_mix_alone(case, monkeypatch):
    sums, sums_in_turn = [], shared_mean.rotated_sums
    monkeypatch.setattr(shared_mean, "rotated_sums", lambda *a: sums.append(1) or sums_in_turn(*a))
    shared, given = run(weighting="equal", more=NARROW, **case)
    assert sums
    monkeypatch.setattr(shared_mean, "MIN_SLOTS", 1000)
    alone, wanted = run(weighting="equal", more=NARROW, **case)
    assert given.keys() == wanted.keys()
    for call, arrays in wanted.items():
        assert content_digest(given[call]) == content_digest(arrays), call
    assert shared.arrays == alone.arrays
    assert shared.traffic.bytes_between_clients == alone.traffic.bytes_between_clients
    assert shared.missing_models == alone.missing_models


def test_bytes_are_corrected_even_if_the_skipped_fetches_cancel_out():
    """That happens to a node that adds for all in one round, and reads their sum in the next."""
    mean = SimpleNamespace(_skipped_bytes=40, _skipped_fetches=0)
    counted = shared_mean.SharedMean.logical_traffic(mean, Traffic(bytes_fetched=100, fetches=3))
    assert (counted.bytes_fetched, counted.fetches) == (140, 3)


@pytest.mark.slow
@pytest.mark.usefixtures("few_share")
def test_a_node_that_always_fails_is_not_in_the_result_and_is_reported_once_a_round():
    result, _ = run(fails={(3, round) for round in (1, 2, 3)})
    assert [(one.round, one.holder) for one in result.missing_models] == [(1, 3), (2, 3), (3, 3)]
    assert result.verdict.left_out == (3,)


@pytest.mark.parametrize("kind", ["teleportation", "some fail", "all fail"])
@pytest.mark.slow
def test_fetches_and_reports_grow_linearly_with_the_nodes(kind, monkeypatch):
    nodes, fetches, get = 36, [], Mailbox.get
    monkeypatch.setattr(Mailbox, "get", lambda *given: fetches.append(1) or get(*given))
    failing = {"some fail": range(0, nodes, 2), "all fail": range(nodes)}.get(kind, ())
    result, _ = run(nodes, nodes // 2 * (kind == "teleportation"), in_round(2, failing))
    assert nodes < len(fetches) <= 8 * nodes * ROUNDS
    assert len(result.missing_models) == len(failing)


@pytest.mark.parametrize("schedule", [AllActive(6), Teleport(6, 4, seed=1)])
def test_the_shortcuts_of_a_complete_graph_give_the_general_plan(schedule):
    live = ((1, (0, 1, 2, 3, 4, 5)), (3, (1, 2, 5)), (4, (2,)), (5, (0, 1, 2, 3, 5)))
    short, general = (
        Plan(from_spec("complete", schedule.num_slots), schedule, 6, live) for _ in "ab"
    )
    general._cache.is_complete = False
    assert short.is_complete
    for round in range(1, 7):
        for slot in range(schedule.num_slots):
            assert short.row(slot, round) == general.row(slot, round)
            assert short.group(slot, round, least=2) == general.group(slot, round, least=2)
        for node in range(6):
            assert short.readers(node, round) == general.readers(node, round)
    for round in (2, 3, 4):  # other readers, another active set, other sources
        other = Plan(short.topology, schedule, 6, (*live[:1], (3, (0, 1, 2, 5)), *live[2:]))
        digests = [
            [plan.digest(node, round, round) for node in range(6)] for plan in (short, other)
        ]
        assert digests[0] != digests[1]
