"""The ServerApp's side of ``flwr-gossip run``: an unchanged app gets checkpoints, and goes on."""

from __future__ import annotations

import math
import os
import random
import re
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, RecordDict
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAdam, FedAvg
from safetensors.numpy import load_file

from flwr_gossip.addons.resume.supervised.dropping import drop
from flwr_gossip.addons.resume.supervised.notes import (
    NOTE,
    PROGRESS,
    Note,
    read_stored,
    was_stopped,
)
from flwr_gossip.addons.resume.supervised.server_app import supervised
from flwr_gossip.addons.resume.supervised.training import working_on
from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.errors import CheckpointError, NoNodesLeft, RosterError, RunError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import Kind
from flwr_gossip.server_free.runs import writer
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, TeleportationSearch, serverless
from flwr_gossip.strategies.control import stopping
from flwr_gossip.strategies.nodes import joining
from flwr_gossip.tools.report import page, read_all
from support.apps import initial, quadratic_app, to_vector
from support.patience import wait_until
from support.subclasses import TrainingTwice

pytestmark = pytest.mark.usefixtures("no_charts")

NODES, ROUNDS = 2, 5
Main = Callable[[Any], Any]


class Killed(BaseException):
    """Stands for the end of the process."""


class Lab:
    """Runs attempts of one training, and notes the rounds that node 0 trains."""

    def __init__(self, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("FLWR_HOME", str(home))
        self.folder = home / "gossip" / "trainings" / "one"
        self.trained: list[int] = []
        self.num_nodes = NODES
        self.grid: dict[str, Any] = {}
        self._monkeypatch = monkeypatch
        self._calls_left = 0

    def start(self, strategy: Any, grid: Any) -> list[float]:
        def on_round(*_: Any) -> None:
            self._calls_left -= 1
            if self._calls_left == 0:
                raise Killed

        hidden = Mock(side_effect=on_round)  # the checkpoint must not restore the count
        result = strategy.start(grid, initial("float64"), ROUNDS, on_round=hidden)
        return to_vector(result.arrays).tolist()

    def attempt(self, main: Main, dies: int = 0, is_supervised: bool = True) -> Any:
        """Return what ``main`` does; it is killed after ``dies`` rounds, before their saving."""
        self.trained.clear()
        self._calls_left, returned = dies, []
        app = ServerApp()
        app.main()(lambda grid, _: returned.append(main(grid)))
        self._monkeypatch.setitem(sys.modules, "project", SimpleNamespace(app=app))
        clients = quadratic_app(before_train=lambda n, t: None if n else self.trained.append(t))
        with InProcessGrid(clients, self.num_nodes, **self.grid) as grid:
            outer = supervised("project:app", "one") if is_supervised else app
            try:
                outer(grid, Context(7, 0, {}, RecordDict(), {}))
            except Killed:
                return None
        assert dies == 0
        return returned[0] if returned else None

    @property
    def state(self) -> str:
        return read_stored(self.folder / NOTE, Note).state


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Lab:
    return Lab(tmp_path / "home", monkeypatch)


def gossip(**options: Any) -> Gossip:
    return Gossip("ring", rounds_per_message=1, **options)


class LoggingAdam(FedAdam):
    """A subclass, so the ServerApp takes the steps, and a checkpoint must not change that."""

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        self.size = sum(float(np.abs(one).sum()) for one in self.m_t.values())
        return arrays, metrics


@pytest.mark.slow
@pytest.mark.parametrize("make", [gossip, lambda: serverless(LoggingAdam())])
def test_a_killed_training_goes_on_and_is_cleared_away(lab: Lab, make: Any, caplog) -> None:
    def main(grid: Any) -> Any:
        return lab.start(make(), grid)

    expected = lab.attempt(main, is_supervised=False)
    lab.attempt(main, dies=3)
    assert caplog.text.count(PROGRESS) == 1
    assert lab.folder.stat().st_mode & 0o777 == 0o700
    assert lab.attempt(main) == expected
    assert set(lab.trained) <= {3, 4, 5}
    assert {path.name for path in lab.folder.iterdir()} == {NOTE, ".lock"}
    assert lab.attempt(main) is None  # the SuperLink has died before it was told
    assert (lab.trained, lab.state) == ([], "completed")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_own", "dies_at_the_end", "make"),
    [
        (True, False, gossip),
        (False, True, gossip),
        (False, False, lambda **options: serverless(FedAvg(), **options)),
        (False, True, lambda **options: serverless(LoggingAdam(), **options)),
    ],
)
def test_the_sites_keep_nothing_for_a_finished_one(
    lab: Lab, tmp_path: Path, is_own: bool, dies_at_the_end: bool, make: Any
) -> None:
    def main(grid: Any) -> Any:
        return lab.start(make(checkpoint=is_own and tmp_path / "own"), grid)

    def kept() -> set[tuple[bool, bool]]:
        states = [one for host in hosts for one in host.mailbox.trainings.states.values()]
        return {(one.checkpointed, Kind.STATE in {id.kind for id in one.ids()}) for one in states}

    with ExitStack() as stack:
        stores = [Store(tmp_path / f"store-{node}") for node in range(NODES)]
        hosts = [stack.enter_context(PeerHost(store=store)) for store in stores]
        lab.grid["node_config"] = lambda node: {"gossip-peer": hosts[node].local_address}
        lab.grid["max_workers"] = NODES
        if dies_at_the_end:
            with patch(
                "flwr_gossip.addons.resume.server.checkpointer.release_sites", side_effect=Killed
            ):
                lab.attempt(main)
        else:
            lab.attempt(main, dies=3)
        before = kept()
        assert {checkpointed for checkpointed, _ in before} == {True}
        lab.attempt(main)
        assert kept() == (before if is_own else {(False, False)})


