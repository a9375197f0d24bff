"""Each way to stop a run, in each of its states. tests/integration has real SuperNodes.

====================  ==========================  =========================================
state                 first stop                  then
====================  ==========================  =========================================
starting              ``RunStopped`` at once
waiting for nodes     the model, at once
training              the model, after the round
train function hangs  names the node              a second stop aborts
evaluate_fn hangs     names the ServerApp's code  so does this; ``flwr stop`` interrupts it
====================  ==========================  =========================================
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free.errors import RunStopped
from flwr_gossip.server_free.flower_internals import old
from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.strategies.control import stopping
from flwr_gossip.strategies.control.flower_stop import FlowerStop
from flwr_gossip.strategies.control.stopping import (
    OWN_CODE,
    Interrupted,
    Stop,
    Stoppable,
    current_stop,
)
from flwr_gossip.strategies.nodes import joining
from flwr_gossip.tools.cli import stop as command
from support.apps import initial as first_model
from support.apps import over_grpc, peers, quadratic_app
from support.patience import wait_until

NODES, ROUNDS, STOP_IN = 2, 6, 2
CTRL_C, COMMAND, FLWR_STOP = WAYS = ("Ctrl-C", "flwr-gossip stop", "flwr stop")
GOSSIP, MESSAGE_API, OLD_API = KINDS = ("Gossip", "Message API", "old API")


class Client(NumPyClient):
    def __init__(self, node: int, before_train: Callable[[int, int], None]) -> None:
        self.node, self.before_train = node, before_train

    def fit(self, parameters: Any, config: Any) -> Any:
        self.before_train(self.node, config["round"])
        return [parameters[0] + 1], 1, {}


class Scene:
    """A run whose user stops it from within the app's functions, so that no time has to pass."""

    def __init__(self, folder: Path, way: str) -> None:
        self.folder, self.checkpoint, self.way = folder / "run", folder / "checkpoint", way
        self.before_train: Callable[[int, int], None] = lambda node, round: None
        self.evaluate: Callable[[int, Any], None] = lambda round, model: None
        self.grid: dict[str, Any] = {}
        self.start: dict[str, Any] = {}
        self.state = Stop()
        self.on_exit = Mock(side_effect=SystemExit)  # Flower's handler of SIGINT

    def stop(self) -> None:
        if self.way == CTRL_C:
            os.kill(os.getpid(), signal.SIGINT)
        elif self.way == COMMAND:
            command.stop_run(self.folder)
        else:  # test_flower_stop.py has the way from the SuperLink's refusal to here
            self.state.revoke()
        wait_until(self.state.is_requested)

    def hang(self, monkeypatch: Any) -> None:
        """Hang in the ServerApp's code after ``flwr stop``, whose time limits are over."""
        signal.signal(signal.SIGINT, FlowerStop(Mock(), self.on_exit, self.state))
        monkeypatch.setattr(stopping, "_IDLE_S", 0.0)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(stopping, "_HANG_S", 0.0)
            wait_until(lambda: False)

    def play(self, kind: str, inner: Any = None, **options: Any) -> Any:
        options = {"folder": self.folder, "checkpoint": self.checkpoint} | options
        app = quadratic_app(before_train=self.before_train)
        start: dict[str, Any] = {"evaluate_fn": self._evaluate, **self.start}
        model = first_model()
        if kind == GOSSIP:
            options |= {"fraction_evaluate": 0.0, "evaluate_every": 1}
            strategy = (inner or Gossip)(**options)
        elif kind == MESSAGE_API:
            strategy = serverless((inner or FedAvg)(fraction_evaluate=0.0), **options)
        else:
            fedavg = (inner or old.FedAvg)(
                fraction_evaluate=0.0,
                evaluate_fn=lambda round, arrays, config: self._evaluate(round, arrays),
                on_fit_config_fn=lambda round: {"round": round},
            )
            strategy, start, model = serverless(fedavg, **options), {}, ArrayRecord([np.zeros(2)])

            def client_fn(context: Any) -> Any:
                return Client(context.node_config["partition-id"], self.before_train).to_client()

            app = ClientApp(client_fn, mods=[gossip_mod])
        with InProcessGrid(app, NODES, **self.grid) as grid:
            return strategy.start(grid, model, ROUNDS, **start)

    def _evaluate(self, round: int, model: Any) -> None:
        self.state = current_stop()
        self.evaluate(round, model)

    def assert_is_stopped(self, result: Any, log: str) -> None:
        run = read_run(self.folder)
        assert (result.served_round, run.last_round) == (STOP_IN, STOP_IN)
        assert run.config.status == "finished" and run.model is not None
        assert f"Stopping early after round {STOP_IN}" in log
        assert not {"stop", "abort"}.intersection(os.listdir(self.folder))

    def assert_goes_on(self, kind: str) -> None:
        rounds: list[int] = []
        self.before_train = lambda node, round: rounds.append(round)
        self.evaluate = lambda round, model: None
        result = self.play(kind, folder="", checkpoint=None, resume=self.checkpoint)
        assert result.served_round == ROUNDS and min(rounds) >= STOP_IN


