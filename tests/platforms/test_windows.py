"""Windows, imitated in another process: without POSIX, and without UTF-8 as the default encoding.

The imitation lacks the rules of Windows for files, such as that an open file cannot be replaced.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.strategies import Gossip
from support.apps import play, quadratic_app


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder in which ``as_on_windows.py`` has run."""
    folder, script = (
        tmp_path_factory.mktemp("windows"),
        Path(__file__).with_name("as_on_windows.py"),
    )
    env = os.environ | {
        "FLWR_GOSSIP_RUNS": "runs",
        "LC_ALL": "C",
        "PYTHONPATH": os.pathsep.join(sys.path),
        "PYTHONUTF8": "0",
    }
    subprocess.run([sys.executable, script], cwd=folder, env=env, check=True, timeout=250)
    return folder


@pytest.fixture(scope="module")
def outcomes(folder: Path) -> dict[str, str]:
    return json.loads((folder / "outcomes.json").read_text())


def test_a_run_in_one_process_gives_the_same_model(outcomes: dict[str, str], folder: Path) -> None:
    assert outcomes["run"] == play(Gossip("ring"), quadratic_app(), 4, 3).digest
    assert read_run(folder / "run").config.status == "finished"


@pytest.mark.parametrize("command", ["simulate", "report", "watch", "models", "topology"])
def test_commands_without_a_peer_work(command: str, outcomes: dict[str, str]) -> None:
    assert outcomes[command].startswith("exit code 0"), outcomes[command]


@pytest.mark.parametrize(
    "use", ["peer", "supernode", "client", "Flower's simulation", "checkpoint"]
)
def test_what_needs_posix_is_refused(use: str, outcomes: dict[str, str]) -> None:
    assert outcomes[use].startswith(("refused", "exit code 2")), outcomes[use]
    assert "Windows" in outcomes[use]