@pytest.fixture
def peers(lab: Lab) -> Iterator[list[ExitStack]]:
    """Give each of three sites a peer, which ends when its stack is closed."""
    lab.num_nodes = 3  # a majority is left if one fails
    with ExitStack() as stack:
        running = [stack.enter_context(ExitStack()) for _ in range(lab.num_nodes)]
        addresses = [one.enter_context(PeerHost()).local_address for one in running]
        lab.grid["node_config"] = lambda node: {"gossip-peer": addresses[node]}
        lab.grid["max_workers"] = lab.num_nodes
        yield running


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_a_resume_goes_on_without_a_site_whose_peer_is_down(lab: Lab, peers, caplog) -> None:
    lab.attempt(lambda grid: lab.start(gossip(), grid), dies=3)
    peers[2].close()
    lab.attempt(lambda grid: lab.start(gossip(join_timeout=5.0), grid))
    assert (lab.trained[-1], lab.state) == (ROUNDS, "completed")
    assert "not ready when the run was resumed" in caplog.text


def failing_joins(monkeypatch: pytest.MonkeyPatch, times: dict[int, float]) -> None:
    """Let the node with each partition-id fail to join so many times."""
    read = joining.read_join_reply

    def read_or_fail(reply: Any) -> Any:
        member = read(reply)
        node = member.join_reply.partition
        if times.get(node):
            times[node] -= 1
            raise RosterError(f"site {node} has no peer.")
        return member

    monkeypatch.setattr(joining, "read_join_reply", read_or_fail)


@pytest.mark.slow
@pytest.mark.usefixtures("peers")
def test_a_resume_asks_a_failed_site_again(lab: Lab, monkeypatch, caplog) -> None:
    def main(grid: Any) -> Any:
        return lab.start(gossip(), grid)

    with patch.object(lab, "grid", {}):  # simulated
        expected = lab.attempt(main, is_supervised=False)
    lab.attempt(main, dies=3)
    monkeypatch.setattr(joining, "_RETRY_S", 0.0)
    failing_joins(monkeypatch, {2: 3})
    assert lab.attempt(main) == expected
    assert caplog.text.count("site 2 has no peer") == 1