@pytest.fixture(params=WAYS)
def scene(request: Any, tmp_path: Path, monkeypatch: Any, caplog: Any) -> Iterator[Scene]:
    caplog.set_level(logging.INFO, "flwr")
    monkeypatch.setattr(command, "_WAIT_S", 0.0)
    monkeypatch.setattr(stopping, "_POLL_S", 0.02)
    monkeypatch.setattr(stopping, "_WAITING_S", 0.0)
    for limit in (
        "_PATIENCE_S",
        "_WITHOUT_LEASES_S",
        "_UNWIND_S",
        "_EXIT_S",
        "_IDLE_S",
        "_AFTERWARDS_S",
    ):
        monkeypatch.setattr(stopping, limit, 3600.0)
    monkeypatch.setattr(stopping, "_HANG_S", 3600.0)
    monkeypatch.setattr(stopping, "_IGNORED_S", 3600.0)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell may ignore it
    scene = Scene(tmp_path, request.param)
    yield scene
    scene.state.is_revoked = False  # ends its thread, which otherwise waits for Flower's exit
    signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize("kind", KINDS)
def test_a_run_that_is_starting_ends_at_once(scene: Scene, kind: str) -> None:
    scene.evaluate = lambda round, model: scene.stop()
    scene.before_train = lambda node, round: pytest.fail("it has trained")
    with pytest.raises(RunStopped, match="before it had trained a model"):
        scene.play(kind)


@pytest.mark.slow
@pytest.mark.parametrize("scene", [CTRL_C], indirect=True)
def test_a_resume_that_is_stopped_at_once_names_its_round(scene: Scene, monkeypatch) -> None:
    def stop_and_gather(*arguments: Any, **options: Any) -> Any:
        scene.state = current_stop()
        scene.stop()
        return gather(*arguments, **options)

    scene.start["should_stop"] = lambda round, _: round == STOP_IN
    scene.play(GOSSIP)
    del scene.start["should_stop"]
    gather = joining._gather
    monkeypatch.setattr(joining, "_gather", stop_and_gather)
    with pytest.raises(RunStopped, match=f"its checkpoint stays at round {STOP_IN}"):
        scene.play(GOSSIP, folder="", checkpoint=None, resume=scene.checkpoint)


def test_a_run_that_waits_for_its_first_nodes_ends_at_once(scene: Scene) -> None:
    class Empty(InProcessGrid):
        def get_node_ids(self) -> list[int]:
            scene.state = current_stop()
            if not scene.state.is_requested():
                scene.stop()
            return []

    with Empty(quadratic_app(), NODES) as grid, pytest.raises(RunStopped):
        Gossip(folder=scene.folder).start(grid, first_model(), ROUNDS)
    assert not scene.folder.exists()


@pytest.mark.parametrize("scene", [CTRL_C, COMMAND], indirect=True)
def test_a_run_that_hangs_in_its_start_needs_no_second_stop(scene: Scene, monkeypatch) -> None:
    monkeypatch.setattr(stopping, "_PATIENCE_S", 0.0)
    scene.evaluate = lambda round, model: (scene.stop(), wait_until(lambda: False))
    with pytest.raises(KeyboardInterrupt):
        scene.play(GOSSIP)


@pytest.mark.parametrize("scene", [CTRL_C, COMMAND], indirect=True)
def test_a_search_ends_at_once(scene: Scene) -> None:
    def stop(node: int, round: int) -> None:
        scene.state = current_stop()
        if not scene.state.is_requested():
            scene.stop()

    with InProcessGrid(quadratic_app(before_train=stop), 4) as grid, pytest.raises(RunStopped):
        Teleportation("auto", folder=scene.folder).start(grid, first_model(), ROUNDS)


