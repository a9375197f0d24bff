"""Whatever leaves a node outside its count or its masks is refused, or named."""

from __future__ import annotations

import json
import shutil
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import LocalDpMod
from flwr.clientapp import ClientApp
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server.strategy import DifferentialPrivacyServerSideFixedClipping
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.privacy.client.budget import Release, total_epsilon
from flwr_gossip.addons.resume.supervised.notes import FIRST_ATTEMPT, NOTE, trainings_folder
from flwr_gossip.addons.resume.supervised.server_app import supervised
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.flower_internals import old
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, serverless
from support.apps import play, quadratic_app
from support.subclasses import TrainingTwice

NOISE = {"dp-noise-multiplier": 4.0, "dp-sample-rate": 1.0, "dp-steps": 1}


class Killed(BaseException):
    """Stands for the end of the process."""


class Attempts:
    """Submits one training several times, and counts the trainings of each node."""

    def __init__(self, project):
        self.project = project
        self.trained = Counter()

    def submit(self, main):
        clients, results = ClientApp(mods=[gossip_mod]), [None]

        @clients.train()
        def train(msg, context):
            self.trained[context.node_config["partition-id"]] += 1
            metrics = MetricRecord({"num-examples": 1, **NOISE})
            content = RecordDict({"arrays": ArrayRecord([np.ones(2)]), "metrics": metrics})
            return Message(content, reply_to=msg)

        self.project.app = ServerApp()
        self.project.app.main()(lambda grid, _: results.append(main(grid)))
        with InProcessGrid(clients, 3) as grid, suppress(Killed):
            supervised("project:app", "one")(grid, Context(7, 0, {}, RecordDict(), {}))
        return results[-1]

    @property
    def epsilon(self):
        release = Release(*NOISE.values(), 1e-5)
        return {node: total_epsilon("Opacus", {release: n}) for node, n in self.trained.items()}


@pytest.fixture
def attempts(tmp_path, monkeypatch):
    pytest.importorskip("opacus")
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    monkeypatch.setitem(sys.modules, "project", SimpleNamespace())
    return Attempts(sys.modules["project"])


def main_of(kind=FedAvg, dies=None, size=2, in_thread=False, **options):
    def evaluate(round, arrays):
        if round == dies:
            raise Killed

    def main(grid):
        strategy = serverless(kind(fraction_evaluate=0), **options)
        hidden = Mock(side_effect=evaluate)  # from the checkpoint
        return strategy.start(grid, ArrayRecord([np.zeros(size)]), 3, evaluate_fn=hidden)

    def threaded(grid):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(main, grid).result()

    return threaded if in_thread else main


class OwnStart(FedAvg):
    def start(self, *args, **kwargs):
        return super().start(*args, **kwargs)


@pytest.mark.slow
@pytest.mark.parametrize("max_epsilon", [None, 9.0])
@pytest.mark.parametrize(
    "how", [{"kind": OwnStart}, {"kind": TrainingTwice}, {"in_thread": True}, {}]
)
def test_a_run_that_begins_again_gets_no_new_budget(attempts, how, max_epsilon, caplog):
    attempts.submit(main_of(**how, dies=2, max_epsilon=max_epsilon))
    if not how:
        shutil.rmtree(trainings_folder() / "one" / "1")
    before, main = attempts.epsilon, main_of(**how, max_epsilon=max_epsilon)
    if max_epsilon is None:
        assert set(attempts.submit(main).epsilon["Opacus"].values()) == {inf}
        assert caplog.text.count("an earlier attempt are not counted") == 1
        return
    for _ in range(2):
        with pytest.raises(RunError, match="max_epsilon is 9, but an earlier attempt"):
            attempts.submit(main)
    assert attempts.epsilon == before
    shutil.rmtree(trainings_folder() / "one")
    assert attempts.submit(main)


@pytest.mark.slow
def test_the_resume_of_a_run_that_began_again_has_no_epsilon_either(attempts):
    attempts.submit(main_of(dies=2))
    shutil.rmtree(trainings_folder() / "one" / "1")
    attempts.submit(main_of(dies=1))
    assert set(attempts.submit(main_of()).epsilon["Opacus"].values()) == {inf}


def as_noted_by_version_0_9():
    path = trainings_folder() / "one" / NOTE
    note = json.loads(path.read_text())
    del note["trained"]
    path.write_text(json.dumps(note))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [OwnStart, TrainingTwice])