@pytest.mark.slow
@pytest.mark.usefixtures("peers", "idle_clock")
@pytest.mark.parametrize("nodes", [(1, 2), (0, 1, 2)])
def test_a_refused_resume_says_why_the_sites_have_failed(lab: Lab, monkeypatch, nodes) -> None:
    lab.attempt(lambda grid: lab.start(gossip(), grid), dies=3)
    monkeypatch.setattr(outages, "OUTAGE_S", 0.0)
    failing_joins(monkeypatch, dict.fromkeys(nodes, math.inf))
    with pytest.raises((CheckpointError, RosterError), match=r"(?s)join_timeout.*2 has no peer"):
        lab.attempt(lambda grid: lab.start(gossip(join_timeout=5.0), grid))


def saved_models(parent: Path) -> list[list[float]]:
    files = [load_file(path) for path in parent.glob("run*/model.safetensors")]
    records = [ArrayRecord({name: Array(one[name]) for name in initial()}) for one in files]
    return [to_vector(record).tolist() for record in records]


@pytest.mark.parametrize(
    ("make", "error"),
    [
        (gossip, OSError(28, "No space left on device")),
        (lambda **options: serverless(FedAvg(), **options), Killed()),
    ],
)
@pytest.mark.slow
def test_the_checkpoint_stays_until_the_model_is_saved(lab: Lab, tmp_path, make, error) -> None:
    def main(grid: Any) -> Any:
        return lab.start(make(folder=tmp_path / "run"), grid)

    expected = lab.attempt(lambda grid: lab.start(make(), grid), is_supervised=False)
    for _ in range(2):  # the second attempt has no rounds left
        with patch.object(writer, "write_model", side_effect=error):
            if isinstance(error, Killed):
                lab.attempt(main)
                continue
            with pytest.raises(RunError, match=f"its checkpoint stays in {lab.folder / '1'}"):
                lab.attempt(main)
            assert lab.state == "failed"
    assert lab.attempt(main) == expected
    assert (lab.trained, lab.state, saved_models(tmp_path)) == ([], "completed", [expected])
    assert page(read_all([tmp_path / "run-3"]))
    assert not (lab.folder / "1").exists()


@pytest.mark.slow
def test_a_finished_run_needs_no_site_for_its_model(lab: Lab, tmp_path, peers, caplog) -> None:
    def main(grid: Any, **options: Any) -> Any:
        return lab.start(gossip(folder=tmp_path / "run", **options), grid)

    with patch.object(writer, "write_model", side_effect=Killed):
        lab.attempt(main)
    with patch.object(joining, "read_join_reply", return_value=None):  # all are offline
        model = lab.attempt(lambda grid: main(grid, join_timeout=0.1))
    assert (lab.state, saved_models(tmp_path)) == ("completed", [model])
    assert "Some sites may keep their part" in caplog.text


@pytest.mark.slow
def test_the_model_is_written_durably_after_another_write_has_failed(lab: Lab, tmp_path) -> None:
    with (
        patch.object(writer, "write_atomic", side_effect=OSError(28, "No space left on device")),
        patch.object(writer, "write_model", wraps=writer.write_model) as write_model,
    ):
        model = lab.attempt(lambda grid: lab.start(gossip(folder=tmp_path / "run"), grid))
    assert saved_models(tmp_path) == [model]
    assert write_model.call_args.kwargs == {"durable": True}


@pytest.mark.slow
def test_each_start_has_its_own_checkpoint(lab: Lab) -> None:
    def main(grid: Any) -> Any:
        return [lab.start(gossip(momentum=momentum), grid) for momentum in (0.0, 0.5)]

    expected = lab.attempt(main, is_supervised=False)
    lab.attempt(main, dies=ROUNDS + 3)
    assert lab.attempt(main) == expected
    assert set(lab.trained) <= {3, 4, 5}


