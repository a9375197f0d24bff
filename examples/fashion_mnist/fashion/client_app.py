"""The ClientApp: a few steps of SGD on the site's own images."""

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fashion import data, task

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    """Train the model of the message."""
    config = context.run_config
    site = context.node_config["partition-id"]
    num_sites = context.node_config["num-partitions"]
    images, labels = data.load("train", config["data-dir"])
    rows = data.split(labels, num_sites, config["alpha"], config["seed"])[site]

    rng = np.random.default_rng([config["seed"], site, message.content["config"]["server-round"]])
    drawn = rng.choice(rows, (config["local-steps"], config["batch-size"]))
    batches = [(images[batch], labels[batch]) for batch in drawn]
    model = task.model_with(message.content["arrays"].to_torch_state_dict())
    loss = task.train(model, batches, config["learning-rate"])

    metrics = MetricRecord({"loss": loss, "num-examples": len(rows)})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)
