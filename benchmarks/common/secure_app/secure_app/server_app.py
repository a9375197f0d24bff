"""The ServerApp: runs one side, and saves its final model and its time."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server import strategy as old
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.strategies import serverless
from secure_app.task import examples, first_model

SECURE = {"plain": False, "masked": None, "secure": True}
"""The option ``secure`` of each side without a server."""

app = ServerApp()


class Dropping(FedAvg):
    """FedAvg that drops a reply after the training."""

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Average all replies but the first site's."""
        kept = [one for one in replies if one.content["metrics"]["num-examples"] != examples(0)]
        return super().aggregate_train(server_round, kept)


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Time the whole training, from its first message to its final model."""
    config = context.run_config
    model, began = first_model(int(config["num-parameters"])), time.monotonic()
    train = with_secagg if config["side"] == "secagg" else with_messages
    final = train(grid, context, model)
    np.savez(Path(str(config["folder"])) / "result", final=final, seconds=time.monotonic() - began)


def with_messages(grid: Grid, context: Context, model: np.ndarray) -> np.ndarray:
    """Run FedAvg of the message API, with or without a server."""
    config = context.run_config
    nodes, folder = int(config["num-nodes"]), Path(str(config["folder"]))
    kind = Dropping if config["drop"] else FedAvg
    strategy = kind(fraction_evaluate=0.0, min_train_nodes=nodes, min_available_nodes=nodes)
    if config["side"] != "server":
        strategy = serverless(
            strategy,
            secure=SECURE[str(config["side"])],
            relay=str(config["relay"]),
            checkpoint=bool(config["checkpoint"]),
            folder=folder / "run",
        )
    result = strategy.start(grid, ArrayRecord({"model": Array(model)}), int(config["rounds"]))
    return result.arrays["model"].numpy()


def with_secagg(grid: Grid, context: Context, model: np.ndarray) -> np.ndarray:
    """Run FedAvg of the old API with Flower's SecAgg+, in which all nodes share their keys."""
    nodes, rounds = int(context.run_config["num-nodes"]), int(context.run_config["rounds"])
    strategy = old.FedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=nodes,
        min_available_clients=nodes,
        initial_parameters=ndarrays_to_parameters([model]),
    )
    legacy = LegacyContext(context, ServerConfig(num_rounds=rounds), strategy)
    DefaultWorkflow(SecAggPlusWorkflow(1.0, reconstruction_threshold=nodes - 1))(grid, legacy)
    return legacy.state.array_records["parameters"].to_numpy_ndarrays()[0]
