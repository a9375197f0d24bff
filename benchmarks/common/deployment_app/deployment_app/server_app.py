"""The ServerApp: runs one strategy and saves the wall time."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_gossip.strategies import Gossip, Teleportation, serverless

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and save the seconds that ``start`` took."""
    config = context.run_config
    options = {"rehearsal": bool(config["rehearsal"]), "codec": str(config["codec"])}
    strategy = choose(str(config["strategy"]), bool(config["evaluate"]), options)
    model = np.zeros(int(config["num-parameters"]), dtype=np.float32)
    began = time.monotonic()
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord({"model": Array(model)}),
        num_rounds=int(config["rounds"]),
        timeout=600,
    )
    measured = {
        "seconds": time.monotonic() - began,
        "between_clients": getattr(getattr(result, "traffic", None), "bytes_between_clients", 0),
        "through_server": getattr(getattr(result, "traffic", None), "bytes_through_server", 0),
        "missing_models": len(getattr(result, "missing_models", [])),
    }
    if options["rehearsal"]:
        measured["forecast_seconds"] = result.forecast.seconds
        measured["savings"] = dict(result.forecast.savings)
        measured["forecast_bytes"] = sum(site.bytes_received for site in result.forecast.sites)
    Path(str(config["result-file"])).write_text(json.dumps(measured))


def choose(name: str, evaluate: bool, options: dict[str, Any]) -> Strategy:
    """Return the strategy, with its default evaluation or without any."""
    fraction = 1.0 if evaluate else 0.0
    if name == "fedavg":
        return FedAvg(fraction_evaluate=fraction, min_available_nodes=4)
    if name == "serverless":
        return serverless(FedAvg(fraction_evaluate=fraction, min_available_nodes=4), **options)
    if name == "teleportation":
        return Teleportation(num_active=2, fraction_evaluate=fraction, **options)
    return Gossip("ring", fraction_evaluate=fraction, **options)