@pytest.mark.slow
@pytest.mark.parametrize("option", ["checkpoint", "in the run folder", "resume"])
def test_the_apps_own_checkpoint_is_continued_and_kept(lab: Lab, tmp_path, option: str) -> None:
    own = tmp_path / "own"
    options = {option: own}
    if option == "in the run folder":
        options, own = {"checkpoint": True, "folder": own}, own / "checkpoints"
    if option == "resume":
        lab.attempt(lambda grid: lab.start(gossip(checkpoint=own), grid), 2, is_supervised=False)
    expected = lab.attempt(lambda grid: lab.start(gossip(), grid), is_supervised=False)
    lab.attempt(lambda grid: lab.start(gossip(**options), grid), dies=3)
    assert lab.attempt(lambda grid: lab.start(gossip(**options), grid)) == expected
    assert set(lab.trained) <= {3, 4, 5}
    assert (own / "run.jsonl").exists()


@pytest.mark.slow
def test_another_trainings_checkpoint_is_not_continued(lab: Lab, tmp_path: Path) -> None:
    def main(grid: Any) -> Any:
        return lab.start(gossip(checkpoint=tmp_path / "own"), grid)

    lab.attempt(main, dies=3, is_supervised=False)
    with pytest.raises(CheckpointError, match="which has a run up to round"):
        lab.attempt(main)
    assert lab.state == "failed"


class OwnStart(FedAvg):
    def start(self, grid, initial_arrays, num_rounds):
        return super().start(grid, initial_arrays, num_rounds)


class FurtherArrays(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        arrays = ArrayRecord({**arrays, "control": Array(np.zeros(2))})
        return super().configure_train(server_round, arrays, config, grid)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: serverless(OwnStart()), "OwnStart has a start of its own"),
        (lambda: serverless(FurtherArrays()), "FurtherArrays sends further arrays"),
        (lambda: serverless(TrainingTwice()), "TrainingTwice trains more than once in a round"),
        (
            lambda: TeleportationSearch(metric="first", maximize=False),
            "searches for the number of active nodes",
        ),
    ],
)
def test_a_run_that_cannot_be_resumed_works_and_says_so(lab: Lab, make, reason, caplog) -> None:
    def main(grid: Any) -> Any:
        model = to_vector(make().start(grid, initial("float64"), 2).arrays).tolist()
        if first:
            first.pop()
            raise Killed
        return model

    first: list[bool] = []
    expected = lab.attempt(main, is_supervised=False)
    first.append(True)
    lab.attempt(main)
    assert caplog.text.count(f"{reason}, so it has no checkpoint") == 1
    assert lab.attempt(main) == expected
    assert PROGRESS not in caplog.text


def test_a_start_in_a_thread_and_an_app_without_ours_are_told(lab: Lab, caplog) -> None:
    def main(grid: Any) -> None:
        thread = threading.Thread(target=lab.start, args=(gossip(), grid))
        thread.start()
        thread.join()

    lab.attempt(main)
    assert "started in a thread of the app, so it has no checkpoint" in caplog.text
    assert lab.trained == [1, 2, 3, 4, 5]