def test_an_upgrade_gives_no_new_budget(attempts, kind):
    attempts.submit(main_of(kind, dies=2, max_epsilon=9.0))
    as_noted_by_version_0_9()
    for _ in range(2):
        with pytest.raises(RunError, match="but an earlier attempt"):
            attempts.submit(main_of(kind, max_epsilon=9.0))


@pytest.mark.slow
def test_after_an_upgrade_a_resumed_run_and_the_next_one_have_an_epsilon(attempts):
    attempts.submit(main_of(dies=2, max_epsilon=9.0))
    as_noted_by_version_0_9()
    results = attempts.submit(lambda grid: [main_of(max_epsilon=9.0)(grid) for _ in range(2)])
    assert all(one.epsilon["Opacus"][0] < 9 for one in results)


@pytest.mark.slow
@pytest.mark.parametrize("dies", [0, 1, 2])
def test_a_resumed_run_counts_all_trainings(attempts, dies, caplog):
    attempts.submit(main_of(dies=dies, max_epsilon=9.0))
    result = attempts.submit(main_of(max_epsilon=9.0))
    assert result.epsilon["Opacus"] == pytest.approx(attempts.epsilon)
    assert caplog.text.count(FIRST_ATTEMPT) == 1


@pytest.mark.slow
def test_new_shapes_do_not_hide_an_interrupted_training(attempts):
    attempts.submit(main_of(size=1, dies=1))
    assert attempts.submit(main_of(size=1)).epsilon["Opacus"][0] >= attempts.epsilon[0]


@pytest.mark.slow
def test_a_node_that_is_not_asked_again_keeps_its_interrupted_training(attempts):
    size = Mock(return_value=3)

    class Fewer(FedAvg):
        def configure_train(self, *args):
            return list(super().configure_train(*args))[: size()]

    attempts.submit(main_of(Fewer, dies=3))
    size.return_value = 2
    reported = attempts.submit(main_of(Fewer)).epsilon["Opacus"]
    assert all(reported[node] >= epsilon for node, epsilon in attempts.epsilon.items())


@pytest.mark.slow
@pytest.mark.parametrize("has_initial", [False, True])
@pytest.mark.parametrize("protection", ["none", "secure", "noise", "local"])
def test_no_first_model_is_taken_from_a_protected_site(protection, has_initial, monkeypatch):
    given = []

    class Client(NumPyClient):
        def get_parameters(self, config):
            given.append(config)
            return [np.ones(2)]

        def fit(self, parameters, config):
            return [parameters[0] + 1], 1, {}

    initial = old.ndarrays_to_parameters([np.zeros(2)]) if has_initial else None
    strategy = old.FedAvg(fraction_evaluate=0, initial_parameters=initial)
    if protection == "noise":
        strategy = DifferentialPrivacyServerSideFixedClipping(strategy, 8.0, 1.0, 3)
    strategy = serverless(strategy, **({"secure": True} if protection == "secure" else {}))
    parts = ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=1))
    mods = [gossip_mod]
    if protection == "local":  # only the site knows of its mod, and only a real one minds
        mods.append(LocalDpMod(1.0, 2.0, 1.0, 1e-5))
        monkeypatch.setattr("flwr_gossip.strategies.control.superlink.is_own_grid", lambda _: False)
    clients = ClientApp(lambda context: Client().to_client(), mods=mods)
    is_refused = protection != "none" and not has_initial
    refusal = pytest.raises(ValueError, match="initial_parameters")
    with InProcessGrid(clients, 3) as grid, refusal if is_refused else nullcontext():
        ServerApp(server_fn=lambda _: parts)(grid, Context(1, 1, {}, RecordDict(), {}))
    assert bool(given) == (protection == "none" and not has_initial)


@pytest.mark.slow
@pytest.mark.parametrize(("secure", "workers"), [(True, 1), (True, 3), (False, 1)])
def test_unmasked_models_in_a_checkpoint_are_named(secure, workers, tmp_path, caplog):
    strategy = Gossip("complete", secure=secure, checkpoint=tmp_path / "checkpoint")
    play(strategy, quadratic_app(), 3, 2, grid={"max_workers": workers})
    assert caplog.text.count("unmasked in the checkpoint") == (secure and workers == 1)
