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
    return serverless(kind(fraction_train=fraction_train, min_available_nodes=nodes), **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "size", "reads_mean"),
    [
        (lambda: Gossip("complete"), LARGE, True),
        (lambda: Teleportation(2), SMALL, True),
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
        strategy = serverless(kind(fraction_train=0.4, fraction_evaluate=0, min_available_nodes=5))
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
