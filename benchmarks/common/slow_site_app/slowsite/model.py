"""A perceptron for digits in numpy. A model is one vector."""

import numpy as np

INPUTS, HIDDEN, CLASSES = 64, 32, 10
STEPS, BATCH, RATE = 10, 16, 0.1

_SHAPES = ((INPUTS, HIDDEN), (1, HIDDEN), (HIDDEN, CLASSES), (1, CLASSES))
_ENDS = np.cumsum([rows * columns for rows, columns in _SHAPES])


def _layers(model: np.ndarray) -> list[np.ndarray]:
    """Return views of the weights and biases of both layers."""
    parts = np.split(model, _ENDS[:-1])
    return [part.reshape(shape) for part, shape in zip(parts, _SHAPES, strict=True)]


def initial_model(seed: int) -> np.ndarray:
    """Return a model with random weights."""
    rng = np.random.default_rng(seed)
    model = np.zeros(_ENDS[-1], np.float32)
    for weights in _layers(model)[::2]:
        weights[:] = rng.uniform(-1, 1, weights.shape) / np.sqrt(len(weights))
    return model


def predictions(model: np.ndarray, x: np.ndarray) -> np.ndarray:
    """Return the class of each input."""
    first, shift, second, bias = _layers(model)
    return (np.maximum(x @ first + shift, 0) @ second + bias).argmax(axis=1)


def gradient(model: np.ndarray, x: np.ndarray, y: np.ndarray) -> np.ndarray:
    """Return the gradient of the mean cross-entropy."""
    first, shift, second, bias = _layers(model)
    hidden = np.maximum(x @ first + shift, 0)
    scores = hidden @ second + bias
    odds = np.exp(scores - scores.max(axis=1, keepdims=True))
    errors = (odds / odds.sum(axis=1, keepdims=True) - (y[:, None] == np.arange(CLASSES))) / len(y)
    back = errors @ second.T * (hidden > 0)
    parts = (x.T @ back, back.sum(axis=0), hidden.T @ errors, errors.sum(axis=0))
    return np.concatenate(parts, axis=None)


def take_steps(
    model: np.ndarray, x: np.ndarray, y: np.ndarray, rng: np.random.Generator
) -> np.ndarray:
    """Return the model after ``STEPS`` steps of SGD."""
    for batch in rng.choice(len(y), (STEPS, BATCH)):
        model = model - RATE * gradient(model, x[batch], y[batch])
    return model
