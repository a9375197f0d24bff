"""Test ``make demo``: its script at a small size, its model, and what the Makefile installs."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from flwr_gossip.server_free.runs import read_run
from harness import demo_app
from harness.local_processes import processes_of
from support.patience import wait_until
from support.source_tree import ROOT

NODES, ACTIVE, UPDATES = 4, 2, 32
EVALUATIONS = 8  # each of 8 rounds, or every second of 16
MODEL_MB = 4 * 19_210 / 1e6

SMALL_DEMO = f"""
import sys
# The demo's environment lacks these.
class Missing:
    def find_spec(self, name, path=None, target=None):
        if name in ("torch", "ray", "flwr_datasets", "pandas"):
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, Missing())

import demo
demo.NUM_NODES, demo.NUM_ACTIVE, demo.LOCAL_UPDATES = {NODES}, {ACTIVE}, {UPDATES}
demo.main()
"""


@pytest.mark.slow
def test_the_demo_shows_where_the_models_go(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", SMALL_DEMO],
        cwd=ROOT / "examples",
        env=os.environ | {"FLWR_GOSSIP_RUNS": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=500,
    )
    assert done.returncode == 0, done.stderr
    rows = re.findall(
        r"(?m)^ *(\w.*?) +(\d+) +(\S+) % +(\S+) MB +(\S+) MB +(\d+|-) *$", done.stdout
    )
    labels = ["Gossip", "FedAvg", f"Teleportation, {ACTIVE} active", f"FedAvg, {ACTIVE} active"]
    assert [row[0] for row in rows] == labels
    for (label, *numbers, fetches), active in zip(
        rows, (NODES, NODES, ACTIVE, ACTIVE), strict=True
    ):
        rounds, accuracy, server, clients = map(float, numbers)
        assert rounds * active == UPDATES
        assert accuracy > 30  # a guess gets 10
        if label.startswith("FedAvg"):
            models = 2 * UPDATES + EVALUATIONS * NODES
            assert server == pytest.approx(models * MODEL_MB, rel=0.03)
            assert (clients, fetches) == (0, "-")
        else:
            assert server < (UPDATES / 2 + EVALUATIONS) * MODEL_MB
            assert int(fetches) >= clients / MODEL_MB - 1 > UPDATES / 2

    (report,) = tmp_path.glob("*/report.html")
    assert str(report) in done.stdout
    runs = [read_run(folder) for folder in report.parent.iterdir() if folder.is_dir()]
    assert sorted(run.config.num_slots for run in runs) == [ACTIVE, ACTIVE, NODES, NODES]
    for run in runs:
        step = run.last_round // EVALUATIONS
        due = list(range(step, run.last_round + 1, step))
        assert [row.round for row in run.evaluations] == due
        assert [row.round for row in run.server_evaluations] == [0, *due]
        for nodes, server in zip(run.evaluations, run.server_evaluations[1:], strict=True):
            assert len(nodes.nodes) == NODES
            assert nodes.metrics["accuracy"] == pytest.approx(server.metrics["accuracy"])
    assert all(name in report.read_text() for name in ("Gossip", "Teleportation", "FedAvg"))


KILLED_DEMO = """
import os, signal
from harness.demo_peers import peers
with peers(2):
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_the_peers_end_if_the_demo_is_killed(tmp_path):
    variables = os.environ | {"FLWR_HOME": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", KILLED_DEMO], cwd=ROOT / "examples", env=variables)
    assert done.returncode == -signal.SIGKILL
    wait_until(lambda: not processes_of(tmp_path))


@pytest.mark.slow
def test_the_gradients_are_those_of_torch() -> None:
    import torch

    weights = demo_app.initial_weights(0)
    images, labels = demo_app.split(12, 0)[0]
    tensors = [torch.tensor(array, requires_grad=True) for array in weights]
    logits = (torch.tensor(images) @ tensors[0] + tensors[1]).relu() @ tensors[2] + tensors[3]
    torch.nn.functional.cross_entropy(logits, torch.tensor(labels)).backward()
    for ours, tensor in zip(demo_app.gradients(weights, images, labels), tensors, strict=True):
        np.testing.assert_allclose(ours, tensor.grad, atol=1e-6)


@pytest.mark.slow
def test_the_digits_are_those_of_scikit_learn():
    from sklearn.datasets import load_digits

    images, labels = demo_app.digits()
    ours = np.column_stack([16 * images, labels])
    assert sorted(ours.tolist()) == sorted(np.column_stack(load_digits(return_X_y=True)).tolist())


def test_each_node_has_a_few_digits_and_no_test_image() -> None:
    parts = demo_app.split(12, 0)
    assert max(len(set(labels)) for _, labels in parts) <= 4
    trained = sorted(image.tobytes() for images, _ in parts for image in images)
    assert trained == sorted(one.tobytes() for one in demo_app.digits()[0][demo_app.TEST_IMAGES :])


def make(folder: Path, target: str, pip: int = 0) -> tuple[int, str]:
    """Return make's exit code and the calls of Python; ``pip`` is its exit code for "-e ."."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy2(ROOT / name, folder)
    programs, calls = folder / ".venv" / "bin", folder / "calls"
    programs.mkdir(parents=True, exist_ok=True)
    python = programs / "python"
    python.write_text(
        f'#!/bin/sh\necho "python $*" >> calls\ncase "$*" in *"-e ."*) exit {pip};; esac\n'
    )
    python.chmod(0o755)
    calls.write_text("")
    done = subprocess.run(["make", target], cwd=folder, env={"PATH": os.environ["PATH"]})
    return done.returncode, calls.read_text()


@pytest.mark.slow
def test_the_demo_installs_little_and_the_tests_add_the_rest(tmp_path: Path) -> None:
    _, calls = make(tmp_path, "demo")
    assert "scikit-learn" in calls and "[dev]" not in calls
    assert make(tmp_path, "demo") == (0, "python examples/demo.py\n")
    _, calls = make(tmp_path, "test")
    assert "[test]" in calls and "[dev]" not in calls
    assert "[dev]" in make(tmp_path, "test-all")[1]
    assert make(tmp_path, "demo") == (0, "python examples/demo.py\n")


@pytest.mark.slow
@pytest.mark.parametrize("target", ["demo", "install"])
def test_a_failed_installation_stops_make_and_is_repeated(target: str, tmp_path: Path) -> None:
    status, calls = make(tmp_path, target, pip=1)
    assert status != 0 and "demo.py" not in calls
    assert "-e ." in make(tmp_path, target)[1]
