"""Converted projects of Flower's old API, with Gossip and Teleportation on real SuperNodes."""

import json
import re

import numpy as np
import pytest

from flwr_gossip import Gossip, Teleportation
from flwr_gossip.server_free.runs.saved_models import list_models
from integration.cases import SHARED_NODES
from support.local_flower import run_app
from support.script_projects import write
from support.simulated_apps import run_command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("supernodes")]

NODES, ROUNDS = SHARED_NODES, 4

STRATEGY = """
import json
import flwr as fl
import numpy as np

class Saving(fl.server.strategy.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        mean = fl.common.parameters_to_ndarrays(parameters)[0]
        print("mean:", json.dumps(mean.tolist()), flush=True)
        return parameters, metrics

def make_strategy():
    return Saving(
        fraction_fit=0.7,
        min_available_clients=3,
        initial_parameters=fl.common.ndarrays_to_parameters([np.array([1.0, -2.0])]),
        on_fit_config_fn=lambda round: {"rate": 0.5 / round},
    )
"""
CLIENT = """
import flwr as fl
import numpy as np

class Client(fl.client.NumPyClient):
    def __init__(self, node):
        self.node = node

    def fit(self, parameters, config):
        (z,) = parameters
        return [z + config["rate"] * (np.sin(z + self.node) + self.node - z)], 1 + self.node, {}

    def evaluate(self, parameters, config):
        return float(parameters[0].sum()), 1, {}
"""
WITH_SERVER_FN = {
    "pyproject.toml": """
[project]
name = "old"
version = "1.0.0"
dependencies = ["flwr"]
[tool.flwr.app]
publisher = "me"
[tool.flwr.app.components]
serverapp = "server:app"
clientapp = "client:app"
""",
    "server.py": STRATEGY
    + """
def server_fn(context):
    config = fl.server.ServerConfig(num_rounds=4)
    return fl.server.ServerAppComponents(strategy=make_strategy(), config=config)

app = fl.server.ServerApp(server_fn=server_fn)
""",
    "client.py": CLIENT
    + """
def client_fn(context):
    return Client(context.node_config["partition-id"]).to_client()

app = fl.client.ClientApp(client_fn=client_fn)
""",
}
SCRIPTS = {
    "server.py": STRATEGY
    + """
fl.server.start_server(config=fl.server.ServerConfig(num_rounds=4), strategy=make_strategy())
""",
    "client.py": CLIENT
    + """
import argparse

parser = argparse.ArgumentParser()
parser.add_argument("--partition-id", type=int, required=True)
client = Client(parser.parse_args().partition_id).to_client()
fl.client.start_client(server_address="127.0.0.1:8080", client=client)
""",
}


def train(z, node, round):
    return z + 0.5 / round * (np.sin(z + node) + node - z)


def saved_at_sites(link):
    folders = link.home.glob("node-*/gossip/models")
    return {path: info for folder in folders for path, info in list_models(folder).items()}


@pytest.mark.usefixtures("offline_convert")
@pytest.mark.parametrize(
    ("files", "strategy"),
    [(WITH_SERVER_FN, "teleportation"), (SCRIPTS, "gossip")],
    ids=["server_fn", "scripts"],
)
def test_it_saves_the_means_of_the_reference(deployment, files, strategy, tmp_path):
    project = write(tmp_path / "old", files)
    flags = ["--client", "client.py --partition-id {partition-id}"] if files is SCRIPTS else []
    run_command(["convert", str(project), "--apply", "--strategy", strategy, *flags])
    earlier = saved_at_sites(deployment)
    text = run_app(project, deployment).text
    saved = [json.loads(line[5:]) for line in text.splitlines() if line.startswith("mean:")]
    planner = Gossip("complete")  # so short a run averages in every round
    if strategy == "teleportation":
        seed = int(re.search(r"drawn with seed=(\d+)", text)[1])
        planner = Teleportation(2, "complete", seed=seed)
    plan = planner.plan(NODES, ROUNDS)
    wanted, model = [], np.array([1.0, -2.0])
    for round in range(1, ROUNDS + 1):
        nodes = plan.active(round)
        trained = [train(model, node, round) for node in nodes]
        model = np.average(trained, axis=0, weights=np.add(nodes, 1))
        wanted.append(model)
    np.testing.assert_allclose(saved, wanted, rtol=1e-9)
    assert "runtime: deployment" in text
    new = [info for path, info in saved_at_sites(deployment).items() if path not in earlier]
    assert [info.strategy for info in new] == NODES * [strategy.title()]
