"""Simulations with ``secure=True`` have the numbers of a run over peers, and know its cost."""

import logging
from math import inf

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.simulation import Network, OnlineTrace
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import over_grpc, play, to_vector

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

NODES, ROUNDS = 6, 4


def model(size=50):
    """Return weights, a frozen array, and two that are tied."""
    w, frozen, tied = np.random.default_rng(0).normal(size=(3, size))
    arrays = {"w": w, "frozen": frozen, "in": tied, "out": tied}
    return ArrayRecord({name: Array(one.astype("float32")) for name, one in arrays.items()})


def update(z, node, round):
    """Take an ordinary step, for which the clock knows the bytes of a sum."""
    return 0.98 * z + np.sin(z + node + round) / 20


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
        trained = {name: update(one, node, round) for name, one in given.items()}
        trained["frozen"] = given["frozen"]
        count = 0 if (node, round) in empty else 3 * node + 1
        who = [float(node == other) for other in range(NODES)]
        metrics = {"loss": 0.1 * node + round, "who": who, "num-examples": count}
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

# Of five nodes, round 2 lacks two models, and round 3 has only two.
TROUBLE = {"failing": {(1, 2), (0, 3), (4, 3)}, "empty": {(3, 2), (2, 3)}}
LATE_TROUBLE = {"failing": {(0, 4), (1, 4), (2, 4)}}

CASES = {
    "optimizer": (lambda: serverless(FedAdam(), secure=True), TROUBLE, {}),
    "ordered optimizer": (lambda: serverless(FedAdam(), secure=True), TROUBLE, ORDERED),
    "int4": (lambda: Gossip(secure=True, codec="update:int4", weighting="examples"), TROUBLE, {}),
    "int8": (lambda: serverless(FedAvg(), secure=True, codec="update:int8"), TROUBLE, ORDERED),
    "last skipped": (lambda: serverless(FedAvg(), secure=True), LATE_TROUBLE, {}),
    "teleportation": (lambda: Teleportation(num_active=3, secure=True), {}, {}),
    "site metrics": (lambda: Gossip(secure=True, site_metrics=True, evaluate_every=2), {}, {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_clients_in_turn_get_the_bits_of_masked_sums(hosts, case):
    strategy, trouble, start = CASES[case]
    real, simulated = {}, {}
    nodes = NODES if case == "teleportation" else 5 if trouble else 3
    grid = over_grpc(hosts) if case == "teleportation" else {"max_workers": nodes}
    expected = play(
        strategy(), app(**trouble, seen=real), nodes, ROUNDS, model(), grid=grid, **start
    )
    found = play(strategy(), app(**trouble, seen=simulated), nodes, ROUNDS, model(), **start)
    skipped = (3,) if trouble is TROUBLE else (4,) if trouble else ()
    assert expected.verdict.skipped_rounds == skipped
    assert simulated == real
    assert numbers(found) == numbers(expected)


@pytest.mark.slow
def test_only_clients_in_turn_do_without_masks(caplog):
    def run(workers):
        caplog.clear()
        with caplog.at_level(logging.INFO, "flwr"):
            result = play(Gossip(secure=True), app(), 3, 2, model(), grid={"max_workers": workers})
        return numbers(result), caplog.text.count("have no masks")

    (in_turn, said), (at_once, unsaid) = run(1), run(3)
    assert (said, unsaid) == (1, 0)
    assert in_turn == at_once


def on(**options):
    """Return the options of a grid whose trainings take a second, and whose lines 1 MB/s."""
    lines = {"upload_bytes_per_s": 1e6, "download_bytes_per_s": 1e6}
    return {"network": Network(**{"compute_s": 1.0, **lines, **options})}


def fedavg(**options):
    return serverless(FedAvg(fraction_evaluate=0.0), secure=True, **options)


COSTS = {
    "planned": (fedavg, {}, 3),
    "ordered": (lambda **more: fedavg(codec="update:int4", **more), ORDERED, 3),
    "new holders": (
        lambda **more: Teleportation(3, secure=True, fraction_evaluate=0, **more),
        {},
        6,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", COSTS)
def test_the_clock_knows_the_traffic_of_peers(hosts, case):
    def run(grid):
        return play(strategy(), app(), nodes, 2, model(50_000), grid=grid, **start)

    strategy, start, nodes = COSTS[case]
    real = run(over_grpc(hosts)).traffic.bytes_between_clients
    assert run(on()).traffic.bytes_between_clients == pytest.approx(real, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("start", [{}, ORDERED], ids=["planned", "ordered"])
def test_a_round_takes_seven_steps_and_an_evaluation_four(start):
    def seconds(num_rounds, **options):
        strategy = serverless(FedAvg(**options), secure=True)
        # A step takes a request and its answer.
        grid = on(latency_s=0.0625, upload_bytes_per_s=inf, download_bytes_per_s=inf)
        return play(strategy, app(), 3, num_rounds, model(), grid=grid, **start).simulated_seconds

    one, two = seconds(1, fraction_evaluate=0.0), seconds(2, fraction_evaluate=0.0)
    assert seconds(1) - one == 4 * 0.125
    assert two - one == 1 + (7 + 1) * 0.125  # with an order and its report


@pytest.mark.slow
@pytest.mark.parametrize("start", [{}, ORDERED], ids=["planned", "ordered"])
def test_a_device_that_leaves_during_a_sum_costs_a_timeout_and_is_in_no_number(start):
    def run(leaves_s):
        trace = OnlineTrace({node: [(0, inf if node else leaves_s)] for node in range(NODES)})
        grid = on(availability=trace, server_bytes_per_s=1e9)
        return play(fedavg(peer_timeout=10), app(), NODES, 1, model(100_000), grid=grid, **start)

    # The initial model takes 1.6 s, the training 1 s, and the parts 0.8 s.
    whole, cut = run(inf), run(3.1)
    without = play(fedavg(), app(failing={(0, 1)}), NODES, 1, model(100_000), **start)
    np.testing.assert_allclose(to_vector(cut.arrays), to_vector(without.arrays), atol=1e-6)
    assert numbers(cut)[1] == numbers(without)[1]
    assert {(one.round, one.holder) for one in cut.missing_models} == {(1, 0)}
    assert cut.simulated_seconds - whole.simulated_seconds == pytest.approx(10.5, abs=0.2)
