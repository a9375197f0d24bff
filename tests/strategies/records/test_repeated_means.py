"""One line names ``for_devices`` if the nodes have spent much of a run on repeating means."""

import re
from itertools import count
from math import inf
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord, MetricRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients.exchange.all_reduce import average
from flwr_gossip.server_free.arrays.parts import MIN_PART_BYTES
from flwr_gossip.server_free.simulation import Network, OnlineTrace
from flwr_gossip.strategies import Gossip, serverless
from support.apps import over_grpc, peers, play, shifting_app

NODES, SIZE = 17, 2 * MIN_PART_BYTES
SLOW = pytest.mark.slow


def fedavg():
    return serverless(FedAvg(fraction_evaluate=0), secure=False)


def run(strategy, grid, nodes=NODES, rounds=1, reads_mean=True):
    arrays = ArrayRecord([np.linspace(1, 2, SIZE // 8)])
    read = (lambda *_: MetricRecord({"loss": 1.0})) if reads_mean else None
    play(strategy, shifting_app(), nodes, rounds, arrays, grid=grid, evaluate_fn=read, timeout=1e4)


def percentages(caplog):
    lines = [line for line in caplog.messages if "Repeating" in line]
    return [int(re.search(r"Repeating global averages took (\d+) %", line)[1]) for line in lines]


def leaving(after_s, compute_s=1.0):
    """Return a grid on which node 2 leaves so long after the first mean has begun.

    Node 0 has its part of that node's model at once, and node 1 needs 20 s for each model.
    """
    leaves_at = 20 + compute_s + after_s
    online = {node: [(0, leaves_at if node == 2 else inf)] for node in range(NODES)}
    rates = [SIZE / 20 if node == 1 else 1e9 for node in range(NODES)]
    trace = OnlineTrace(online)
    return {"network": Network(compute_s=compute_s, download_bytes_per_s=rates, availability=trace)}


@pytest.mark.parametrize(
    "reads_mean", [True, pytest.param(False, marks=SLOW)], ids=["ordered", "planned"]
)
def test_a_node_that_leaves_during_a_mean_leads_to_one_line(reads_mean, caplog):
    # The node is given up after 36 s. The first pass ends 20 s later, and the second takes 30 s.
    run(fedavg(), leaving(5), reads_mean=reads_mean)
    assert percentages(caplog) == [round(100 * 30 / 86)]


@SLOW
def test_the_mean_of_a_pause_counts_too(monkeypatch, caplog):
    monkeypatch.setattr("flwr_gossip.strategies.records.run_log._MUCH_REPEATED", 0.1)
    run(Gossip("complete", evaluate_every=1), leaving(5), rounds=2)
    assert len(percentages(caplog)) == 1


@SLOW
@pytest.mark.parametrize(
    ("after_s", "compute_s"),
    [(inf, 1), (-0.5, 1), (5, 1000)],
    ids=["nobody leaves", "one leaves before the mean", "the training takes far longer"],
)
def test_there_is_no_line_if_little_is_repeated(after_s, compute_s, caplog):
    run(fedavg(), leaving(after_s, compute_s))
    assert percentages(caplog) == []


@SLOW
@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize(("repeating", "num_lines"), [({0}, 0), ({0, 1}, 1)])
def test_real_nodes_report_it_and_a_single_one_is_not_believed(
    repeating, num_lines, monkeypatch, caplog
):
    def agreed(walk, on_repeat, agreed=average.reduce_until_agreed):
        if walk.reducer.peer_client.context.node in repeating:
            on_repeat()
        return agreed(walk, on_repeat)

    monkeypatch.setattr(average, "reduce_until_agreed", agreed)
    monkeypatch.setattr(average, "time", Mock(monotonic=count(step=1e6).__next__))
    with peers(3) as hosts:
        run(fedavg(), over_grpc(hosts), nodes=3)
    assert len(percentages(caplog)) == num_lines