@pytest.mark.slow
def test_ctrl_c_keeps_the_model_and_starts_no_further_run(lab: Lab, tmp_path: Path) -> None:
    def press(round: int, _: Any) -> None:
        if lab.trained[-1] == 2:
            (lab.folder / "stop").touch()

    def main(grid: Any) -> None:
        gossip(folder=tmp_path / "run").start(grid, initial(), ROUNDS, on_round=press)
        gossip().start(grid, initial(), ROUNDS)

    lab.attempt(main)
    assert (lab.trained, lab.state) == ([1, 2, 3], "stopped")
    assert list((tmp_path / "run").glob("*.safetensors"))
    assert "The run ended early, after round 3 of 5." in page(read_all([tmp_path / "run"]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        gossip,
        lambda **options: serverless(OwnStart(), **options),
        lambda **options: serverless(TrainingTwice(), **options),
        lambda **options: TeleportationSearch(metric="first", maximize=False, **options),
    ],
)
def test_a_whole_run_has_not_ended_early(lab: Lab, tmp_path: Path, make: Any) -> None:
    lab.attempt(lambda grid: make(folder=tmp_path / "run").start(grid, initial(), 4))
    assert "ended early" not in page(read_all([tmp_path / "run"]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "has_folder", "state"),
    [(Killed, True, "stopped"), (Killed, False, "running"), (ZeroDivisionError, True, "failed")],
)
def test_a_stopped_training_never_counts_as_completed(lab: Lab, error, has_folder, state) -> None:
    stop = lab.folder / "stop"

    def press(round: int, _: Any) -> None:
        stop.touch()

    def main(grid: Any) -> None:
        strategy = gossip() if has_folder else gossip(folder="")
        strategy.start(grid, initial(), ROUNDS, on_round=press)
        if errors:
            raise errors.pop()
        gossip().start(grid, initial(), ROUNDS)

    errors = [error]
    with suppress(ZeroDivisionError):
        lab.attempt(main)
    assert lab.state == state
    stop.unlink()
    lab.attempt(main)
    assert (lab.trained[0] > 1, lab.state) == (True, "stopped")


def test_a_stopped_model_that_could_not_be_saved_keeps_its_checkpoint(lab: Lab, tmp_path) -> None:
    def main(grid: Any) -> Any:
        return stopped_start(lab, gossip(folder=tmp_path / "run"), grid)

    with (
        patch.object(writer, "write_model", side_effect=OSError(28, "No space left on device")),
        pytest.raises(RunError, match="its checkpoint stays"),
    ):
        lab.attempt(main)
    assert not drop(lab.folder)
    model = lab.attempt(lambda grid: lab.start(gossip(folder=tmp_path / "run"), grid))
    assert (lab.state, saved_models(tmp_path)) == ("completed", [model])


def stopped_start(lab: Lab, strategy: Any, grid: Any) -> None:
    """Start a strategy, and ask for a stop once its first round is complete."""
    press = Mock(side_effect=lambda *_: (lab.folder / "stop").touch())
    strategy.start(grid, initial("float64"), ROUNDS, on_round=press)


@pytest.mark.parametrize(
    "make",
    [
        gossip,
        lambda: serverless(FedAvg()),
        lambda: serverless(FedAdam(fraction_train=0.5)),
        lambda: serverless(LoggingAdam(fraction_train=0.5)),
    ],
)
def test_a_stopped_training_continues_to_the_same_model(lab: Lab, make: Any, caplog) -> None:
    def main(grid: Any, stops: bool = False) -> Any:
        random.seed(0)  # Flower's sampling
        return stopped_start(lab, make(), grid) if stops else lab.start(make(), grid)

    lab.num_nodes = 4
    expected = lab.attempt(main, is_supervised=False)
    for _ in range(2):
        lab.attempt(partial(main, stops=True))
        assert lab.state == "stopped"
    assert lab.attempt(main) == expected
    rounds = [int(n) for n in re.findall(r"Resuming after round (\d+)", caplog.text)]
    assert 0 < rounds[0] < ROUNDS


def test_a_training_that_is_stopped_in_its_second_start_continues_there(lab: Lab) -> None:
    def main(grid: Any, stops: bool = False) -> Any:
        first = lab.start(gossip(), grid)
        second = (partial(stopped_start, lab) if stops else lab.start)(gossip(momentum=0.5), grid)
        return first, second, lab.start(gossip(momentum=0.1), grid)

    expected = lab.attempt(main, is_supervised=False)
    lab.attempt(partial(main, stops=True))
    trained = list(lab.trained)
    assert lab.attempt(main) == expected
    assert trained + lab.trained == 3 * [1, 2, 3, 4, 5]


def test_a_stop_drops_only_the_stopped_trainings_of_its_series(lab: Lab) -> None:
    states = {"one-old": "stopped", "one-dead": "training", "one-bad": "failed", "two": "stopped"}
    for name, state in states.items():
        with working_on(name) as training:
            training.update(state=state, has_round=True)
    lab.attempt(lambda grid: stopped_start(lab, gossip(), grid))
    assert {path.name for path in lab.folder.parent.iterdir()} == {"one", *states} - {"one-old"}


