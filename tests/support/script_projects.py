"""Two deterministic projects that consist of scripts: a pair, and one for ``start_simulation``."""

from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Context, Message
from flwr.common import FitIns, ndarrays_to_parameters
from flwr.compat.common.recorddict_compat import fitins_to_recorddict, recorddict_to_fitres

from flwr_gossip.clients import Scripts
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.tools.scripts import apps

SERVER = """
import os
import flwr as fl
import numpy as np

class Saving(fl.server.strategy.FedAvg):
    def aggregate_fit(self, server_round, results, failures):
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        self.final = fl.common.parameters_to_ndarrays(parameters)[0]
        return parameters, metrics

if __name__ == "__main__":
    strategy = Saving(
        min_fit_clients=3, min_evaluate_clients=3, min_available_clients=3,
        on_fit_config_fn=lambda round: {"rate": 0.5 / round},
    )
    history = fl.server.start_server(
        server_address=os.environ.get("ADDRESS", "127.0.0.1:8080"),
        config=fl.server.ServerConfig(num_rounds=3),
        strategy=strategy,
    )
    np.savetxt("result.txt", [*strategy.final, *dict(history.losses_distributed).values()])
"""

# All that a client keeps matters: its helper's globals, its generator and an open file.
CLIENT = """
import argparse, os
import numpy as np
from flwr.client import NumPyClient, start_numpy_client as connect
import task

parser = argparse.ArgumentParser()
parser.add_argument("--site", type=int, choices=[1, 2, 3], required=True)
site = parser.parse_args().site
np.random.seed(site)
target = np.loadtxt(f"data/{site}.txt")

class Client(NumPyClient):
    def get_parameters(self, config):
        return [np.zeros(2)]

    def fit(self, parameters, config):
        print("fit", file=log)
        return [task.step(parameters[0], target, config["rate"])], 10 * site, {}

    def evaluate(self, parameters, config):
        return float(((parameters[0] - target) ** 2).sum()), site, {}

with open(f"log{site}.txt", "w") as log:
    connect(server_address=os.environ.get("ADDRESS", "127.0.0.1:8080"), client=Client())
    print("done", file=log)
"""

TASK = """
import numpy as np
velocity = np.zeros(2)

def step(weights, target, rate):
    velocity[:] = 0.9 * velocity + target - weights + np.random.normal(size=2)
    return weights + rate * velocity
"""

# Each call of a client gets its own copy of `velocity` and of `calls`.
SIMULATION = """
import flwr as fl
import numpy as np

velocity = [0.0, 0.0]
losses = []

class Client(fl.client.NumPyClient):
    def __init__(self, node, calls):
        self.node, self.calls = node, calls

    def get_parameters(self, config):
        return [np.zeros(2)]

    def fit(self, parameters, config):
        self.calls.append(1)
        velocity[:] = 0.9 * np.array(velocity) + np.array([self.node, 1.0]) - parameters[0]
        return [parameters[0] + 0.5 * np.array(velocity) / len(self.calls)], 1 + self.node, {}

def main():
    calls = []
    strategy = fl.server.strategy.FedAvg(
        fraction_evaluate=0.0, evaluate_fn=lambda round, arrays, config: (arrays[0].sum(), {})
    )
    history = fl.simulation.start_simulation(
        client_fn=lambda cid: Client(int(cid), calls).to_client(),
        num_clients=3,
        config=fl.server.ServerConfig(num_rounds=3),
        strategy=strategy,
        ray_init_args={"num_cpus": 1, "include_dashboard": False},
    )
    np.savetxt("result.txt", [loss for _, loss in history.losses_centralized])

if __name__ == "__main__":
    main()
"""

PAIR = {"server.py": SERVER, "client.py": CLIENT, "task.py": TASK}
PAIR |= {f"data/{site}.txt": f"{site} {site**2}" for site in (1, 2, 3)}
SIMULATED = [7 / 3 * (1 - 0.5**round) for round in range(4)]


def by_hand():
    """Return the final weights and the losses of the pair."""
    sites = np.array([1, 2, 3])
    targets = np.stack([sites, sites**2], axis=1)
    generators = [np.random.RandomState(site) for site in sites]
    weights, velocities, losses = np.zeros(2), np.zeros((3, 2)), []
    for round in (1, 2, 3):
        velocities = 0.9 * velocities + targets - weights + [g.normal(size=2) for g in generators]
        weights = np.average(weights + 0.5 / round * velocities, axis=0, weights=sites)
        losses.append(np.average(((weights - targets) ** 2).sum(axis=1), weights=sites))
    return [*weights, *losses]


def restarted(app: Path, context: Context) -> Any:
    """Return the ``FitRes`` of a node whose script starts anew, as in each SuperNode's message."""
    apps._forget_nodes()  # those that an earlier test has left in this process
    client_app = Scripts(str(app / "app.py")).client_app()
    content = fitins_to_recorddict(FitIns(ndarrays_to_parameters([np.zeros(2)]), {}), True)
    with InProcessGrid(client_app, 1):  # for the identity that a Message needs
        try:
            reply = client_app(Message(content, context.node_id, "train"), context)
        finally:
            apps._forget_nodes()
    return recorddict_to_fitres(reply.content, True)


def write(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder
