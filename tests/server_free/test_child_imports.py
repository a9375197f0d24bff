"""Child processes import what their parent has, even if the app has files of the same names."""

import os
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest

from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.peer_process import PeerProcess
from flwr_gossip.server_free.peers.types import INITIAL, FetchTimeouts, RunContext
from flwr_gossip.server_free.support.child_imports import main_command, without_shadowing

SHADOWED = ("logging", "random", "types", "json", "numpy", "grpc", "google", "safetensors")


@pytest.fixture
def app(tmp_path, monkeypatch):
    """The current folder and the first in ``sys.path``, with files that must not be imported."""
    folder = tmp_path / "app"
    folder.mkdir()
    for name in SHADOWED:
        (folder / f"{name}.py").write_text("raise SystemExit(f'imported {__file__}')")
    monkeypatch.setattr(sys, "path", [str(folder), *sys.path])
    monkeypatch.chdir(folder)
    return folder


def assert_carries_a_model(peer, **options):
    context = RunContext("training", bytes(32), 0, "segment", (peer.address,))
    with connect(peer.local_address, context, **options) as client:
        client.publish(INITIAL, {"w": np.arange(3.0)}, readers=[])
        (model,) = client.fetch_each([INITIAL], FetchTimeouts())
        assert model["w"].tolist() == [0, 1, 2]


@pytest.mark.usefixtures("app")
def test_the_child_of_a_client_ignores_the_apps_files():
    with PeerHost() as peer:
        assert_carries_a_model(peer, overlaps=True)


@pytest.mark.slow
@pytest.mark.usefixtures("app")
def test_the_peer_of_a_simulation_ignores_the_apps_files():
    with PeerProcess() as peer:
        assert_carries_a_model(peer)


def test_a_child_finds_vendored_packages_and_those_of_the_app(app, tmp_path, monkeypatch):
    installed = tmp_path / "installed"
    (installed / "library").mkdir(parents=True)
    (installed / "library/__init__.py").write_text("def main(): import helper; helper.show()")
    shutil.copytree(installed / "library", app / "library")
    (app / "helper.py").write_text("import sys\ndef show(): print(sys.modules['library'].__file__)")
    monkeypatch.setenv("PYTHONPATH", str(installed))
    vendored = import_module("library")
    try:
        output = subprocess.check_output(main_command("library"), text=True)
    finally:
        del sys.modules["library"]
    assert output.strip() == vendored.__file__ == str(app / "library/__init__.py")


def test_a_folder_moves_only_behind_the_modules_that_it_would_hide(tmp_path):
    standard, installed = os.path.dirname(os.__file__), str(Path(np.__file__).parents[1])

    def position_with(folder, file):
        folder.mkdir(exist_ok=True)
        (folder / file).touch()
        return without_shadowing([str(folder), standard, installed]).index(str(folder))

    assert position_with(tmp_path, "own_task.py") == 0
    assert position_with(tmp_path, "logging.py") == 1
    assert position_with(tmp_path, "numpy.py") == 2
    assert position_with(tmp_path / "site-packages", "numpy.py") == 0
