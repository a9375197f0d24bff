"""``run --local`` keeps what can be resumed, and deletes nothing before it has been moved."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from flwr_gossip.addons.resume.supervised.training import working_on
from flwr_gossip.server_free.errors import PlanError, RunError
from flwr_gossip.server_free.flower_internals.bundles import passing_names
from flwr_gossip.strategies import Gossip
from flwr_gossip.tools.deploy.local_folders import local_folder
from flwr_gossip.tools.deploy.programs import flower_variables
from flwr_gossip.tools.supervisor.app_copy import App
from flwr_gossip.tools.supervisor.submission import TrainingKey, open_submission
from support.apps import play, shifting_app

PROJECT = '[tool.flwr.app]\npublisher = "me"\n'
INSTALLED = "gossip/sites/site-0-abcd/apps/me.app.1"
OUTPUTS = {
    "gossip/models/site-0-abcd/final.safetensors": "model",
    "gossip/sites/site-0-abcd/key": "secret",
    f"{INSTALLED}/app.py": "code",
    f"{INSTALLED}/out/head.npy": "head",
    "apps/me.app.1/history.csv": "history",
}
KEPT = {
    "site-0/final.safetensors": "model",
    "site-0/files/out/head.npy": "head",
    "coordinator/files/history.csv": "history",
}


@pytest.fixture
def said():
    return []


@pytest.fixture
def deploy(tmp_path, monkeypatch, said):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))

    def deploy(code="code", options="", patterns="", continues=False):
        app = App({"app.py": code.encode(), "pyproject.toml": (PROJECT + patterns).encode()})
        return local_folder(tmp_path.resolve() / "app", app, options, [{}], said.append, continues)

    return deploy


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def submission_of(sites):
    return open_submission(TrainingKey(sites._record.app, "", "", ""))


def train(sites, folder, was_stopped=False):
    with flower_variables(sites.path), submission_of(sites) as record:
        record.update(was_stopped=was_stopped)
        with working_on(record.content.training):
            play(Gossip(folder=folder, fraction_evaluate=0), shifting_app(), 2, 1)
    write(sites.path, OUTPUTS)


def finish(sites):
    for record in sites.path.glob("gossip/submissions/*/*.json"):
        record.unlink()


def moved(folder: Path):
    files = (file for file in folder.glob("*/**/*") if file.is_file())
    return {file.relative_to(folder).as_posix(): file.read_text() for file in files}


def test_a_deployment_stays_until_its_run_has_finished(deploy, tmp_path, said):
    with deploy() as first:
        train(first, tmp_path / "run")
        with pytest.raises(RunError, match="running already"), deploy():
            pass
    assert first.path.stat().st_mode & 0o077 == 0
    assert (first.path.parent / ".gitignore").read_text().splitlines()[-1] == "*"
    with deploy() as second:
        assert second.path == first.path
        finish(second)
    assert moved(tmp_path / "run") == KEPT
    assert said[-1].endswith(str(tmp_path / "run"))
    assert not first.path.exists()


def test_a_run_that_has_not_trained_leaves_nothing(deploy):
    with deploy() as sites, flower_variables(sites.path), submission_of(sites) as record:
        record.update()
    assert not sites.path.exists()


def test_only_the_last_stopped_run_stays_and_needs_the_flag(deploy, tmp_path, said):
    with pytest.raises(PlanError, match="finds no stopped run"), deploy(continues=True):
        pass
    with deploy() as first:
        train(first, tmp_path / "first", was_stopped=True)
    assert moved(tmp_path / "first") == KEPT
    with deploy() as second:
        assert second.path != first.path and "with --continue" in said[-1]
        train(second, tmp_path / "second", was_stopped=True)
    assert "is dropped" in said[-1] and not first.path.exists()
    assert moved(tmp_path / "first") == KEPT
    with pytest.raises(PlanError, match="has other code"), deploy("other", continues=True):
        pass
    with deploy(continues=True) as continued:
        assert continued.path == second.path
        assert (continued.path / INSTALLED / "out/head.npy").exists()


def test_what_cannot_be_moved_stays_for_the_next_command(deploy, runs, monkeypatch):
    with monkeypatch.context() as patch, deploy() as sites:
        patch.setattr("shutil.move", Mock(side_effect=OSError("the disk is full")))
        write(sites.path, OUTPUTS)
    assert all((sites.path / name).exists() for name in OUTPUTS)
    with deploy(options="other"):
        assert not sites.path.exists()
    assert KEPT in map(moved, runs.iterdir())


@pytest.mark.parametrize("change", ["code", "options"])
def test_another_run_leaves_an_unfinished_one_alone(deploy, tmp_path, said, change):
    with deploy() as old:
        train(old, tmp_path / "run")
    with deploy(**{change: "other"}):
        assert f"stays in {old.path}" in said[-1]
        assert ("other code" in said[-1]) == (change == "code")
    with deploy(patterns='fab-include = ["**/*.py", "/a.yaml"]') as same:
        assert same.path == old.path and all((same.path / name).exists() for name in OUTPUTS)


@pytest.mark.parametrize("name", ["rows.yaml", "generated.py"])
def test_the_moved_files_stay_out_of_the_bundle(deploy, tmp_path, name):
    patterns = 'fab-include = ["**/*.py", "**/*.yaml"]'
    write(tmp_path / "app", {"pyproject.toml": PROJECT + patterns})
    with deploy() as sites:
        train(sites, tmp_path / "app/run")
        write(sites.path, {f"{INSTALLED}/{name}": "a row"})
        finish(sites)
    assert (tmp_path / "app/run/site-0/files" / name).exists()
    rules = (tmp_path / "app/.gitignore").read_bytes()
    assert passing_names([f"run/site-0/files/{name}", "app.py"], rules, {}) == ["app.py"]


def test_the_sites_files_stay_out_of_the_app(deploy, tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "app/home"))
    with pytest.raises(PlanError, match="outside the app"), deploy():
        pass
