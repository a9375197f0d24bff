"""Follow docs/tutorial.md from top to bottom, as a reader would."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from flwr_gossip.server_free.runs import read_run
from support.code_blocks import blocks_of
from support.source_tree import ROOT

BLOCKS = [block for block in blocks_of(ROOT / "docs" / "tutorial.md") if not block.why_not]


def run_shell(code: str, folder: Path) -> tuple[str, Path]:
    """Return what the commands print, and the folder in which they leave the shell."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "BROWSER": "true"}  # opens no window
    env.pop("FLWR_GOSSIP_RUNS", None)
    done = subprocess.run(
        ["sh", "-e", "-c", f"{code}pwd"],
        cwd=folder,
        env=env,
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stderr
    *printed, last = done.stdout.splitlines()
    return "\n".join(printed), Path(last)


def apply_diff(diff: str, file: Path) -> None:
    """Replace each removed line with the added one after it."""
    lines = [line[1:] for line in diff.splitlines() if line]
    text = file.read_text()
    for old, new in zip(lines[::2], lines[1::2], strict=True):
        assert text.count(f"\n{old}\n") == 1, old
        text = text.replace(old, new)
    file.write_text(text)


@pytest.mark.slow
def test_the_tutorial_works_as_written(tmp_path: Path) -> None:
    folder, printed = tmp_path, ""
    for block in BLOCKS:
        if block.language == "sh":
            printed, folder = run_shell(block.code, folder)
        elif block.language == "diff":
            apply_diff(block.code, folder / "my_app" / "server_app.py")
        else:  # output of the last command, or lines of the file that a comment names
            for line in block.code.splitlines():
                shown, _, file = line.partition("# in ")
                assert shown.strip() in ((folder / file).read_text() if file else printed)

    runs = [read_run(one) for one in sorted((folder / "runs").iterdir())]
    assert [run.config.strategy["name"] for run in runs] == ["Gossip", "Teleportation", "FedAvg"]
    assert {run.config.num_slots * run.last_round for run in runs} == {80}  # local updates
    *ours, fedavg = (run.segments[-1] for run in runs)
    for totals in ours:
        assert totals.bytes_between_clients > fedavg.bytes_between_clients == 0
        assert totals.bytes_through_server < fedavg.bytes_through_server
    assert (folder / "report.html").is_file()
