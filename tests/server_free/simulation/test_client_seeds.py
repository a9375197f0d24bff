"""Simulated clients share a process with the ServerApp, but not its random generators."""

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


@pytest.fixture(params=["random", "numpy", pytest.param("torch", marks=pytest.mark.slow)])
def library(request):
    """Return the functions that seed a global generator, and draw a normal number from it."""
    if request.param == "torch":
        import torch

        return torch.manual_seed, lambda: torch.randn(1).item()
    return (
        (random.seed, random.gauss)
        if request.param == "random"
        else (np.random.seed, np.random.randn)
    )


def simulate(client, server=lambda *_: None, workers=1, rounds=3, **options):
    with InProcessGrid(app_that_calls(client), 2, max_workers=workers) as grid:
        strategy = Gossip("ring", fraction_evaluate=0, evaluate_every=1, **options)
        strategy.start(grid, ArrayRecord([np.zeros(1)]), rounds, evaluate_fn=server)


@pytest.mark.parametrize("workers", [1, 2])
def test_the_server_draws_as_if_it_were_alone(library, workers):
    (seed, draw), drawn = library, []
    seed(0)
    drawn.append(draw())  # which may leave a second number in a cache
    simulate(lambda node: (seed(42), draw()), lambda *_: drawn.append(draw()), workers)
    drawn += [draw() for _ in range(700)]  # beyond the next block of the Mersenne Twister
    seed(0)
    assert drawn == [draw() for _ in range(705)]


def test_a_server_that_seeds_does_not_freeze_the_clients(library):
    (seed, draw), drawn = library, []
    simulate(lambda _: drawn.append(draw()), lambda *_: seed(0) and None)
    assert len(set(drawn)) == 6


def test_one_seed_repeats_the_clients_numbers_and_only_a_seed_does(library):
    seed, draw = library

    def numbers():
        drawn = []
        simulate(lambda _: drawn.append(draw()), rounds=1)
        return drawn

    seed(0)
    first, second, of_server = numbers(), numbers(), [draw(), draw()]
    assert len({*first, *second, *of_server}) == 6
    seed(0)
    assert [numbers(), numbers()] == [first, second]
    seed(1)
    assert numbers() != first


def test_a_resumed_simulation_continues_the_clients_numbers(library, tmp_path, caplog):
    (seed, draw), whole, resumed = library, [], []
    seed(0)
    simulate(lambda _: whole.append(draw()), rounds=2)
    for rounds, option in enumerate(["checkpoint", "resume"], 1):
        seed(0)
        simulate(lambda _: resumed.append(draw()), rounds=rounds, **{option: tmp_path / "saved"})
    assert resumed == whole
    assert "clients' generators" not in caplog.text


@pytest.mark.parametrize(
    "wrap", [lambda one: one, pytest.param(serverless, marks=pytest.mark.slow)]
)
def test_clients_that_seed_do_not_change_the_samples(wrap):
    def samples(seed):
        trained = []
        with InProcessGrid(app_that_calls(lambda n: (trained.append(n), seed(42))), 10) as grid:
            start(grid, wrap, rounds=5)
        return trained

    assert samples(random.seed) == samples(abs)


def test_simulate_names_ray_after_a_clients_exception(monkeypatch, tmp_path, caplog):
    server = ServerApp()
    server.main()(lambda grid, context: start(grid, lambda one: Gossip(strategy=one), 2))
    app = app_folder.FlowerApp(server, app_that_calls(lambda node: 1 / node), {})
    monkeypatch.setattr(app_folder, "load_flower_app", lambda *_: app)
    app_folder.run_flower_app(tmp_path, 4)
    assert caplog.text.count("simulate with --ray") == 1
