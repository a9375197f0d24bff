"""The app of ``make demo``: a small network in numpy learns scikit-learn's handwritten digits.

It is an ordinary ClientApp. The data come with scikit-learn, so nothing is downloaded.
"""

from __future__ import annotations

import math
import threading
from functools import cache
from importlib.metadata import distribution

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import Mod
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy
from numpy.typing import NDArray

HIDDEN = 256
TEST_IMAGES = 400
STEPS = 5
BATCH_SIZE = 16
LEARNING_RATE = 0.6

Examples = tuple[NDArray[np.float32], NDArray[np.int64]]
Weights = list[NDArray[np.float32]]

# The nodes are threads here. In early releases of Python 3.11, numpy can fail to parse the headers
# of arrays in several threads at once (python/cpython#106905).
_reading = threading.Lock()


def start(strategy: Strategy, grid: Grid, rounds: int, seed: int) -> None:
    """Do the ServerApp's job, which is the same for every strategy."""

    def evaluate_at_server(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        if not is_evaluated(server_round, rounds):
            return None
        with _reading:
            weights = arrays.to_numpy_ndarrays()
        return MetricRecord({"accuracy": accuracy(weights)})

    strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(initial_weights(seed)),
        num_rounds=rounds,
        train_config=ConfigRecord({"learning-rate": LEARNING_RATE}),
        evaluate_fn=evaluate_at_server,
    )


def is_evaluated(server_round: int, rounds: int) -> bool:
    """Return whether ``average_every="auto"`` evaluates this round, so that FedAvg does too."""
    return server_round % math.ceil(rounds / 10) == 0 or server_round == rounds


def client_app(mods: list[Mod]) -> ClientApp:
    """Return the app; Gossip and Teleportation need ``[gossip_mod]``."""
    app = ClientApp(mods=mods)
    app.train()(train)
    app.evaluate()(evaluate)
    return app


def train(msg: Message, context: Context) -> Message:
    """Take a few steps of SGD on this node's images."""
    node, seed = int(context.node_config["partition-id"]), int(context.run_config["seed"])
    images, labels = split(int(context.node_config["num-partitions"]), seed)[node]
    config, weights = msg.content["config"], _weights(msg)
    rng = np.random.default_rng([seed, node, int(config["server-round"])])
    for _ in range(STEPS):
        batch = rng.permutation(len(labels))[:BATCH_SIZE]
        steps = zip(weights, gradients(weights, images[batch], labels[batch]), strict=True)
        weights = [array - config["learning-rate"] * gradient for array, gradient in steps]
    metrics = MetricRecord({"num-examples": len(labels)})
    return Message(RecordDict({"arrays": ArrayRecord(weights), "metrics": metrics}), reply_to=msg)


def evaluate(msg: Message, context: Context) -> Message:
    """Test the global model on the common test set."""
    metrics = MetricRecord({"accuracy": accuracy(_weights(msg)), "num-examples": TEST_IMAGES})
    return Message(RecordDict({"metrics": metrics}), reply_to=msg)


def _weights(msg: Message) -> Weights:
    with _reading:
        return msg.content["arrays"].to_numpy_ndarrays()


def initial_weights(seed: int) -> Weights:
    """Return the weights and biases of two layers, from 64 pixels to 10 digits."""
    rng, weights = np.random.default_rng(seed), []
    for inputs, outputs in ((64, HIDDEN), (HIDDEN, 10)):
        weights += [rng.uniform(-1, 1, (inputs, outputs)) / inputs**0.5, np.zeros(outputs)]
    return [array.astype(np.float32) for array in weights]


def forward(weights: Weights, images: NDArray[np.float32]) -> tuple[NDArray, NDArray]:
    """Return the hidden layer's values, and the logits."""
    hidden = np.maximum(images @ weights[0] + weights[1], 0)
    return hidden, hidden @ weights[2] + weights[3]


def gradients(weights: Weights, images: NDArray[np.float32], labels: NDArray[np.int64]) -> Weights:
    """Return the gradient of the mean cross-entropy for each array."""
    hidden, logits = forward(weights, images)
    powers = np.exp(logits - logits.max(axis=1, keepdims=True))
    error = powers / powers.sum(axis=1, keepdims=True)
    error[np.arange(len(labels)), labels] -= 1
    error /= len(labels)
    back = error @ weights[2].T * (hidden > 0)
    return [images.T @ back, back.sum(axis=0), hidden.T @ error, error.sum(axis=0)]


def accuracy(weights: Weights) -> float:
    """Return the share of the test images that the model gets right."""
    images, labels = (array[:TEST_IMAGES] for array in digits())
    return float(np.mean(forward(weights, images)[1].argmax(axis=1) == labels))


@cache
def digits() -> Examples:
    """Return all 1,797 images and their labels in a fixed order, the test set first."""
    # load_digits() reads this file too, but importing scikit-learn takes seconds.
    file = distribution("scikit-learn").locate_file("sklearn/datasets/data/digits.csv.gz")
    rows = np.loadtxt(str(file), delimiter=",", dtype=np.int64)
    images, labels = rows[:, :-1], rows[:, -1]
    order = np.random.default_rng(0).permutation(len(labels))
    return (images[order] / 16).astype(np.float32), labels[order]


@cache
def split(num_nodes: int, seed: int) -> list[Examples]:
    """Return each node's data: two random slices of the training images, sorted by label."""
    images, labels = (array[TEST_IMAGES:] for array in digits())
    slices = np.array_split(np.argsort(labels, kind="stable"), 2 * num_nodes)
    pairs = np.random.default_rng(seed).permutation(len(slices)).reshape(num_nodes, 2)
    parts = [np.concatenate([slices[first], slices[second]]) for first, second in pairs]
    return [(images[part], labels[part]) for part in parts]