def test_stops_from_another_machine_keep_two_trainings_at_most(lab: Lab) -> None:
    for age, name in enumerate(["one-empty", "one-latest", "one-old"]):
        with working_on(name) as training:
            training.update(state="revoked", has_round=name != "one-empty")
        moment = time.time() - 100 * age
        os.utime(training.folder / NOTE, (moment, moment))
    with working_on("one") as training:
        training.update(has_round=True)
        training.note_stop(is_revoked=True)
        training.replace_earlier()
    assert {path.name for path in lab.folder.parent.iterdir()} == {"one", "one-latest"}


def test_the_requests_to_an_aborted_attempt_do_not_end_the_next(lab: Lab) -> None:
    lab.attempt(lambda grid: lab.start(gossip(), grid), dies=2)
    for request in ("stop", "abort"):
        (lab.folder / request).touch()
    with working_on("one"):
        assert not {"stop", "abort"}.intersection(os.listdir(lab.folder))


def test_a_stop_in_the_run_folder_is_never_taken_for_a_death(lab: Lab, tmp_path, monkeypatch):
    def main(grid: Any) -> None:
        stop = Mock(side_effect=lambda *_: (tmp_path / "run" / "stop").touch())
        gossip(folder=tmp_path / "run").start(grid, initial(), ROUNDS, evaluate_fn=stop)

    monkeypatch.setattr(stopping, "_POLL_S", 3600.0)  # the run is quicker than that thread
    lab.attempt(main)
    assert (lab.trained, was_stopped(lab.folder)) == ([], True)


def test_a_stop_that_finds_no_node_is_no_failure(lab: Lab) -> None:
    def main(_: Any, stops: bool = False) -> None:
        if stops:
            (lab.folder / "stop").touch()
        raise NoNodesLeft("the ServerApp has not heard its nodes.")

    lab.attempt(partial(main, stops=True))
    assert (lab.state, was_stopped(lab.folder)) == ("running", True)
    with pytest.raises(NoNodesLeft):
        lab.attempt(main)
    assert lab.state == "failed"


def test_a_first_stop_keeps_the_model_of_a_run_in_a_thread(lab: Lab, monkeypatch, caplog) -> None:
    def press(*_: Any) -> None:
        (lab.folder / "stop").touch()
        # One report is this run's. The other is the main thread's, which has not aborted instead.
        wait_until(lambda: caplog.text.count("the stop is still waiting") >= 2)

    def main(grid: Any) -> Any:
        with ThreadPoolExecutor() as pool:
            return pool.submit(gossip().start, grid, initial(), ROUNDS, on_round=press).result()

    monkeypatch.setattr(stopping, "_PATIENCE_S", 0.0)
    monkeypatch.setattr(stopping.Stop, "_abort", Mock())
    assert 0 < lab.attempt(main).served_round < ROUNDS
    assert lab.state == "stopped"


@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_resume_keeps_the_content_of_the_apps_log(lab: Lab, tmp_path, monkeypatch, mode) -> None:
    def main(grid: Any) -> Any:
        with Path("out/log.csv").open(mode) as file:
            print(rows.pop(), file=file)
        return lab.start(gossip(), grid)

    rows = ["third", "second", "first"]
    (tmp_path / "work/out").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for dies in (2, 2, 0):
        lab.attempt(main, dies)
    overwritten = {
        "log.before-resume-1.csv": "first\n",
        "log.before-resume-2.csv": "second\n",
        "log.csv": "third\n",
    }
    files = {path.name: path.read_text() for path in Path("out").iterdir()}
    assert files == (overwritten if mode == "w" else {"log.csv": "first\nsecond\nthird\n"})
    assert {path.name for path in lab.folder.iterdir()} == {NOTE, ".lock"}


