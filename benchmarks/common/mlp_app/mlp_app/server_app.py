"""The ServerApp: runs the methods one after another, and saves their results."""

from __future__ import annotations

import json
import time
from pathlib import Path
from statistics import fmean

import numpy as np
from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.strategies import serverless

from .model import accuracy, initial

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Save, for each method, the time until the server has the final model, and its accuracy."""
    config = context.run_config
    folder, nodes = Path(str(config["folder"])), int(config["num-nodes"])
    with np.load(folder / "test.npz") as data:
        x, y = data["x"], data["y"]

    def measure(method: str, width: int, rounds: int) -> dict[str, float]:
        fedavg = FedAvg(fraction_evaluate=0.0, min_train_nodes=nodes, min_available_nodes=nodes)
        strategy = fedavg if method == "FedAvg" else serverless(fedavg, codec=method)
        arrays = ArrayRecord(initial(x.shape[1], width))
        began = time.monotonic()
        result = strategy.start(grid=grid, initial_arrays=arrays, num_rounds=rounds)
        seconds = time.monotonic() - began
        if getattr(result, "missing_models", None):
            raise RuntimeError(f"models were missing, so the time is void: {result.missing_models}")
        return {
            "seconds": seconds,
            "accuracy": accuracy(result.arrays.to_numpy_ndarrays(), x, y),
            "train_s": fmean(one["seconds"] for one in result.train_metrics_clientapp.values()),
        }

    measure("FedAvg", width=1, rounds=1)  # the nodes connect and install the app
    results = {}
    for method in str(config["methods"]).split(","):
        results[method] = measure(method, int(config["width"]), int(config["rounds"]))
        print(method, results[method], flush=True)
    (folder / "results.json").write_text(json.dumps(results))
