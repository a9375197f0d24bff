"""A ClientApp that adds a recorded update instead of training.

It replaces ``client_app.py`` in copies of ``examples/fashion_mnist``, so it imports nothing else
from this folder.
"""

from __future__ import annotations

import time
from functools import cache

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip import gossip_mod

app = ClientApp(mods=[gossip_mod])


@cache
def _load(file: str) -> dict[str, np.ndarray]:
    with np.load(file) as arrays:
        return dict(arrays)


@app.train()
def train(message: Message, context: Context) -> Message:
    """Wait for the time of the local steps, and add the update that the run config names."""
    time.sleep(context.run_config["local-steps"] * context.run_config["step-seconds"])
    update = _load(str(context.run_config["recorded-update"]))
    arrays = {
        name: Array(np.asarray(array.numpy() + update[name]))
        for name, array in message.content["arrays"].items()
    }
    metrics = MetricRecord({"loss": 1.0, "num-examples": 5000})
    content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
    return Message(content, reply_to=message)
