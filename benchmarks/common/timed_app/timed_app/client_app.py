"""The ClientApp. Its training sleeps, so that nodes on the same cores do not slow each other."""

from __future__ import annotations

import time

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod

app = ClientApp(mods=[gossip_mod])


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Move the model a little towards this node's number, in the time that the config sets."""
    time.sleep(float(msg.content["config"]["seconds"]))
    model = msg.content["arrays"]["model"].numpy()
    model = model - np.float32(0.1) * (model - np.float32(context.node_config["partition-id"]))
    arrays = ArrayRecord({"model": Array(model)})
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)
