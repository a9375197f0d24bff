"""Runs on real SuperNodes that wait or hang; tests/strategies/control has all states and ways."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from flwr_gossip.server_free.runs.writer import is_held
from flwr_gossip.server_free.support.process_tree import process_tree
from harness.local_processes import Program, program_path, read, start
from support.local_flower import SuperLink
from support.local_servers import environment
from support.patience import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.xdist_group("supernodes")]

APP = Path(__file__).with_name("stopping_app")
WAIT_S = 400.0
Reach = Callable[[str], Program]


@pytest.fixture
def reach(deployment: SuperLink, tmp_path: Path) -> Iterator[Reach]:
    """Return a function that starts ``flwr-gossip run``, and waits until its run is in a state."""
    home, commands = deployment.log.parent, []
    (home / "config.toml").write_text(
        f'[superlink.here]\naddress = "{deployment.address}"\ninsecure = true\n'
    )

    def run(state: str) -> Program:
        (tmp_path / "hold").touch()
        words = ["run", str(APP), "here", "-c", f'folder="{tmp_path}" state="{state}"']
        commands.append(
            start("run", [program_path("flwr-gossip"), *words], home, environment(home))
        )
        commands[-1].wait_ready((tmp_path / "reached").exists, WAIT_S)
        return commands[-1]

    yield run
    (tmp_path / "hold").unlink(missing_ok=True)  # after a failure, it would block shared SuperNodes
    for command in commands:
        command.process.kill()


def call(deployment: SuperLink, program: str, *words: str) -> None:
    home = deployment.log.parent
    command = start("stop", [program_path(program), *words], home, environment(home))
    assert command.process.wait(WAIT_S) == 0, read(command.log)


def have_clients_ended(folder: Path) -> bool:
    for file in folder.glob("client-*"):
        try:
            os.kill(int(file.name.partition("-")[2]), 0)
        except ProcessLookupError:
            continue
        return False
    return True


def test_a_stop_ends_a_loop_that_waits_for_nodes(reach: Reach, deployment, tmp_path) -> None:
    command = reach("waiting")
    call(deployment, "flwr-gossip", "stop")
    assert command.process.wait(WAIT_S) == 128 + signal.SIGINT, read(command.log)
    assert read(command.log).count("Started run") == 1


def test_a_second_ctrl_c_ends_a_server_app_that_hangs(reach: Reach, deployment, tmp_path) -> None:
    command = reach("evaluating")
    command.process.send_signal(signal.SIGINT)
    command.wait_ready(lambda: "such as evaluate_fn. To abort" in read(command.log), WAIT_S)
    command.process.send_signal(signal.SIGINT)
    assert command.process.wait(WAIT_S) == 128 + signal.SIGINT, read(command.log)
    assert is_held(tmp_path / "run") is False  # a live ServerApp would lock it
    wait_until(lambda: have_clients_ended(tmp_path))
    checkpoint = re.findall(r"The run's checkpoint: (\S+)", read(command.log))[0]
    assert any(Path(checkpoint).iterdir())


def test_flwr_stop_frees_the_sites_during_an_evaluation(reach: Reach, deployment, tmp_path) -> None:
    command = reach("evaluating")
    call(deployment, "flwr", "stop", re.findall(r"Started run (\d+)", read(command.log))[0], "here")
    command.wait_ready(lambda: have_clients_ended(tmp_path), WAIT_S)
    (tmp_path / "hold").unlink()
    assert command.process.wait(WAIT_S) == 0, read(command.log)
    assert float(read(tmp_path / "result")) == pytest.approx(2.0)
    assert (tmp_path / "run" / "model.safetensors").exists()


def test_flwr_stop_ends_a_server_app_that_hangs_before_its_strategy(reach, deployment, tmp_path):
    command = reach("preparing")
    (pid,) = (int(file.name.partition("-")[2]) for file in tmp_path.glob("server-*"))
    call(deployment, "flwr", "stop", re.findall(r"Started run (\d+)", read(command.log))[0], "here")
    wait_until(lambda: all(process.state == "Z" for process in process_tree(pid)[:1]))
    assert (tmp_path / "hold").exists()
