"""Simulations with ``secure=True`` have the numbers of a run over peers, and know its cost."""

import logging

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

from common.apps import over_grpc, play, to_vector
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from secure_sites import tls_peers

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

NODES, ROUNDS = 5, 4


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with tls_peers(NODES, tmp_path_factory.mktemp("keys")) as started:
        yield started


def model(size=50):
    """Return weights, a frozen array, and two that are tied."""
    w, frozen, tied = np.random.default_rng(0).normal(size=(3, size))
    arrays = {"w": w, "frozen": frozen, "in": tied, "out": tied}
    return ArrayRecord({name: Array(one.astype("float32")) for name, one in arrays.items()})


def app(failing=(), empty=(), seen=None):
    """Return an app in which these (node, round) fail, or have no examples."""
    client = ClientApp(mods=[gossip_mod])

    @client.train()
    def train(msg, ctxt):
        node, round = ctxt.node_config["partition-id"], msg.content["config"]["server-round"]
        given = from_record(msg.content["arrays"])
        if seen is not None:
            seen[node, round] = to_vector(msg.content["arrays"]).tobytes()
        if (node, round) in failing:
            raise RuntimeError("no data")
        trained = {name: 0.8 * one + np.sin(one + node + round) for name, one in given.items()}
        trained["frozen"] = given["frozen"]
        count = 0 if (node, round) in empty else 3 * node + 1
        metrics = {"loss": 0.1 * node + round, "by-class": [node / 7, 1.0], "num-examples": count}
        arrays = ArrayRecord({name: Array(one) for name, one in trained.items()})
        content = RecordDict({"arrays": arrays, "metrics": MetricRecord(metrics)})
        return Message(content, reply_to=msg)

    @client.evaluate()
    def evaluate(msg, ctxt):
        node = ctxt.node_config["partition-id"]
        error = float(to_vector(msg.content["arrays"])[node])
        metrics = MetricRecord({"error": error, "num-examples": node + 2})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return client


def numbers(result):
    by_round = result.train_metrics_clientapp, result.evaluate_metrics_clientapp
    metrics = [{round: dict(one) for round, one in kind.items()} for kind in by_round]
    return to_vector(result.arrays).tobytes(), metrics


ORDERED = {"evaluate_fn": lambda round, arrays: None}

# Round 2 lacks two models, and round 3 has only two.
TROUBLE = {"failing": {(1, 2), (0, 3), (4, 3)}, "empty": {(3, 2), (2, 3)}}
LATE_TROUBLE = {"failing": {(0, 4), (1, 4), (2, 4)}}

CASES = {
    "gossip": (lambda: Gossip(secure=True, evaluate_every=2), {}, {}),
    "planned": (lambda: serverless(FedAvg(), secure=True), TROUBLE, {}),
    "ordered": (lambda: serverless(FedAvg(), secure=True), TROUBLE, ORDERED),
    "optimizer": (lambda: serverless(FedAdam(), secure=True), TROUBLE, {}),
    "ordered optimizer": (lambda: serverless(FedAdam(), secure=True), TROUBLE, ORDERED),
    "int4": (lambda: Gossip(secure=True, codec="update:int4", weighting="examples"), TROUBLE, {}),
    "int8": (lambda: serverless(FedAvg(), secure=True, codec="update:int8"), {}, ORDERED),
    "last skipped": (lambda: serverless(FedAvg(), secure=True), LATE_TROUBLE, {}),
    "teleportation": (lambda: Teleportation(num_active=4, secure=True), {}, {}),
    "site metrics": (lambda: Gossip(secure=True, site_metrics=True), TROUBLE, {}),
}


@pytest.mark.slow_but_first
@pytest.mark.parametrize("case", CASES)
def test_clients_in_turn_get_the_bits_of_a_run_over_peers(hosts, case):
    strategy, trouble, start = CASES[case]
    real, simulated = {}, {}
    grid = over_grpc(hosts)
    expected = play(
        strategy(), app(**trouble, seen=real), NODES, ROUNDS, model(), grid=grid, **start
    )
    found = play(strategy(), app(**trouble, seen=simulated), NODES, ROUNDS, model(), **start)
    assert simulated == real
    assert numbers(found) == numbers(expected)


def test_only_clients_in_turn_do_without_masks(caplog):
    def run(workers):
        caplog.clear()
        with caplog.at_level(logging.INFO, "flwr"):
            result = play(Gossip(secure=True), app(), 3, 2, model(), grid={"max_workers": workers})
        return numbers(result), caplog.text.count("have no masks")

    (in_turn, said), (at_once, unsaid) = run(1), run(3)
    assert (said, unsaid) == (1, 0)
    assert in_turn == at_once
