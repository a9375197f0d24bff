"""``flwr-gossip run`` on real SuperNodes: a killed ServerApp, then a stop."""

from __future__ import annotations

import json
import os
import re
import signal
from pathlib import Path

import pytest

from harness.local_processes import program_path, read, start
from integration.cases import SHARED_NODES
from support.local_flower import SuperLink
from support.local_servers import environment

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.xdist_group("supernodes")]

APP = Path(__file__).with_name("unattended_app")
KILLED, STOPPED = 3, 5
WAIT_S = 400.0


def test_a_killed_run_goes_on_and_flwr_stop_keeps_the_model(
    deployment: SuperLink, tmp_path: Path
) -> None:
    def trained() -> list[list[str]]:
        return [read(tmp_path / f"trained-{site}").split() for site in range(SHARED_NODES)]

    def wait_for(round: int) -> None:
        command.wait_ready(lambda: all(str(round) in one for one in trained()), WAIT_S)

    for round in (KILLED, STOPPED):
        (tmp_path / f"hold-{round}").touch()
    home = deployment.log.parent
    (home / "config.toml").write_text(
        f'[superlink.here]\naddress = "{deployment.address}"\ninsecure = true\n'
    )
    earlier = set(home.glob("gossip/*/*"))
    words = ["run", str(APP), "here", "-c", f'folder="{tmp_path}" rounds=1000']
    command = start("run", [program_path("flwr-gossip"), *words], home, environment(home))
    try:
        wait_for(KILLED)
        os.kill(int(read(tmp_path / "pid")), signal.SIGKILL)
        (tmp_path / f"hold-{KILLED}").unlink()
        wait_for(STOPPED)
        _, second = re.findall(r"Started run (\d+)", read(command.log))
        words = [program_path("flwr"), "stop", second, "here"]
        assert start("stop", words, home, environment(home)).process.wait(WAIT_S) == 0
        command.wait_ready(lambda: "Waiting for its ServerApp" in read(command.log), WAIT_S)
        # The ServerApp may hear of the stop later than the command, and begin another round.
        log = tmp_path / f"{second}.log"
        command.wait_ready(lambda: "Flower has stopped the run" in read(log), WAIT_S)
        (tmp_path / f"hold-{STOPPED}").unlink()
        assert command.process.wait(WAIT_S) == 0, read(command.log)
    finally:
        command.process.kill()
        for hold in tmp_path.glob("hold-*"):  # after a failure, they would block shared SuperNodes
            hold.unlink()
    kept = set(home.glob("gossip/*/*")) - earlier  # for --continue
    assert sorted(path.parent.name for path in kept) == ["submissions", "trainings"]
    assert read(command.log).rstrip().endswith("--continue")

    weight, rate = 1.0, 0.5
    for round in range(1, STOPPED + 1):
        weight -= rate * (weight - round * (SHARED_NODES - 1) / 2)
        rate *= 0.9
    assert json.loads(read(tmp_path / "result.json")) == pytest.approx(3 * [weight], rel=1e-12)
    for rounds in trained():
        assert [one for one in rounds if one != str(KILLED)] == ["1", "2", "4", "5"]
    assert len(list(tmp_path.glob("run*/model.safetensors"))) == 1
