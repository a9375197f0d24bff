"""The ServerApp: runs the strategies one after another, and saves their times."""

from __future__ import annotations

import json
import time
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, UserConfig
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.settings import Options

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Save the seconds of each strategy, and those of rounds without a model and training."""
    config = context.run_config
    seconds: dict[str, float] = {}
    messages: list[float] = []

    def time_messages() -> None:
        if rounds := int(config["empty-rounds"]):
            messages.append(timed(grid, choose("FedAvg", config), rounds) / rounds)

    timed(grid, choose("FedAvg", config), 1)  # the nodes connect and install the app
    time_messages()
    for name in str(config["strategies"]).split(","):
        size = int(config["rounds"]), int(config["num-parameters"]), float(config["train-seconds"])
        seconds[name] = timed(grid, choose(name, config), *size)
        time_messages()
    measured = {"seconds": seconds, "messages": messages}
    Path(str(config["result-file"])).write_text(json.dumps(measured))


def choose(name: str, config: UserConfig) -> Strategy:
    """Return a strategy without evaluations, which take no time in a simulation."""
    nodes = int(config["num-nodes"])
    if name == "FedAvg":
        return FedAvg(fraction_evaluate=0.0, min_train_nodes=nodes, min_available_nodes=nodes)
    options: Options = {"codec": str(config["codec"]), "fraction_evaluate": 0.0}
    if name == "Teleportation":
        return Teleportation(int(config["num-active"]), str(config["topology"]), **options)
    return Gossip(str(config["topology"]), **options)


def timed(
    grid: Grid, strategy: Strategy, rounds: int, parameters: int = 1, train_s: float = 0.0
) -> float:
    """Return the seconds of a training: the simulated ones, if the grid has a network."""
    model = np.random.default_rng(0).standard_normal(parameters, dtype=np.float32)
    began = time.monotonic()
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord({"model": Array(model)}),
        num_rounds=rounds,
        train_config=ConfigRecord({"seconds": train_s}),
    )
    if getattr(result, "missing_models", None):
        raise RuntimeError(f"models were missing, so the time is void: {result.missing_models}")
    simulated = getattr(result, "simulated_seconds", None)
    return time.monotonic() - began if simulated is None else simulated
