"""Test the commands, code and tables of the README and of some pages in docs/."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trustme
from typer.testing import CliRunner

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.reachability import Unreachable, pairs_table
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Teleportation
from flwr_gossip.tools.cli.app import app
from support.apps import initial, quadratic_app
from support.code_blocks import blocks_of

ROOT = Path(__file__).parent.parent
DEADLINE_S = 250.0

BY_TESTS = {
    "make test": "conftest.py",
    "make demo": "examples/test_demo.py",
    "pip install ../flwr-gossip": "test_packaging.py",
    "flwr-gossip convert --apply --strategy teleportation": (
        "tools/convert/test_convert_strategy.py"
    ),
}
"""Commands that other tests run, on small apps and with few nodes -> the file of the test."""


def blocks(language: str, page: str = "README.md") -> list[str]:
    """Return the code blocks of a language on a page, except for those that other tests run."""
    found = blocks_of(ROOT / page)
    return [one.code for one in found if one.language == language and not one.why_not]


def commands(page: str = "README.md") -> list[str]:
    """Return the commands of the shell blocks, without comments, one line each."""
    joined = "\n".join(blocks("sh", page)).replace("\\\n", " ")
    stripped = (re.sub(r"\s+#.*", "", line).strip() for line in joined.splitlines())
    return [" ".join(line.split()) for line in stripped if line]


def test_every_command_is_run_somewhere() -> None:
    assert [c for c in commands() if c not in BY_TESTS] == []


def test_the_other_tests_are_there() -> None:
    assert [file for file in BY_TESTS.values() if not (ROOT / "tests" / file).exists()] == []


def run_block(word: str, given: dict[str, object]) -> dict[str, object]:
    """Run the Python block with this word for three rounds, and return its variables."""
    (code,) = (block for block in blocks("python", "docs/simulate.md") if word in block)
    given = {"Teleportation": Teleportation, **given}
    exec(compile(code.replace("num_rounds=100", "num_rounds=3"), "simulate.md", "exec"), given)
    return given


def test_every_python_block_is_run_below() -> None:
    assert not blocks("python")
    assert len(blocks("python", "docs/simulate.md")) == 3


def test_the_grid_runs() -> None:
    given = {"client_app": quadratic_app(), "initial_arrays": initial()}
    result: Any = run_block("import InProcessGrid", given)["result"]
    assert result.served_round == 3
    assert not result.failures


@pytest.mark.slow
def test_the_grid_with_a_network_runs() -> None:
    given = {"client_app": quadratic_app(), "initial_arrays": initial()}
    result: Any = run_block("FedAvg()", given | {"InProcessGrid": InProcessGrid})["result"]
    assert 3 * 5 < result.simulated_seconds < 60


@pytest.mark.slow
def test_the_vectorized_runtime_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import torch

    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    inputs, labels = rng.normal(size=(60, 5)), rng.integers(0, 3, 60)
    given = {
        "net": torch.nn.Linear(5, 3),
        "inputs": inputs,
        "labels": labels,
        "test_inputs": inputs,
        "test_labels": labels,
        "partition": np.arange(60).reshape(20, 3),
    }
    history = run_block("simulate(", given)["run"].history  # type: ignore[attr-defined]
    assert [record["round"] for record in history] == [1, 2, 3]
    assert history[-1]["seconds"] > 0
    written = sorted(path.name for path in tmp_path.iterdir())
    assert written == ["accuracy.png", "teleportation.jsonl"]


@pytest.mark.slow
def test_the_simulation_runs_as_it_stands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    found = [one for one in commands("docs/simulate.md") if one.endswith('evaluations=1"')]
    assert found
    for command in found:
        program, *arguments = shlex.split(command)
        done = subprocess.run(
            [str(Path(sys.executable).parent / program), *arguments],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )
        assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_the_ranking_is_the_one_printed() -> None:
    page = "docs/theory.md"
    command = next(c for c in commands(page) if c.startswith("flwr-gossip topology --nodes"))
    (table,) = (block for block in blocks("text", page) if "per node" in block)
    done = CliRunner().invoke(app, shlex.split(command)[1:])
    rows = [line.split() for line in table.splitlines() if "x3." in line]
    assert len(rows) == 6
    assert [row for row in map(str.split, done.output.splitlines()) if row in rows] == rows


def test_the_table_of_pairs_is_the_one_logged() -> None:
    page = "docs/troubleshooting.md"
    (table,) = (block for block in blocks("text", page) if "pairs cannot" in block)
    closed = "nobody listens on port 9400 of 10.0.0.4"
    wrong = "wrong host name: its certificate is not for 10.0.0.3"
    pairs = [
        Unreachable(0, 2, "10.0.0.4:9400", "refused", closed, relay=1),
        Unreachable(2, 1, "10.0.0.3:9400", "certificate", wrong, relay=0),
    ]
    assert table.splitlines() == pairs_table(pairs, num_probed=6)


@pytest.mark.slow
def test_the_supernode_command_starts_a_peer_with_mutual_tls(tmp_path: Path) -> None:
    shown = [c for block in blocks_of(ROOT / "docs/site.md") for c in block.commands]
    (command,) = (c for c in shown if c.startswith("flwr-gossip supernode") and "--advertise" in c)
    ca = trustme.CA()
    ca.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    local = command.replace("0.0.0.0:9400", "127.0.0.1:0").replace("10.0.0.1:8000", "127.0.0.1:1")
    local = local.replace("--advertise 10.0.0.3:9400", "")
    arguments = shlex.split(local)
    program = str(Path(sys.executable).parent / arguments[0])
    log = tmp_path / "log"
    with log.open("w") as output:
        process = subprocess.Popen(
            [program, *arguments[1:]], cwd=tmp_path, stdout=output, stderr=subprocess.STDOUT
        )
    try:
        deadline = time.monotonic() + DEADLINE_S
        while "peer ready" not in log.read_text():
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.1)
    finally:
        process.terminate()
        process.wait(DEADLINE_S)


def test_the_topologies_are_those_that_exist() -> None:
    text = (ROOT / "docs" / "topologies.md").read_text()
    listed = re.findall(r"^\| `([a-zA-Z:,-]+)` \|", text, flags=re.MULTILINE)
    assert sorted(listed) == sorted(topologies.SPECS)
