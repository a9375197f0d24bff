"""The log of ``flwr-gossip simulate``: a short table, every failure, and no control codes."""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.tools.cli.app import app

PREFIX = len("INFO :      ")

PROJECT = """
[project]
name = "logged"
version = "1.0.0"
[tool.flwr.app.components]
serverapp = "logged_app:{api}_server"
clientapp = "logged_app:{api}_client"
[tool.flwr.app.config]
strategy = "FedAvg"
fails = false
raises = false
"""

# Node i has i + 1 examples and an accuracy of i / 10: 13.3 % if weighted, else 10 %.
APP = r"""
import logging

import numpy as np
from flwr.app import ArrayRecord, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import log, ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig, strategy as old
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr_gossip.clients import gossip_mod
from flwr_gossip.strategies import Gossip, serverless

SENT = "phone \x1b[2J"
new_client, new_server = ClientApp(mods=[gossip_mod]), ServerApp()

def reply(message, context):
    node = context.node_config["partition-id"]
    if context.run_config["fails"] and node == 1:
        return Message(Error(1, SENT), reply_to=message)
    content = {"metrics": MetricRecord({"num-examples": node + 1, "accuracy": node / 10})}
    if message.metadata.message_type == "train":
        content["arrays"] = ArrayRecord([message.content["arrays"]["0"].numpy() + 1])
    return Message(RecordDict(content), reply_to=message)

new_client.train()(reply)
new_client.evaluate()(reply)

class Own(FedAvg):
    def aggregate_evaluate(self, server_round, replies):
        log(logging.INFO, "[ROUND %d]", server_round)
        log(logging.INFO, "\x1b[32mgreen\x1b[0m %s", "\x1b[8m")
        for reason in (one.error.reason for one in replies if one.has_error()):
            logging.getLogger("own").error(f"failed: {reason}")
        return MetricRecord({"auc": 0.75})

@new_server.main()
def main(grid, context):
    if context.run_config["raises"]:
        raise RuntimeError(SENT)
    kinds = {"FedAvg": FedAvg, "Own": Own, "Gossip": Gossip}
    kinds["serverless"] = lambda: serverless(FedAvg())
    kinds[context.run_config["strategy"]]().start(grid, ArrayRecord([np.zeros(3)]), num_rounds=3)

class Client(NumPyClient):
    def __init__(self, node):
        self.node = node

    def fit(self, parameters, config):
        return [parameters[0] + 1], self.node + 1, {}

    def evaluate(self, parameters, config):
        return 0.5, self.node + 1, {"accuracy": self.node / 10}

def server_fn(context):
    strategy = old.FedAvg(
        initial_parameters=ndarrays_to_parameters([np.zeros(3)]),
        evaluate_metrics_aggregation_fn=lambda results: {"auc": 0.75},
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=3))

def client_fn(context):
    return Client(context.node_config["partition-id"]).to_client()

old_client, old_server = ClientApp(client_fn), ServerApp(server_fn=server_fn)
"""

Simulate = Callable[..., Result]


@pytest.fixture
def simulate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Simulate]:
    """Return a function that simulates the app above with three nodes."""
    caplog.set_level(logging.INFO, "flwr")
    monkeypatch.delenv("FLWR_LOG_LEVEL", raising=False)
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "logged_app.py").write_text(APP)

    def run(config: str = "", *flags: str, api: str = "new", nodes: int = 3) -> Result:
        (tmp_path / "pyproject.toml").write_text(PROJECT.format(api=api))
        words = ["simulate", str(tmp_path), "--nodes", str(nodes), "--run-config", config, *flags]
        return CliRunner().invoke(app, words)

    yield run
    sys.modules.pop("logged_app", None)


def table(lines: list[str]) -> list[str]:
    """Return all lines from the table's header to its last row."""
    places = [i for i, line in enumerate(lines) if re.match(r" *(round|\d+/\d+)  ", line)]
    return lines[places[0] : places[-1] + 1]


