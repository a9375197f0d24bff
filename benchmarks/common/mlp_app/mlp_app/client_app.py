"""The ClientApp: a few steps of SGD on the node's part of the data."""

from __future__ import annotations

import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod

from .model import step

STEPS, BATCH, RATE = 3, 32, 0.02

app = ClientApp(mods=[gossip_mod])


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train on batches that depend only on the node and the round, and report the time."""
    began = time.monotonic()
    node = int(context.node_config["partition-id"])
    with np.load(Path(str(context.run_config["folder"])) / f"node-{node}.npz") as data:
        x, y = data["x"], data["y"]
    weights = msg.content["arrays"].to_numpy_ndarrays()
    rng = np.random.default_rng([node, int(msg.content["config"]["server-round"])])
    for batch in rng.integers(len(y), size=(STEPS, BATCH)):
        step(weights, x[batch], y[batch], RATE)
    arrays = ArrayRecord(weights)
    metrics = MetricRecord({"num-examples": len(y), "seconds": time.monotonic() - began})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)
