"""The ServerApp: runs the strategies one after another, and saves their times and traffic."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, UserConfig
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Save the figures of each strategy, and the seconds of rounds without a model and training."""
    config = context.run_config
    empty_rounds = int(config["empty-rounds"])
    runs: dict[str, dict[str, Any]] = {}
    messages: list[float] = []

    def time_messages() -> None:
        if empty_rounds:
            found = measure(grid, choose("FedAvg", config), empty_rounds)
            messages.append(found["seconds"] / empty_rounds)

    if empty_rounds:
        measure(grid, choose("FedAvg", config), 1)  # the nodes connect and install the app
    time_messages()
    for name in str(config["strategies"]).split(","):
        size = int(config["rounds"]), int(config["num-parameters"]), float(config["train-seconds"])
        runs[name] = measure(grid, choose(name, config), *size)
        time_messages()
    Path(str(config["result-file"])).write_text(json.dumps({"runs": runs, "messages": messages}))


def choose(name: str, config: UserConfig) -> Strategy:
    """Return the strategy with this name."""
    nodes, fraction = int(config["num-nodes"]), float(config["evaluate"])
    fedavg = FedAvg(fraction_evaluate=fraction, min_train_nodes=nodes, min_available_nodes=nodes)
    if name == "FedAvg":
        return fedavg
    options: dict[str, Any] = {"codec": config["codec"]}
    if name == "serverless":  # the real peers have no TLS, so the simulation must not mask either
        return serverless(fedavg, secure=False, **options)
    options["fraction_evaluate"] = fraction
    if name == "Teleportation":
        return Teleportation(int(config["num-active"]), str(config["topology"]), **options)
    return Gossip(str(config["topology"]), **options)


def measure(
    grid: Grid, strategy: Strategy, rounds: int, parameters: int = 1, train_s: float = 0.0
) -> dict[str, Any]:
    """Return the figures of a training. Its seconds are simulated if the grid has a network."""
    model = np.random.default_rng(0).standard_normal(parameters, dtype=np.float32)
    began = time.monotonic()
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord({"model": Array(model)}),
        num_rounds=rounds,
        train_config=ConfigRecord({"seconds": train_s}),
    )
    simulated = getattr(result, "simulated_seconds", None)
    found: dict[str, Any] = {
        "seconds": time.monotonic() - began if simulated is None else simulated
    }
    if not isinstance(result, GossipResult):
        return found
    if result.missing_models:
        raise RuntimeError(f"models were missing, so the run is void: {result.missing_models}")
    found["between_clients"] = result.traffic.bytes_between_clients
    found["through_server"] = result.traffic.bytes_through_server
    return found
