"""The training, which takes almost no time and leaves a marker in the model."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

MARKER_SIZE = 1024


def marker(node: int) -> NDArray[np.float32]:
    """Return the numbers with which each trained model of a node begins."""
    return np.random.default_rng([7, node]).uniform(-1, 1, MARKER_SIZE).astype(np.float32)


def first_model(num_parameters: int) -> NDArray[np.float32]:
    """Return the initial model."""
    return np.random.default_rng(0).random(num_parameters, np.float32) - np.float32(0.5)


def trained(model: NDArray[np.float32], node: int) -> NDArray[np.float32]:
    """Return the model after a node's training."""
    model = np.float32(0.9) * model + np.float32(0.01 * node)
    model[:MARKER_SIZE] = marker(node)
    return model


def examples(node: int) -> int:
    """Return a node's number of examples."""
    return 100 * (node + 1)
