"""Measured training times do not include the warm-up of a process."""

from __future__ import annotations

import time

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import ServerConfig
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import start_grid
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.server_free.simulation.warm_up import TimedCall, WarmUp
from flwr_gossip.strategies import Gossip, Teleportation, serverless


def test_each_worker_warms_up_once():
    warm_up = WarmUp()
    first = [
        TimedCall("a", 2, 1),
        TimedCall("a", 1, 90),
        TimedCall("a", 3, 3),
        TimedCall("b", 1, 80),
        TimedCall(),
    ]
    assert warm_up.discounted(dict(enumerate(first))) == {0: 1, 1: 2, 2: 3, 3: 2, 4: 0}
    assert warm_up.discounted({0: TimedCall("c", 9, 70)}) == {0: 2}
    assert warm_up.discounted({0: TimedCall("b", 9, 60)}) == {0: 60}
    assert WarmUp().discounted({0: TimedCall("a", 1, 90)}) == {0: 0}


@pytest.mark.parametrize(
    "make", [FedAvg, Gossip, lambda: Teleportation(2), lambda: serverless(FedAvg()), None]
)
@pytest.mark.slow
def test_no_strategy_pays_for_the_first_call(make, monkeypatch):
    spent = []
    monkeypatch.setattr(time, "perf_counter", lambda: float(sum(spent)))
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        spent.append(2 if spent else 200)
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": message.content["arrays"], "metrics": metrics})
        return Message(content, reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    class Client(NumPyClient):
        def fit(self, parameters, config):
            spent.append(2 if spent else 200)
            return parameters, 1, {}

    network = Network(compute_s=10, compute_per="measured")
    old_app = ClientApp(lambda context: Client().to_client())
    with InProcessGrid(app if make else old_app, 4, network=network) as grid:
        if make:
            result = make().start(grid, ArrayRecord([np.zeros(3)]), num_rounds=3)
        else:
            result = start_grid(grid=grid, strategy=old.FedAvg(), config=ServerConfig(3))
    assert result.simulated_seconds == pytest.approx(3 * 2 * 10)
