"""Flower 1.43 and later, whose loop is imitated here: it polls for its replies in real time."""

import inspect
import sys
import time
from base64 import urlsafe_b64encode
from functools import wraps
from hashlib import sha256
from types import SimpleNamespace

import pytest
from flwr.serverapp.strategy import FedAvg, Strategy
from typer.testing import CliRunner

from flwr_gossip import serverless
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.server_free.support import versions
from flwr_gossip.tools.cli.app import app as cli
from support.apps import initial, quadratic_app, to_vector
from support.source_tree import ROOT


def imitate_polling(monkeypatch, has_time_left):
    start = Strategy.start
    if hasattr(inspect.getmodule(Strategy), "send_and_receive"):
        pytest.skip("this Flower polls by itself")

    @wraps(start)
    def polling_start(self, grid, *args, **kwargs):
        def poll(messages, timeout):
            pending = set(grid.push_messages(messages) if messages else ())
            replies = []
            while pending and has_time_left:
                replies += grid.pull_messages(pending)
                pending -= {reply.metadata.reply_to_message_id for reply in replies}
                if pending:
                    time.sleep(0.5)
            return replies

        polled = SimpleNamespace(send_and_receive=poll, get_node_ids=grid.get_node_ids)
        return start(self, polled, *args, **kwargs)

    monkeypatch.setattr(Strategy, "start", polling_start)


class Impatient(FedAvg):
    """Gives Flower's loop a timeout of its own, and trains nobody in round 2."""

    def start(self, grid, initial_arrays, num_rounds):
        self.counts = []
        return super().start(grid, initial_arrays, num_rounds, 5)

    def configure_train(self, server_round, *args):
        return [] if server_round == 2 else super().configure_train(server_round, *args)

    def aggregate_train(self, server_round, replies):
        self.counts.append(len(replies))
        return super().aggregate_train(server_round, replies)


@pytest.mark.parametrize("has_time_left", [True, False])
@pytest.mark.parametrize("wrap", [lambda strategy: strategy, serverless])
@pytest.mark.parametrize(("slowest_s", "seconds", "count"), [(0.2, 0.4, 3), (100, 10, 2)])
def test_a_loop_that_polls_keeps_its_timeout_and_pays_for_no_pause(
    slowest_s, seconds, count, wrap, has_time_left, monkeypatch
):
    def final_model():
        strategy = wrap(Impatient(fraction_evaluate=0.0))
        network = Network(compute_s=[0.1, 0.1, slowest_s], server_bytes_per_s=1e9)
        with InProcessGrid(quadratic_app(), 3, network=network) as grid:
            result = strategy.start(grid, initial(), 3)
        assert result.simulated_seconds == pytest.approx(seconds, abs=0.01)
        assert strategy.counts == [count, 0, count]
        assert result.train_metrics_clientapp.keys() == {1, 3}
        return to_vector(result.arrays)

    expected = final_model()
    imitate_polling(monkeypatch, has_time_left)
    assert final_model() == pytest.approx(expected)


@pytest.mark.parametrize(
    "command",
    [
        "compare . --nodes=2",
        "coordinator 127.0.0.1 --systemd",
        "join missing --any-app",
        "run missing",
    ],
)
@pytest.mark.parametrize(
    ("version", "count"),
    [("1.38.0", 0), ("1.47.1", 0), ("1.48.0.dev1", 1), ("1.48.0", 1), ("of unknown version", 1)],
)
def test_a_command_names_an_untested_flower_once(command, version, count, monkeypatch, tmp_path):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    monkeypatch.setattr(versions, "flower_version", lambda: version)
    result = CliRunner().invoke(cli, command)
    assert result.stderr.count(f"Flower {version} is untested") == count
    assert "is untested" not in result.stdout


@pytest.mark.parametrize("page", ["README.md", "docs/tutorial.md"])
def test_no_install_command_can_downgrade_flower(page):
    commands = [line for line in (ROOT / page).read_text().splitlines() if "pip install" in line]
    assert commands
    assert not [line for line in commands if "flwr<" in line or "flwr=" in line]


def install(folder, name, version, code):
    (folder / "flwr").mkdir(parents=True, exist_ok=True)
    (folder / "flwr/__init__.py").write_bytes(code)
    digest = urlsafe_b64encode(sha256(code).digest()).decode().rstrip("=")
    (info := folder / f"{name.replace('-', '_')}-{version}.dist-info").mkdir()
    (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    (info / "RECORD").write_text(f"flwr/__init__.py,sha256={digest},{len(code)}\n")


def test_the_version_is_that_of_the_flower_that_is_imported(tmp_path, monkeypatch):
    def version_in(folder):
        spec = SimpleNamespace(origin=str(folder / "flwr/__init__.py"))
        monkeypatch.setattr(versions, "find_spec", lambda name: spec)
        monkeypatch.setattr(sys, "path", [str(folder), *sys.path])
        return versions.flower_version.__wrapped__()

    install(tmp_path / "a", "flwr", "1.42.0", b"release")
    assert version_in(tmp_path / "a") == "1.42.0"
    install(tmp_path / "b", "flwr", "1.42.0", b"release")
    install(tmp_path / "b", "flwr-nightly", "1.43.0.dev1", b"nightly")
    assert version_in(tmp_path / "b") == "1.43.0.dev1"
    assert version_in(tmp_path / "checkout") == "1.42.0+other"
