"""A simulation reports the bytes that the same run has with real peers."""

from __future__ import annotations

import logging
import random

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from flwr_gossip.tools.report import page, read_all
from support.apps import over_grpc, peers, play, shifting_app
from support.logs import warnings_in

SMALL, LARGE = 76_840, 400_000
"""Bytes of a model that four nodes exchange whole, and of one that they average in parts."""

ROUNDS = 4


class Subclass(FedAvg):
    """Has a say in each round, so that its rounds are ordered one by one."""

    def configure_evaluate(self, *arguments):
        return super().configure_evaluate(*arguments)


def run(strategy, size, nodes=4, reads_mean=False, **grid):
    app = shifting_app()

    @app.evaluate()
    def evaluate(message, context):
        metrics = MetricRecord({"loss": 1.0, "num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    arrays = ArrayRecord([np.full(size // 4, 100, np.float32)])

    def read(round, arrays):
        return MetricRecord({"first": float(arrays["0"].numpy()[0])})

    evaluate_fn = read if reads_mean else None
    with InProcessGrid(app, nodes, **grid) as opened:
        return strategy.start(opened, arrays, ROUNDS, evaluate_fn=evaluate_fn)


def fedavg(kind=FedAvg, nodes=4, fraction_train=1.0, **options):
    strategy = kind(fraction_train=fraction_train, min_available_nodes=nodes)
    return serverless(strategy, secure=False, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "size", "reads_mean"),
    [
        (lambda: Gossip("complete"), LARGE, True),
        (lambda: Teleportation(2, "ring"), SMALL, True),
        (lambda: Gossip(strategy=Subclass(min_available_nodes=4)), LARGE, True),
        (lambda: fedavg(Subclass, fraction_train=0.75), LARGE, False),
    ],
    ids=["complete", "teleportation", "by round", "sampled"],
)
@pytest.mark.usefixtures("equal_lines")
def test_a_simulation_counts_the_bytes_of_real_peers(strategy, size, reads_mean) -> None:
    with peers(4) as hosts:
        real = run(strategy(), size, reads_mean=reads_mean, **over_grpc(hosts)).traffic
    for workers in (1, 4):
        found = run(strategy(), size, reads_mean=reads_mean, max_workers=workers).traffic
        assert found.bytes_between_clients == pytest.approx(real.bytes_between_clients, rel=0.1)
        assert found.bytes_through_server == pytest.approx(real.bytes_through_server, rel=0.1)


def choco_bytes(rounds=20, start=None, grid=None, **options):
    """Return the bytes for each number that a node reads in a round."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        rng = np.random.default_rng([context.node_id, message.content["config"]["server-round"]])
        trained = message.content["arrays"]["0"].numpy() + rng.standard_normal(10_000, np.float32)
        content = {"arrays": ArrayRecord([trained]), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    arrays = ArrayRecord([np.zeros(10_000, np.float32)])
    strategy = Gossip("ring", codec="choco:block-int8", fraction_evaluate=0, **options)
    result = play(strategy, app, 4, rounds, arrays, grid=grid, **start or {})
    return result.traffic.bytes_between_clients / (10_000 * 4 * 2 * rounds)


def test_a_simulation_counts_the_differences_of_choco(caplog) -> None:
    assert choco_bytes() < 2  # whole copies take 4
    assert not warnings_in(caplog)


@pytest.mark.slow
@pytest.mark.parametrize("rounds_per_message", [7, 70])
def test_choco_has_the_traffic_of_real_peers(rounds_per_message) -> None:
    with peers(4) as hosts:
        real = choco_bytes(70, grid=over_grpc(hosts), rounds_per_message=rounds_per_message)
    assert choco_bytes(70, rounds_per_message=rounds_per_message) == pytest.approx(real, rel=0.05)


def test_a_run_says_why_choco_saves_nothing(caplog) -> None:
    start = {"evaluate_fn": lambda round, arrays: None}
    assert choco_bytes(3, start, evaluate_every=1) > 4
    (warning,) = warnings_in(caplog)
    assert "'choco:block-int8' saves nothing in this run" in warning


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "frozen"), [(FedAvg, 0), (FedAdam, 0), (FedAdam, SMALL)])
def test_the_clock_counts_all_that_newly_sampled_nodes_fetch(kind, frozen) -> None:
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        trained, backbone = message.content["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([trained + np.cos(trained + context.node_id), backbone])
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    def between(**grid):
        random.seed(0)
        sampling = kind(fraction_train=0.4, fraction_evaluate=0, min_available_nodes=5)
        strategy = serverless(sampling, secure=False)
        arrays = [np.linspace(1, 2, size // 4, dtype=np.float32) for size in (SMALL, frozen + 4)]
        result = play(strategy, app, 5, ROUNDS, ArrayRecord(arrays), grid=grid)
        return result.traffic.bytes_between_clients

    with peers(5) as hosts:
        real = between(**over_grpc(hosts))
    assert real > (2 * ROUNDS + 1) * SMALL  # more than the means
    assert between(network=Network.lan()) == pytest.approx(real, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "nodes", "models"),
    [(Subclass, 4, ROUNDS * 12), (Subclass, 8, ROUNDS * 14), (FedAvg, 8, ROUNDS * 14)],
)
def test_many_nodes_count_as_if_they_averaged_in_parts(kind, nodes, models, tmp_path) -> None:
    traffic = run(fedavg(kind, nodes, folder=tmp_path), SMALL, nodes).traffic
    assert traffic.bytes_between_clients == pytest.approx(models * SMALL, rel=0.02)
    assert nodes + 1 < traffic.bytes_through_server / SMALL < nodes + 5
    (reading,) = read_all([tmp_path])
    by_node = [one for row in reading.run.segments for one, _ in row.node_bytes.values()]
    assert sum(by_node) == reading.bytes_between == traffic.bytes_between_clients


@pytest.mark.slow
@pytest.mark.parametrize("rate", [None, 1e6])
@pytest.mark.parametrize("strategy", [Gossip, fedavg])
@pytest.mark.usefixtures("no_charts")
def test_a_simulated_relay_stands_beside_the_server(strategy, rate, tmp_path, caplog) -> None:
    network = Network(server_bytes_per_s=1e6, relay_bytes_per_s=rate)
    with caplog.at_level(logging.INFO):
        traffic = run(strategy(folder=tmp_path), SMALL, network=network).traffic
    (reading,) = readings = read_all([tmp_path])
    assert traffic.bytes_between_clients > 0
    assert "evaluations are left out" in caplog.text
    expected = traffic.bytes_between_clients if rate else 0
    assert traffic.bytes_relayed == reading.bytes_relayed == expected
    assert ("through a relay" in caplog.text) == ("through relay" in page(readings)) == bool(rate)
