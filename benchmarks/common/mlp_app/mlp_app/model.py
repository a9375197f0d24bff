"""A perceptron with two hidden layers. In numpy, a ClientApp's process starts quickly."""

from __future__ import annotations

from itertools import pairwise

import numpy as np

CLASSES = 10


def initial(features: int, width: int) -> list[np.ndarray]:
    """Return the weights of the layers, with He's initialization."""
    rng = np.random.default_rng(0)
    return [
        rng.standard_normal(shape, dtype=np.float32) * np.float32(np.sqrt(2 / shape[0]))
        for shape in pairwise((features, width, width, CLASSES))
    ]


def _activations(weights: list[np.ndarray], x: np.ndarray) -> list[np.ndarray]:
    """Return the input of each layer, and the logits."""
    values = [x]
    for layer in weights[:-1]:
        values.append(np.maximum(values[-1] @ layer, 0))
    return [*values, values[-1] @ weights[-1]]


def step(weights: list[np.ndarray], x: np.ndarray, y: np.ndarray, rate: float) -> None:
    """Take a step of gradient descent on the cross-entropy, in place."""
    *inputs, logits = _activations(weights, x)
    error = np.exp(logits - logits.max(axis=1, keepdims=True))
    error /= error.sum(axis=1, keepdims=True)
    error[np.arange(len(y)), y] -= 1
    error *= rate / len(y)
    for layer, given in zip(reversed(weights), reversed(inputs), strict=True):
        earlier = (error @ layer.T) * (given > 0)
        layer -= given.T @ error
        error = earlier


def accuracy(weights: list[np.ndarray], x: np.ndarray, y: np.ndarray) -> float:
    """Return the share of right answers."""
    return float(np.mean(_activations(weights, x)[-1].argmax(axis=1) == y))
