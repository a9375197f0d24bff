"""A server's timeout on the simulated clock, and a device that is still busy after it."""

from __future__ import annotations

import sys

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as old
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file
from typer.testing import CliRunner

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.tools.cli.app import app as command

pytestmark = pytest.mark.usefixtures("runs")

SIZE = 100_000  # bytes of a model
TIMEOUT_S = 5

message_client = ClientApp()


def step(context, model):
    """Return the model plus the node's number: the mean shows whose replies have counted."""
    return model + context.node_config["partition-id"]


def examples(context, round):
    """Return 1, or the number in the run config for the first round of node 1."""
    is_slow = (context.node_config["partition-id"], round) == (1, 1)
    return context.run_config.get("first", 1) if is_slow else 1


@message_client.train()
def train(message, context):
    [model] = message.content["arrays"].to_numpy_ndarrays()
    count = examples(context, message.content["config"]["server-round"])
    arrays, metrics = ArrayRecord([step(context, model)]), MetricRecord({"num-examples": count})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


class Client(NumPyClient):
    def __init__(self, context):
        self.own = context

    def fit(self, parameters, config):
        return [step(self.own, parameters[0])], examples(self.own, config["round"]), {}


def message_main(grid, context):
    arrays = ArrayRecord([np.zeros(SIZE // 8)])
    FedAvg(fraction_evaluate=0).start(grid, arrays, context.run_config["rounds"], TIMEOUT_S)


def old_parts(context):
    strategy = old.FedAvg(
        fraction_evaluate=0,
        initial_parameters=ndarrays_to_parameters([np.zeros(SIZE // 8)]),
        on_fit_config_fn=lambda round: {"round": round},
    )
    config = ServerConfig(context.run_config["rounds"], round_timeout=TIMEOUT_S)
    return ServerAppComponents(strategy=strategy, config=config)


message_server = ServerApp()
message_server.main()(message_main)
old_server = ServerApp(server_fn=old_parts)
old_client = ClientApp(lambda context: Client(context).to_client())
APPS = {"message": (message_server, message_client), "old": (old_server, old_client)}


def recorded(runs):
    """Return the only run, and the number of rounds in which node 1 of two was averaged."""
    [run] = map(read_run, runs.iterdir())
    return run, 2 * load_file(run.folder / "model.safetensors")["0"][0]


def simulate(api, network, runs, **config):
    server, client = APPS[api]
    with InProcessGrid(client, 2, network=network, run_config=config) as grid:
        server(grid, Context(1, 1, {}, RecordDict(), config))
    return recorded(runs)


def ends(run):
    return [row.simulated_seconds for row in run.rounds]


def to_first_node(grid, ttl=None):
    arrays, config = ArrayRecord([np.zeros(SIZE // 8)]), ConfigRecord({"server-round": 1})
    content = RecordDict({"arrays": arrays, "config": config})
    return [Message(content, min(grid.get_node_ids()), "train", ttl=ttl)]


@pytest.mark.parametrize("api", APPS)
def test_a_late_reply_is_dropped_and_the_folder_says_so(api, runs):
    run, averaged = simulate(api, Network(compute_s=[1, 7]), runs, rounds=3)
    assert (ends(run), averaged) == ([5, 10, 15], 0)
    assert [row.missing for row in run.segments] == [{1: "it was too late"}] * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("api", "expected"),
    [
        # Node 1 is free after 18 s, and then trains for rounds 2 and 3, which have long ended.
        ("message", ([5, 10, 15, 20, 22], 1)),
        # Their messages have expired, so it goes on with that of round 4.
        ("old", ([5, 10, 15, 19, 20], 2)),
    ],
)
def test_a_node_that_was_slow_once_catches_up(api, expected, runs):
    run, averaged = simulate(api, Network(compute_per="example"), runs, rounds=5, first=18)
    assert (ends(run), averaged) == expected


def test_a_busy_node_downloads_its_next_message_only_after_its_upload():
    network = Network(upload_bytes_per_s=SIZE / 2, download_bytes_per_s=SIZE / 3, message_s=4)
    with InProcessGrid(message_client, 2, network=network) as grid:
        grid.send_and_receive(to_first_node(grid), timeout=1)
        assert len(grid.send_and_receive(to_first_node(grid))) == 1
    assert grid.simulated_seconds == pytest.approx(2 * (3 + 1 + 2 + 4), rel=0.01)


def test_a_reply_to_an_expired_message_is_not_uploaded(runs):
    run, _ = simulate("old", Network(compute_s=[1, 7]), runs, rounds=2)
    # Both rounds of node 0, and the first download of node 1.
    assert run.segments[-1].bytes_through_server == pytest.approx(5 * SIZE, rel=0.02)


def test_a_message_of_the_message_api_expires_too():
    with InProcessGrid(message_client, 2, network=Network(compute_s=7)) as grid:
        [reply] = grid.send_and_receive(to_first_node(grid, ttl=3), timeout=60)
    assert (reply.error.reason, grid.simulated_seconds) == ("it was too late", 3)


@pytest.mark.parametrize("api", APPS)
def test_the_command_honours_the_timeout(api, runs, tmp_path, monkeypatch):
    monkeypatch.setattr("sys.path", sys.path.copy())  # the command adds the app's folder
    (tmp_path / "pyproject.toml").write_text(
        "[tool.flwr.app.components]\n"
        f'serverapp = "{__name__}:{api}_server"\n'
        f'clientapp = "{__name__}:{api}_client"\n'
        "[tool.flwr.app.config]\n"
        "rounds = 2\n"
    )
    (tmp_path / "devices.csv").write_text(
        "node,compute_s,latency_s,upload_bytes_per_s,download_bytes_per_s\n"
        "0,1,0,inf,inf\n"
        "1,7,0,inf,inf\n"
    )
    network = ["--network", str(tmp_path / "devices.csv"), "--train-seconds", "1"]
    done = CliRunner().invoke(command, ["simulate", str(tmp_path), "--nodes", "2", *network])
    assert done.exit_code == 0, done.output
    run, averaged = recorded(runs)
    assert (ends(run), averaged) == ([5, 10], 0)