@pytest.mark.slow
def test_a_new_run_does_not_erase_the_log_of_a_stopped_one(lab: Lab, tmp_path, monkeypatch) -> None:
    def stopped(grid: Any) -> Any:
        Path("log.csv").write_text("header\nround 1\n")
        return stopped_start(lab, gossip(), grid)

    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    lab.attempt(stopped)
    Path("log.csv").write_text("header\n")
    lab.attempt(lambda grid: lab.start(gossip(), grid))
    assert Path("log.before-resume-1.csv").read_text() == "header\nround 1\n"


@pytest.mark.slow
def test_a_stop_is_not_final_while_only_the_app_has_the_model(lab: Lab, tmp_path: Path) -> None:
    stop = lab.folder / "stop"

    def main(grid: Any) -> None:
        strategy = gossip(folder=tmp_path / "run", checkpoint=tmp_path / "own")
        strategy.start(grid, initial("float64"), ROUNDS, on_round=lambda *_: stop.touch())
        raise Killed  # before it has saved the result

    with patch.object(writer, "write_model", side_effect=OSError(28, "No space left on device")):
        lab.attempt(main)
    assert lab.state == "running"


def test_sys_exit_of_the_app_is_no_death(lab: Lab, caplog) -> None:
    with pytest.raises(RuntimeError, match=r"the app called sys.exit\(3\)"):
        lab.attempt(lambda _: sys.exit(3))
    assert lab.state == "failed"
    lab.attempt(lambda _: sys.exit(0))
    assert lab.state == "completed"
    assert "has started no strategy of flwr-gossip" in caplog.text


FORKS = """
import multiprocessing, sys, time
from pathlib import Path
from flwr_gossip.server_free.files import FolderInUse, FolderLock

def try_lock():
    try:
        FolderLock(Path(sys.argv[1])).release()
        print("free")
    except FolderInUse:
        print("held")

lock = FolderLock(Path(sys.argv[1]))
with multiprocessing.get_context("fork").Pool(1) as pool:
    pool.apply(time.sleep, (0,))
    try_lock()
    lock.release()
    try_lock()
"""


@pytest.mark.slow
def test_a_forked_worker_does_not_keep_its_server_app_alive(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FORKS, tmp_path]
    assert subprocess.check_output(command, text=True, timeout=200).split() == ["held", "free"]


FORKS_IN_A_WAIT = """
import multiprocessing, sys, time
from pathlib import Path
from flwr_gossip.server_free.files import FolderLock

folder, forking = Path(sys.argv[1]), multiprocessing.get_context("fork")
started, sleep = forking.Event(), time.sleep
worker = forking.Process(target=lambda: (started.set(), sleep(600)), daemon=True)

def fork_and_give_way(_):
    time.sleep = sleep
    worker.start()
    assert started.wait(60)
    earlier.release()

earlier = FolderLock(folder)
time.sleep = fork_and_give_way
FolderLock(folder, wait_s=60).release()
FolderLock(folder).release()
"""


@pytest.mark.slow
def test_a_child_that_is_forked_during_the_wait_for_a_lock_does_not_keep_it(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", FORKS_IN_A_WAIT, tmp_path], check=True, timeout=300)


@pytest.mark.slow
def test_two_attempts_never_run_together(lab: Lab, monkeypatch) -> None:
    monkeypatch.setattr(outages, "OUTAGE_S", 0.0)
    with working_on("one"), pytest.raises(RunError, match="an earlier ServerApp of this run"):
        lab.attempt(lambda grid: lab.start(gossip(), grid))
    assert lab.trained == []


def test_only_ended_trainings_are_swept(lab: Lab) -> None:
    for name in ("completed", "running", "failed", "stopped", "revoked"):
        with working_on(name) as training:
            training.update(state=name, has_round=name != "revoked")
        os.utime(training.folder / NOTE, (0, 0))
    lab.attempt(lambda _: None)
    assert {path.name for path in lab.folder.parent.iterdir()} == {
        "running",
        "failed",
        "stopped",
        "one",
    }
