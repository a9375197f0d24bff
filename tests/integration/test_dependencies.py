"""Test ``flwr run`` when Flower installs the dependencies of the app, as it does by default."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from harness.local_processes import program_path
from integration.cases import ONE_ACTOR
from support.local_flower import run_app, simulation_superlink
from support.source_tree import ROOT

APP = ROOT / "examples" / "convert_existing" / "with_numpy"
MISSING = "flwr-gossip was not found in the package registry"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500), pytest.mark.xdist_group("simulation")]


def test_an_app_that_lists_this_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It runs with the lines that ``flwr-gossip simulate`` prints, and fails without them."""
    monkeypatch.setenv("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION", "0")
    app = tmp_path / "app"
    shutil.copytree(APP, app)
    project = app / "pyproject.toml"
    listed = project.read_text().replace(" @ {root:uri}/vendored-flwr-gossip", "")
    # Use the installed Ray and scikit-learn. New copies would have to be compiled first, and Ray
    # gives its own start only 30 s.
    listed = listed.replace("flwr[simulation]", "flwr").replace('"scikit-learn>=1.4",', "")
    project.write_text(listed)
    with simulation_superlink(num_supernodes=4) as link:
        failed = run_app(app, link, check=False)
        if MISSING not in failed.text and "CI" not in os.environ:
            pytest.skip("uv reaches no package index")
        assert MISSING in failed.text
        page = " ".join((ROOT / "docs" / "convert.md").read_text().split())
        assert MISSING in page, "docs/convert.md does not explain this error"
        advice, lines, *_ = simulate(app).split("\n\n")
        assert advice.endswith(f"Add this to {app / 'pyproject.toml'}:")
        with (app / "pyproject.toml").open("a") as file:
            file.write(f"\n{lines}")
        assert "accuracy: mean" in run_app(app, link, {"num-server-rounds": 1}, ONE_ACTOR).text


def simulate(app: Path) -> str:
    """Return what ``flwr-gossip simulate`` prints."""
    command = [program_path("flwr-gossip"), "simulate", str(app), "--nodes", "4"]
    command += ["--run-config", "num-server-rounds=1"]
    return subprocess.run(
        command, cwd=app.parent, check=True, capture_output=True, text=True, timeout=200
    ).stdout
