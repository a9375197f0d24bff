"""FedAvg with Flower's deprecated ``start_server`` and ``start_client``, whose processes stay.

python -m speed_app.scripts TRIAL SITE|server
"""

from __future__ import annotations

import sys

import flwr

from . import task


class Client(flwr.client.NumPyClient):
    """Trains and evaluates the model at one site."""

    def __init__(self, trial: task.Trial, site: int) -> None:
        self.trial = trial
        self.site = site

    def fit(self, parameters, config):
        """Train the model."""
        return task.train(self.trial, self.site, parameters), 100, {"loss": 1.0}

    def evaluate(self, parameters, config):
        """Evaluate the model."""
        return task.loss(parameters), 100, {}


def evaluate_at_server(server_round, parameters, config):
    """Evaluate the mean."""
    return task.loss(parameters), {}


def serve(trial: task.Trial) -> None:
    """Run the server."""
    strategy = flwr.server.strategy.FedAvg(
        min_fit_clients=task.SITES,
        min_available_clients=task.SITES,
        fraction_evaluate=float(trial.evaluates),
        evaluate_fn=evaluate_at_server if trial.evaluates else None,
        initial_parameters=flwr.common.ndarrays_to_parameters(task.initial(trial)),
    )
    flwr.server.start_server(
        server_address=f"127.0.0.1:{trial.ports[0]}",
        config=flwr.server.ServerConfig(trial.rounds),
        strategy=strategy,
        certificates=(trial.pem("ca"), trial.pem("server-key"), trial.pem("server-key")),
    )


def take_part(trial: task.Trial, site: int) -> None:
    """Run a client."""
    address = task.wait_for_port(trial.ports[0])
    flwr.client.start_client(
        server_address=address,
        client=Client(trial, site).to_client(),
        root_certificates=trial.pem("ca"),
    )


if __name__ == "__main__":
    if sys.argv[2] == "server":
        serve(task.Trial.from_json(sys.argv[1]))
    else:
        take_part(task.Trial.from_json(sys.argv[1]), int(sys.argv[2]))