@pytest.mark.parametrize("loop", ["subclass", "sample_nodes", "own start", "client manager"])
def test_a_run_that_waits_for_nodes_ends_with_its_model(scene: Scene, loop: str, caplog) -> None:
    def wait(grid: Any) -> None:
        scene.stop()
        wait_until(lambda: len(list(grid.get_node_ids())) > NODES)

    class Subclass(Gossip):
        def configure_train(self, server_round, arrays, config, grid):
            if server_round > STOP_IN:
                wait(grid)
            return super().configure_train(server_round, arrays, config, grid)

    class Sampling(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            if server_round > STOP_IN:
                self.min_available_nodes = NODES + 1
                scene.stop()
            return super().configure_train(server_round, arrays, config, grid)

    class OwnStart(FedAvg):
        def start(self, grid, initial_arrays, num_rounds, evaluate_fn):
            super().start(grid, initial_arrays, STOP_IN, evaluate_fn=evaluate_fn)
            wait(grid)

    class Managed(old.FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            if server_round > STOP_IN:
                scene.stop()
                client_manager.wait_for(NODES + 1)
            return super().configure_fit(server_round, parameters, client_manager)

    kind, inner = {
        "subclass": (GOSSIP, Subclass),
        "sample_nodes": (MESSAGE_API, Sampling),
        "own start": (MESSAGE_API, OwnStart),
        "client manager": (OLD_API, Managed),
    }[loop]
    scene.assert_is_stopped(scene.play(kind, inner, checkpoint=None), caplog.text)


@pytest.mark.parametrize("kind", KINDS)
def test_a_run_that_trains_ends_after_the_round(scene: Scene, kind: str, caplog) -> None:
    scene.before_train = lambda *turn: scene.stop() if turn == (0, STOP_IN) else None
    scene.assert_is_stopped(scene.play(kind), caplog.text)
    assert f"[ROUND {STOP_IN + 1}" not in caplog.text and "cancel" not in caplog.text
    assert (f"Run finished {STOP_IN} round(s)" in caplog.text) == (kind == OLD_API)
    scene.assert_goes_on(kind)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("hangs", ["train", "evaluate_fn"])
def test_a_run_that_hangs_says_so_and_is_aborted(
    scene: Scene, kind: str, hangs: str, monkeypatch, caplog
) -> None:
    def hang() -> None:
        scene.stop()
        awaited = OWN_CODE if hangs == "evaluate_fn" else "nodes 0 and 1"
        monkeypatch.setattr(stopping, "_PATIENCE_S", 0.0)
        wait_until(lambda: f"the stop is still waiting for {awaited}" in caplog.text)
        if scene.way == FLWR_STOP:  # Flower's command cannot be repeated
            scene.way = COMMAND
            scene.stop()
        scene.stop()
        wait_until(lambda: False)

    if hangs == "train":
        scene.before_train = lambda node, round: hang() if round == STOP_IN + 1 else None
    else:
        scene.evaluate = lambda round, model: hang() if round == STOP_IN + 1 else None
    with pytest.raises(KeyboardInterrupt):
        scene.play(kind)
    assert "Aborting the run after round" in caplog.text
    scene.assert_goes_on(kind)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("scene", [FLWR_STOP], indirect=True)
def test_a_lost_run_frees_its_sites_and_keeps_the_model_of_a_long_evaluation(
    scene: Scene, kind: str, monkeypatch, caplog
) -> None:
    def evaluate(round: int, model: Any) -> None:
        if round == STOP_IN:
            monkeypatch.setattr(stopping, "_IDLE_S", 0.0)
            scene.stop()
            wait_until(lambda: not scene.state.client_calls())
            assert scene.state.has_freed_sites
            arrays = model if kind == OLD_API else model.to_numpy_ndarrays()
            read.append(arrays[0].tolist())

    read: list[Any] = []
    scene.evaluate = evaluate
    with peers(NODES) as hosts:
        scene.grid = over_grpc(hosts)
        result = scene.play(kind)
        scene.assert_is_stopped(result, caplog.text)
        assert read == [result.arrays.to_numpy_ndarrays()[0].tolist()]
        scene.state.is_revoked = False
        scene.assert_goes_on(kind)


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("scene", [FLWR_STOP], indirect=True)
def test_a_lost_run_waits_longer_for_an_aggregation(scene: Scene, hangs, monkeypatch, caplog):
    class Slow(FedAvg):
        def aggregate_train(self, server_round, replies):
            if server_round == STOP_IN:
                monkeypatch.setattr(stopping, "_IDLE_S", 0.0)
                scene.stop()
                wait_until(lambda: scene.state._is_mid_round)
                if hangs:
                    scene.hang(monkeypatch)
            return super().aggregate_train(server_round, replies)

    with peers(NODES) as hosts:
        scene.grid = over_grpc(hosts)
        if hangs:
            with pytest.raises(RunStopped, match="has freed its sites"):
                scene.play(MESSAGE_API, Slow)
        else:
            scene.assert_is_stopped(scene.play(MESSAGE_API, Slow), caplog.text)


@pytest.mark.slow
@pytest.mark.parametrize("scene", [FLWR_STOP], indirect=True)
def test_a_lost_run_keeps_the_model_despite_a_slow_on_round(scene: Scene, monkeypatch) -> None:
    def on_round(round: int, _: Any) -> None:
        if round == STOP_IN:
            scene.state = state = current_stop()
            monkeypatch.setattr(stopping, "_IDLE_S", 0.0)
            scene.stop()
            # Which of these happens depends on whether the nodes are rounds ahead.
            wait_until(lambda: state._is_mid_round or not state.client_calls())

    with peers(NODES) as hosts, InProcessGrid(quadratic_app(), NODES, **over_grpc(hosts)) as grid:
        result = Gossip(fraction_evaluate=0.0).start(grid, first_model(), 1000, on_round=on_round)
    assert STOP_IN <= result.served_round == result.plan.num_rounds


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("scene", [FLWR_STOP], indirect=True)
def test_a_lost_run_interrupts_a_hanging_evaluation_and_keeps_its_model(
    scene: Scene, kind: str, monkeypatch, caplog
) -> None:
    def evaluate(round: int, model: Any) -> None:
        if round == STOP_IN:
            scene.stop()
            scene.hang(monkeypatch)

    scene.evaluate = evaluate
    with peers(NODES) as hosts:
        scene.grid = over_grpc(hosts)
        scene.assert_is_stopped(scene.play(kind), caplog.text)
    assert caplog.text.count("The stop interrupts") == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", [GOSSIP, MESSAGE_API])
@pytest.mark.parametrize("scene", [FLWR_STOP], indirect=True)
def test_a_run_keeps_its_model_if_its_code_hangs_while_a_stop_ends_a_wait(scene, kind, monkeypatch):
    def evaluate(round: int, model: Any) -> None:
        if round == STOP_IN and not scene.state.is_requested():
            scene.stop()
            raise Interrupted  # as if it had waited for nodes

    def on_round(round: int, _: Any) -> None:
        if round == STOP_IN:
            scene.hang(monkeypatch)

    scene.evaluate, scene.start = evaluate, {"on_round": on_round}
    with peers(NODES) as hosts:
        scene.grid = over_grpc(hosts)
        assert scene.play(kind).served_round == STOP_IN
    assert scene.state.has_freed_sites and read_run(scene.folder).model is not None


@pytest.mark.slow
@pytest.mark.parametrize("scene", [FLWR_STOP], indirect=True)
def test_a_lost_run_is_aborted_if_its_code_ignores_the_interruption(scene: Scene, monkeypatch):
    def evaluate(round: int, model: Any) -> None:
        if round == STOP_IN:
            scene.stop()
            with pytest.raises(Interrupted):
                scene.hang(monkeypatch)
            monkeypatch.setattr(stopping, "_IGNORED_S", 0.0)
            wait_until(lambda: False)

    scene.evaluate = evaluate
    with peers(NODES) as hosts, pytest.raises(SystemExit):
        scene.grid = over_grpc(hosts)
        scene.play(GOSSIP)
    assert scene.state.is_aborted


@pytest.mark.parametrize(("step_s", "is_own_code"), [(0.1, False), (10.0, True)])
def test_a_replay_of_finished_rounds_is_not_called_own_code(step_s, is_own_code, caplog) -> None:
    stop = Stop()
    stop.is_starting, stop._noticed_at = False, time.monotonic() - 60
    stop.end_step(is_replay=True)
    stop._follow_stop(time.monotonic() + step_s)
    assert "still waiting for" in caplog.text
    assert (OWN_CODE in caplog.text) == is_own_code


def test_a_run_does_not_go_on_while_its_model_is_rescued() -> None:
    def rescue() -> None:
        reader.start()
        reader.join(0.2)  # it must not end, however long this takes

    stop, seen = Stop(), []
    stop.rescue = rescue
    reader = threading.Thread(target=lambda: seen.append(stop.has_freed_sites), daemon=True)
    stop._free_sites(Stoppable(lambda: 1, lambda: True, lambda: True, lambda: None, 0))
    reader.join(100.0)
    assert seen == [True]


@pytest.mark.slow
@pytest.mark.parametrize("scene", [FLWR_STOP], indirect=True)
def test_a_lost_run_waits_for_a_long_local_update(scene: Scene, monkeypatch, caplog) -> None:
    def train(node: int, round: int) -> None:
        if (node, round) == (1, STOP_IN):
            wait_until(lambda: scene.state._awaited.startswith("node 1"))
            monkeypatch.setattr(stopping, "_IDLE_S", 0.0)
            monkeypatch.setattr(stopping, "_PATIENCE_S", 0.0)
            scene.stop()
            wait_until(lambda: "the stop is still waiting for node 1" in caplog.text)
            time.sleep(0.2)  # several polls, in which the sites must not be freed
            monkeypatch.setattr(stopping, "_IDLE_S", 3600.0)

    scene.before_train = train
    with peers(NODES) as hosts:
        scene.grid = over_grpc(hosts)
        scene.assert_is_stopped(scene.play(MESSAGE_API), caplog.text)
    assert not scene.state.has_freed_sites


@pytest.mark.parametrize(("step_s", "is_blamed"), [(1.0, False), (5.0, True)])
def test_a_slow_stop_blames_the_project_only_for_a_long_step(step_s, is_blamed, caplog):
    stop = stopping.Stop()
    stop.is_starting = False
    stop._follow_stop(time.monotonic() - 10.0)
    stop.end_step()
    stop._follow_stop(time.monotonic() + step_s)
    assert (OWN_CODE in caplog.text) == is_blamed


@pytest.mark.parametrize("scene", [COMMAND], indirect=True)
def test_the_command_says_whom_the_run_waits_for(scene: Scene, monkeypatch, capsys) -> None:
    def evaluate(round: int, model: Any) -> None:
        if round == STOP_IN and not scene.state.is_requested():
            monkeypatch.setattr(command, "_WAIT_S", 100.0)
            monkeypatch.setattr(stopping, "_PATIENCE_S", 0.0)
            scene.stop()

    scene.evaluate = evaluate
    assert scene.play(GOSSIP).served_round == STOP_IN
    assert f"waiting for {OWN_CODE}.\nTo abort it, repeat this command." in capsys.readouterr().out


@pytest.mark.parametrize("scene", [COMMAND], indirect=True)
def test_a_run_in_another_thread_is_aborted_without_a_signal(scene: Scene) -> None:
    def evaluate(round: int, model: Any) -> None:
        if round == STOP_IN:
            scene.stop()
            scene.stop()
            wait_until(lambda: scene.state.is_aborted)

    def play() -> None:
        with pytest.raises(KeyboardInterrupt) as raised:
            scene.play(GOSSIP)
        errors.append(raised.type)

    errors: list[type] = []
    scene.evaluate = evaluate
    thread = threading.Thread(target=play, daemon=True)
    thread.start()
    thread.join(100.0)
    assert errors == [KeyboardInterrupt]


STUBBORN = """
import sys, time
from pathlib import Path
from support.apps import play, quadratic_app
from flwr_gossip import Gossip
from flwr_gossip.strategies.control import stopping

stopping._UNWIND_S = stopping._EXIT_S = 0.5

def hang(*_):
    (Path(sys.argv[1]) / "abort").touch()
    while True:
        try:
            time.sleep(1000)
        except KeyboardInterrupt:
            pass

play(Gossip(folder=sys.argv[1]), quadratic_app(before_train=hang), 2, 5, grid={"max_workers": %d})
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_an_abort_ends_the_process_of_code_that_does_not_give_way(workers, tmp_path) -> None:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    program = [sys.executable, "-c", STUBBORN % workers, str(tmp_path / "run")]
    done = subprocess.run(program, env=environment, capture_output=True, timeout=200, check=False)
    assert done.returncode == 130, done.stderr
