"""A CNN for 8 x 8 images in numpy, which trains the models of many sites in one call.

It has two convolutions of stride 2, with 12 filters of 3 x 3 and 24 of 2 x 2, and a dense layer.
Weights are float64, so that the order in which a runtime adds models changes no accuracy.
"""

from __future__ import annotations

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from numpy.typing import NDArray

SHAPES = ((9, 12), (48, 24), (96, 10))
SIZE = sum((inputs + 1) * outputs for inputs, outputs in SHAPES)
ONE_HOT = np.eye(10)

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]


def patches(images: NDArray[np.float32]) -> Floats:
    """Return the 16 windows of each image, ordered so that four in a row form a 2 x 2 block."""
    padded = np.pad(images.reshape(-1, 8, 8), ((0, 0), (1, 0), (1, 0)))
    windows = sliding_window_view(padded, (3, 3), axis=(1, 2))[:, ::2, ::2]
    return windows.reshape(-1, 2, 2, 2, 2, 9).swapaxes(2, 3).reshape(-1, 16, 9).astype(float)


def layers(models: Floats) -> list[tuple[Floats, Floats]]:
    """Return views of each layer's weights and biases in ``models``, which is (sites, SIZE)."""
    views = []
    start = 0
    for inputs, outputs in SHAPES:
        end = start + (inputs + 1) * outputs
        block = models[:, start:end].reshape(-1, inputs + 1, outputs)
        views.append((block[:, :-1], block[:, -1:]))
        start = end
    return views


def initial(seed: int) -> Floats:
    """Return a random model."""
    rng = np.random.default_rng(seed)
    model = np.zeros(SIZE)
    for weights, _ in layers(model[None]):
        weights[:] = rng.normal(0, weights.shape[1] ** -0.5, weights.shape)
    return model


def forward(models: Floats, x: Floats) -> tuple[Floats, list[Floats]]:
    """Return the scores of the classes, and each layer's input."""
    inputs: list[Floats] = []
    for weights, bias in layers(models):
        if inputs:
            np.maximum(x, 0, out=x)
        inputs.append(x.reshape(len(models), -1, weights.shape[1]))
        x = inputs[-1] @ weights
        x += bias
    return x, inputs


def step(models: Floats, x: Floats, y: Ints, rate: float) -> None:
    """Take a step of SGD on the cross-entropy, in place, with a batch for each model."""
    scores, inputs = forward(models, x)
    error = np.exp(scores - scores.max(axis=2, keepdims=True))
    error = (error / error.sum(axis=2, keepdims=True) - ONE_HOT[y]) * (rate / y.shape[1])
    for weights, bias in reversed(layers(models)):
        given = inputs.pop()
        error = error.reshape(len(models), -1, weights.shape[2])
        change = given.swapaxes(1, 2) @ error
        bias -= np.ones((1, error.shape[1])) @ error
        if inputs:
            error = error @ weights.swapaxes(1, 2)
            error *= given > 0
        weights -= change