@pytest.mark.parametrize(
    ("api", "strategy"), [("new", "FedAvg"), ("new", "serverless"), ("old", "FedAvg")]
)
@pytest.mark.slow
def test_each_round_is_a_row_with_the_simulated_time(
    api: str, strategy: str, simulate: Simulate, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    done = simulate(f"strategy='{strategy}'", "--network", "lan", "--train-seconds", "50", api=api)
    assert done.exit_code == 0, done.output
    header, *rows = table(caplog.messages)
    assert header.endswith("  simulated time") and len(header) <= 80 - PREFIX
    cells = [re.split("  +", row.strip()) for row in rows]
    assert [(row[0], row[1], row[-1]) for row in cells] == [
        ("1/3", "13.3%", "50 s"),
        ("2/3", "13.3%", "1 min 40 s"),
        ("3/3", "13.3%", "2 min 30 s"),
    ]
    assert "Finished in 2 min 30 s of simulated time (" in caplog.text
    last = "loss 0.500, auc 0.750" if api == "old" else "accuracy 13.3%"
    assert f"{last} on the nodes." in caplog.text
    assert not re.search(r"ROUND|configure_|aggregate_|History|Final results", caplog.text)
    (folder,) = (tmp_path / "runs").iterdir()
    watched = CliRunner().invoke(app, ["watch", str(folder)]).stdout
    assert "accuracy: mean 13.3%" in watched and "simulated time: 2 min 30 s" in watched


def test_the_table_needs_no_run_folder(
    simulate: Simulate, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", "")
    assert simulate().exit_code == 0
    assert len(table(caplog.messages)) == 4 and "folder" not in caplog.text


def test_flowers_log_level_shows_all(
    simulate: Simulate, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_LOG_LEVEL", "INFO")
    simulate()
    assert "[ROUND 3/3]" in caplog.messages and "Final results:" in caplog.messages


def test_failures_and_the_apps_own_lines_stay_without_a_clients_escapes(
    simulate: Simulate, caplog: pytest.LogCaptureFixture
) -> None:
    factory = logging.getLogRecordFactory()
    assert simulate("strategy='Own' fails=true").exit_code == 0
    lines = caplog.messages
    assert lines.count("aggregate_train: Received 2 results and 1 failures") == 3
    assert lines.count("\t> Received error in reply from node 1001: phone \\x1b[2J") == 3
    assert lines.count(r"failed: phone \x1b[2J") == 3
    assert lines.count("\x1b[32mgreen\x1b[0m \\x1b[8m") == 3
    assert "[ROUND 2]" in lines and lines[-1].endswith("auc 0.750 on the nodes.")
    assert logging.getLogRecordFactory() is factory


def test_a_traceback_has_no_escapes(simulate: Simulate) -> None:
    done = simulate("raises=true")
    assert done.exit_code == 1 and done.stderr.endswith("RuntimeError: phone \\x1b[2J\n")


@pytest.mark.parametrize("strategy", ["FedAvg", "Gossip", "serverless"])
@pytest.mark.slow
def test_active_nodes_are_those_that_trained(
    strategy: str, simulate: Simulate, tmp_path: Path
) -> None:
    trace = tmp_path / "online.csv"  # node 3 leaves in the middle of round 2
    trace.write_text("node,from_s,to_s\n0,0,999\n1,0,999\n2,0,999\n3,0,75\n")
    flags = ["--network", "lan", "--train-seconds", "50", "--availability", str(trace)]
    done = simulate(f"strategy='{strategy}'", *flags, nodes=4)
    assert done.exit_code == 0, done.output
    (folder,) = (tmp_path / "runs").iterdir()
    assert [row.active for row in read_run(folder).rounds] == [4, 3, 3]
    assert "active: 3 of 4 nodes" in CliRunner().invoke(app, ["watch", str(folder)]).stdout


@pytest.mark.parametrize("serverless", ["true", "false"])
@pytest.mark.slow
def test_the_starter_app_fits_on_a_screen(
    serverless: str,
    simulate: Simulate,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.chdir(tmp_path)
    name = f"screen-{serverless}"
    CliRunner().invoke(app, ["new", name])
    flags = ["--nodes", "8", "--network", "home", "--run-config", f"serverless={serverless}"]
    done = CliRunner().invoke(app, ["simulate", name, *flags])
    assert done.exit_code == 0, done.output
    lines = [line.replace(str(tmp_path), "/home/me/my-app") for line in caplog.messages]
    assert len(table(lines)) == 11
    assert sum((PREFIX + len(line) - 1) // 100 + 1 for line in lines) < 30
