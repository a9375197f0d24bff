"""The ClientApp, which is the same for all rules."""

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip import gossip_mod
from own_rules import task

app = ClientApp(mods=[gossip_mod])


@app.train()
def train(msg: Message, context: Context):
    """Train, and report the loss before that and a few numbers that describe the new model."""
    images, labels, _, _ = task.data_of(context)
    received = {name: array.numpy() for name, array in msg.content["arrays"].items()}
    model = task.train(received, images, labels)
    if task.is_liar(context):
        model = {name: -10 * array for name, array in model.items()}
    directions = np.random.default_rng(0).normal(size=(16, model["weights"].size))
    metrics = {
        "loss": task.loss(received, images, labels),
        "sketch": (directions @ model["weights"].ravel()).tolist(),
        "num-examples": len(labels),
    }
    arrays = ArrayRecord({name: Array(array) for name, array in model.items()})
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord(metrics)}), reply_to=msg)


@app.evaluate()
def evaluate(msg: Message, context: Context):
    """Test the model on all ten digits. Without examples, a liar's result does not count."""
    _, _, images, labels = task.data_of(context)
    model = {name: array.numpy() for name, array in msg.content["arrays"].items()}
    accuracy = float((task.predict(model, images).argmax(axis=1) == labels).mean())
    metrics = {"accuracy": accuracy, "num-examples": 0 if task.is_liar(context) else len(labels)}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=msg)
