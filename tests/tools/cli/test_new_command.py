"""``flwr-gossip new``: the app learns, equals FedAvg, and overwrites nothing."""

from __future__ import annotations

import tomllib
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file
from typer.testing import CliRunner

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.tools.cli.app import app
from support.simulated_apps import run_app_in_process, run_command


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))


@pytest.mark.slow  # needs torch
@pytest.mark.parametrize("flags", [[], ["--torch"]])
def test_the_app_learns_what_fedavg_learns(tmp_path: Path, flags: list[str]) -> None:
    assert "flwr-gossip simulate . --nodes 8" in run_command(["new", "My-app", *flags])
    for value in ("true", "false"):
        run_app_in_process(tmp_path / "My-app", 8, f"serverless={value}")
    runs = [read_run(folder) for folder in (tmp_path / "runs").iterdir()]
    assert sorted(run.segments[-1].bytes_between_clients > 0 for run in runs) == [False, True]
    for run in runs:
        first, *_, last = (row.metrics["accuracy-weighted"] for row in run.evaluations)
        assert first < 0.8 < last
    one, other = (load_file(run.folder / "model.safetensors") for run in runs)
    for name, array in one.items():
        np.testing.assert_allclose(array, other[name], atol=1e-5)


@pytest.mark.usefixtures("no_charts")
@pytest.mark.slow
def test_a_report_compares_the_two_runs(tmp_path: Path) -> None:
    run_command(["new", "my-app"])
    for value in ("true", "false"):
        run_app_in_process(tmp_path / "my-app", 4, f"serverless={value} num-server-rounds=2")
    run_command(["report", *map(str, (tmp_path / "runs").iterdir())])
    assert "The accuracy is the same" in (tmp_path / "report.html").read_text("utf-8")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["class", "random", "numpy", "flwr-gossip"])
@pytest.mark.usefixtures("small_copy")
def test_the_package_hides_no_other_module(name: str) -> None:
    run_command(["new", name])
    project = tomllib.loads(Path(name, "pyproject.toml").read_text())
    assert project["project"]["name"] == f"{name}-app"
    assert Path(name, f"{name}_app".replace("-", "_"), "task.py").is_file()
    assert any(line.startswith("flwr-gossip") for line in project["project"]["dependencies"])


@pytest.mark.parametrize("name", ["", ".", "../up", "a b", "1st", "app-", "äpp", "a" * 33, "a\n"])
def test_a_bad_name_is_refused(tmp_path: Path, name: str) -> None:
    done = CliRunner().invoke(app, ["new", name])
    assert (done.exit_code, list(tmp_path.iterdir())) == (2, [])
    assert "NAME must have" in done.output
    assert f"got {name!r}" in done.output


def test_nothing_is_overwritten(tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    done = CliRunner().invoke(app, ["new", "mine"])
    assert (done.exit_code, list((tmp_path / "mine").iterdir())) == (2, [])
    assert "exists" in done.output
