"""``flwr-gossip stop`` finds the active run, and says why a run cannot be stopped.

``test_simulate_command.py`` and ``tests/strategies/control/test_stopping.py`` stop real runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from flwr_gossip.server_free.runs.reader import RunConfig
from flwr_gossip.server_free.runs.writer import RunFolder, RunWriter
from flwr_gossip.tools.cli.app import app
from support.run_samples import sample_config, write_sample

RUNNING = replace(sample_config(), status="running", ended=None)
Start = Callable[..., Path]
FEDAVG = {"name": "FedAvg", "description": "FedAvg", "settings": {}}


@pytest.fixture
def parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("flwr_gossip.tools.cli.stop._WAIT_S", 0.0)
    write_sample(tmp_path / "ended")
    write_sample(tmp_path / "killed", RUNNING)
    return tmp_path


@pytest.fixture
def start(parent: Path) -> Iterator[Start]:
    """Return a function that creates the folder of a run, which is active until the test ends."""
    with ExitStack() as stack:

        def start_one(name: str, config: RunConfig = RUNNING) -> Path:
            folder = RunFolder(parent / name)
            stack.callback(folder.release)
            RunWriter(folder.path, config)
            return folder.path

        yield start_one


def stop(*arguments: str) -> tuple[int, str]:
    done = CliRunner().invoke(app, ["stop", *arguments])
    return done.exit_code, done.output


def test_the_active_run_is_asked_to_end(start: Start) -> None:
    folder = start("now")
    code, output = stop()
    assert code == 0 and f"The run in {folder} ends after the rounds in progress" in output
    assert output.endswith(f"flwr-gossip watch {folder}\n")
    assert (folder / "stop").exists()


def test_a_second_stop_aborts(start: Start) -> None:
    folder = start("now")
    assert "To abort it, repeat this command." in stop()[1]
    assert not (folder / "abort").exists()
    assert f"Aborting the run in {folder}" in stop()[1]
    assert (folder / "abort").exists()


@pytest.mark.parametrize("path", ["joining", "home/gossip/trainings/before-start"])
def test_a_run_without_a_description_is_found(parent: Path, path: str) -> None:
    folder = RunFolder(parent / path)
    code, output = stop()
    folder.release()
    assert code == 0 and "ends at once if it is still starting" in output
    assert (folder.path / "stop").exists()


def test_the_user_names_one_of_several_active_runs(start: Start) -> None:
    code, output = stop()
    assert code == 2 and "no run is active" in output
    first, second = start("a"), start("b")
    code, output = stop()
    assert code == 2 and "2 runs are active, a and b. Give the folder" in output
    assert stop(str(second))[0] == 0
    assert not (first / "stop").exists()


@pytest.mark.parametrize("name", ["ended", "killed"])
def test_a_run_that_has_ended_cannot_be_stopped(name: str, parent: Path) -> None:
    code, output = stop(str(parent / name))
    assert code == 2 and output.count("\n") == 1 and f"{parent / name} has ended already" in output


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"strategy": FEDAVG, "plan_json": ""}, "FedAvg"),
        ({"runtime": "vectorized"}, "a vectorized simulation"),
    ],
)
def test_some_runs_always_last_to_their_end(
    changes: dict[str, object], name: str, start: Start
) -> None:
    folder = start("now", replace(RUNNING, **changes))
    code, output = stop()
    assert code == 2 and f"{name} cannot end early" in output
    assert not (folder / "stop").exists()
