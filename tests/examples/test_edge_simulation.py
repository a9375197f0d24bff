"""Run the three commands of the example of edge devices."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from support.code_blocks import blocks_of
from support.simulated_apps import run_app_in_process, run_command
from support.source_tree import ROOT

APP = ROOT / "examples" / "edge_simulation"


@pytest.mark.slow
def test_the_commands_give_the_answer_that_the_readme_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))
    (tmp_path / "examples").symlink_to(APP.parent)
    commands, shown = blocks_of(APP / "README.md")[:2]
    *simulations, report = (shlex.split(command)[1:] for command in commands.commands)
    for arguments in simulations:
        run_command(arguments)
    runs = sorted(map(str, tmp_path.glob(report[1])))
    assert len(runs) == 2
    printed = run_command(["report", *runs, *report[2:]])
    assert shown.code.partition(" in ")[0] in " ".join(printed.split())


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["gossip", "teleportation", "serverless"])
def test_the_other_strategies_learn(
    strategy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    config = f"strategy='{strategy}' num-active=4 num-server-rounds=6 width=128"
    printed = run_app_in_process(APP, 8, config)
    assert float(printed.partition("accuracy after round 6:")[2].split()[0]) > 0.6
