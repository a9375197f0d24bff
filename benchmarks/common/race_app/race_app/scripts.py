"""The app with FedAvgM on ``start_server``, whose clients keep running.

python -m race_app.scripts TRIAL_FILE ADDRESS SITE|server
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import flwr
from flwr.common import FitIns, GetPropertiesIns, Parameters, ndarrays_to_parameters
from flwr.server import ClientManager
from flwr.server.client_proxy import ClientProxy

from .cnn import Floats
from .task import Evaluator, Trial


class Client(flwr.client.NumPyClient):
    """Trains at one site."""

    def __init__(self, file: str, site: int) -> None:
        self.began = Path(file).with_suffix(".began")
        self.trial = Trial.load(file)
        self.site = site

    def get_properties(self, config: dict[str, Any]) -> dict[str, int]:
        """Return the site's number."""
        return {"site": self.site}

    def fit(self, parameters: list[Floats], config: dict[str, Any]) -> tuple[Any, ...]:
        """Train, and note when the first round began."""
        if config["round"] == 1:
            self.began.touch()
        arrays = self.trial.train(parameters, self.site, config["round"], self.trial.setting.steps)
        return arrays, self.trial.task.y.shape[1], {}


class Rival(flwr.server.strategy.FedAvgM):
    """FedAvgM with the samples of ``Task.sample``."""

    def __init__(self, trial: Trial, evaluator: Evaluator) -> None:
        super().__init__(
            fraction_evaluate=0.0,
            evaluate_fn=lambda round, arrays, _: evaluator.see(round, arrays),
            initial_parameters=ndarrays_to_parameters(trial.initial()),
            server_learning_rate=trial.setting.server_rate,
            server_momentum=trial.setting.momentum,
        )
        self.trial = trial
        self.clients: dict[int, ClientProxy] = {}

    def initialize_parameters(self, client_manager: ClientManager) -> Parameters | None:
        """Wait for all sites, so that their start does not count in the server's time."""
        client_manager.wait_for(len(self.trial.task.y))
        for client in client_manager.all().values():
            answer = client.get_properties(GetPropertiesIns({}), None, 0)
            self.clients[int(answer.properties["site"])] = client
        return super().initialize_parameters(client_manager)

    def configure_fit(
        self, server_round: int, parameters: Parameters, client_manager: ClientManager
    ) -> list[tuple[ClientProxy, FitIns]]:
        """Sample by the seed."""
        sites = self.trial.task.sample(server_round, self.trial.setting.sampled)
        return [(self.clients[site], FitIns(parameters, {"round": server_round})) for site in sites]


def serve(file: str, address: str) -> None:
    """Run a trial, and write its curve beside its file."""
    trial = Trial.load(file)
    evaluator = Evaluator(trial, time.time)
    config = flwr.server.ServerConfig(trial.rounds)
    flwr.server.start_server(
        server_address=address, config=config, strategy=Rival(trial, evaluator)
    )
    Path(file).with_suffix(".json").write_text(json.dumps(evaluator.curve))


if __name__ == "__main__":
    file, address, role = sys.argv[1:]
    if role == "server":
        serve(file, address)
    else:
        flwr.client.start_client(server_address=address, client=Client(file, int(role)).to_client())
