"""Logistic regression on handwritten digits, and the flaw in the data that each rule is for."""

from functools import cache

import numpy as np
from sklearn.datasets import load_digits

NUM_TESTS = 360


def initial_model():
    """Return weights (64, 10) and biases (10,), float32."""
    return {"weights": np.zeros((64, 10), np.float32), "biases": np.zeros(10, np.float32)}


def predict(model, images):
    """Return the probability of each digit for each image."""
    logits = images @ model["weights"] + model["biases"]
    powers = np.exp(logits - logits.max(axis=1, keepdims=True))
    return powers / powers.sum(axis=1, keepdims=True)


def loss(model, images, labels):
    """Return the cross-entropy."""
    right = predict(model, images)[np.arange(len(labels)), labels]
    return float(-np.log(np.maximum(right, 1e-12)).mean())


def train(model, images, labels, steps=5, rate=0.5):
    """Return the model after a few steps of gradient descent."""
    one_hot = np.eye(10, dtype=np.float32)[labels]
    for _ in range(steps):
        error = (predict(model, images) - one_hot) / len(labels)
        model = {
            "weights": model["weights"] - rate * images.T @ error,
            "biases": model["biases"] - rate * error.sum(axis=0),
        }
    return model


def is_liar(context):
    """Return whether this node poisons its models."""
    return context.run_config["rule"] == "trimmed-mean" and context.node_config["partition-id"] == 0


def data_of(context):
    """Return the node's training images and labels, and then its test images and labels."""
    node, count = context.node_config["partition-id"], context.node_config["num-partitions"]
    return _data(node, count, context.run_config["rule"], context.run_config["seed"])


@cache
def _data(node, count, rule, seed):
    digits = load_digits()
    order = np.random.default_rng(seed).permutation(len(digits.target))
    images, labels = (digits.data[order] / 16).astype(np.float32), digits.target[order]
    train_rows = np.arange(NUM_TESTS, len(labels))
    if rule in ("highest-loss", "moving"):  # each node has only one or two digits
        train_rows = train_rows[np.argsort(labels[train_rows], kind="stable")]
    if rule in ("loss-weighted", "similar") and node % 3 == 1:  # it names the digits differently
        labels = (labels + 1) % 10
    rows = np.array_split(train_rows, count)[node]
    return images[rows], labels[rows], images[:NUM_TESTS], labels[:NUM_TESTS]
