"""Train on the pictures of one meter."""

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from .task import load_partition, sgd_step

app = ClientApp()


@app.train()
def train(msg: Message, context: Context):
    partition_id = context.node_config["partition-id"]
    config = msg.content["config"]
    x, y = load_partition(partition_id)
    weights = msg.content["arrays"].to_numpy_ndarrays()

    rng = np.random.default_rng([3, partition_id, config["server-round"]])
    losses = []
    for _ in range(context.run_config["local-steps"]):
        batch = rng.integers(len(y), size=context.run_config["batch-size"])
        losses.append(sgd_step(weights, x[batch], y[batch], config["lr"]))

    metrics = MetricRecord({"train_loss": float(np.mean(losses)), "num-examples": len(y)})
    content = RecordDict({"arrays": ArrayRecord(weights), "metrics": metrics})
    return Message(content=content, reply_to=msg)
