"""Simulated clients share a process with the ServerApp, which must not go unnoticed."""

import random

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, gossip_mod, serverless
from flwr_gossip.server_free.simulation import app_folder


def app_that_calls(function):
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        function(context.node_config["partition-id"])
        reply = {"arrays": message.content["arrays"], "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(reply), reply_to=message)

    return app


def start(grid, wrap=lambda strategy: strategy, rounds=25, fraction=0.3):
    random.seed(0)
    strategy = wrap(FedAvg(fraction_train=fraction, fraction_evaluate=0))
    strategy.start(grid, ArrayRecord([np.zeros(1)]), rounds)


@pytest.mark.parametrize(
    "wrap", [lambda one: one, pytest.param(serverless, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("step", [0, 1])
def test_clients_that_seed_do_not_freeze_the_samples(wrap, step, caplog):
    def seed(node):
        trained.append(node)
        random.seed(42 + step * node)

    trained = []
    with InProcessGrid(app_that_calls(seed), 10) as grid:
        start(grid, wrap)
    assert len({tuple(sorted(trained[at : at + 3])) for at in range(0, 75, 3)}) > 15
    assert caplog.text.count("random.Random(seed)") == 1


@pytest.mark.parametrize("wrap", [lambda one: one, serverless, lambda one: Gossip(strategy=one)])
def test_seeds_get_no_warning_if_all_nodes_train(wrap, caplog):
    with InProcessGrid(app_that_calls(random.seed), 3) as grid:
        start(grid, wrap, rounds=4, fraction=1.0)
    assert "random.Random(seed)" not in caplog.text


def test_one_seed_repeats_the_draws_of_clients(caplog):
    drawn = []
    with InProcessGrid(app_that_calls(lambda _: drawn.append(random.random())), 10) as grid:
        for _ in range(2):
            start(grid, rounds=3)
    assert drawn[:9] == drawn[9:]
    assert len(set(drawn)) == 9
    assert "random.Random(seed)" not in caplog.text


def test_simulate_names_ray_after_a_clients_exception(monkeypatch, tmp_path, caplog):
    server = ServerApp()
    server.main()(lambda grid, context: start(grid, lambda one: Gossip(strategy=one), 2))
    app = app_folder.FlowerApp(server, app_that_calls(lambda node: 1 / node), {})
    monkeypatch.setattr(app_folder, "load_flower_app", lambda *_: app)
    app_folder.run_flower_app(tmp_path, 4)
    assert caplog.text.count("simulate with --ray") == 1
