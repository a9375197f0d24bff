"""A training that only sleeps and shifts the model, and the notes that the benchmark reads."""

import json
import os
import time
from pathlib import Path

import numpy as np

NUM_ARRAYS = 6


def note(context, event, **values):
    """Append a line to the notes, with the time and this process."""
    line = json.dumps({"event": event, "at": time.time(), "process": os.getpid(), **values})
    with (Path(context.run_config["folder"]) / "notes.jsonl").open("a") as file:
        file.write(line + "\n")


def save(context, arrays):
    """Save the newest model, and note it."""
    np.savez(Path(context.run_config["folder"]) / "model.npz", *arrays)
    note(context, "result", weight=loss(arrays))


def initial(context):
    """Return the first model. Its arrays differ, since Flower sends equal ones only once."""
    size = context.run_config["parameters"] // NUM_ARRAYS
    return list(np.random.default_rng(0).random((NUM_ARRAYS, size), np.float32))


def train(arrays, context):
    """Return the trained model and the number of examples, which differ between the nodes."""
    node = int(context.node_config["partition-id"])
    note(context, "training", node=node)
    time.sleep(context.run_config["train-seconds"])
    target = np.float32(node)
    return [one + np.float32(0.1) * (target - one) for one in arrays], 100 + node


def loss(arrays):
    """Return one weight, by which two models can be compared."""
    return float(arrays[0][0])
