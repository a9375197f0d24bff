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
from typer.testing import CliRunner

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.support.shells import keep_backslashes, shell_line, split_command
from flwr_gossip.strategies import Gossip
from flwr_gossip.tools.cli.app import app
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


@pytest.mark.slow
def test_a_run_in_one_process_gives_the_same_model(outcomes: dict[str, str], folder: Path) -> None:
    assert outcomes["run"] == play(Gossip("ring"), quadratic_app(), 4, 3).digest
    assert read_run(folder / "run").config.status == "finished"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["simulate", "report", "watch", "models", "topology", "stop"])
def test_commands_without_a_peer_work(command: str, outcomes: dict[str, str]) -> None:
    assert outcomes[command].startswith("exit code 0"), outcomes[command]


@pytest.mark.slow
@pytest.mark.parametrize(
    "use", ["deployment", "peer", "supernode", "client", "Flower's simulation", "checkpoint"]
)
def test_what_needs_posix_is_refused(use: str, outcomes: dict[str, str]) -> None:
    assert outcomes[use].startswith(("refused", "exit code 2")), outcomes[use]
    assert "WSL" in outcomes[use]


def test_the_backslashes_of_paths_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    assert split_command(r"my\_data \t") == ["my_data", "t"]  # as releases read a stored command
    assert split_command(keep_backslashes(r"'a\b' c\\d")) == [r"a\b", r"c\d"]
    words = split_command(keep_backslashes(r'.\a.py ..\b\{id} "c d\e" f\ g'))
    assert words == [r".\a.py", r"..\b\{id}", r"c d\e", "f g"]
    monkeypatch.delattr(os, "geteuid")
    assert split_command(r"\\host\a b\ c\*") == [r"\\host\a", "b\\", r"c\*"]
    assert split_command(r'"a b\" "\"c\" d" "e\"') == ["a b\\", '"c" d', "e\\"]


def test_commands_are_quoted_for_cmd_and_powershell(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "geteuid")
    line = shell_line(["--a=1", r"R&D\b", "c d\\", 'e="f"'])
    assert line == r'--a=1 "R&D\b" "c d\\" ' + "\"e='f'\""


def test_a_pipe_takes_every_character(tmp_path: Path) -> None:
    play(Gossip("ring", folder=tmp_path / "✅"), quadratic_app(), 2, 1)
    done = CliRunner(charset="cp1252").invoke(app, ["models", str(tmp_path)])
    assert r"\u2705" in done.stdout
