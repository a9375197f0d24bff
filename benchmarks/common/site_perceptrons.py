"""A perceptron for digits in numpy, which several sites train in one batched computation.

A model is one vector. The hidden layer may have BatchNorm, whose running statistics are part of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from .learning_data import Dataset, IntArray

Array = NDArray[np.float32]

INPUTS, HIDDEN, CLASSES = 64, 32, 10
STEPS, BATCH = 10, 16

# Weights, the scale and the shift of the hidden layer, weights, biases, and the two statistics.
_SHAPES = (
    (INPUTS, HIDDEN),
    (1, HIDDEN),
    (1, HIDDEN),
    (HIDDEN, CLASSES),
    (1, CLASSES),
    (1, HIDDEN),
    (1, HIDDEN),
)
_ENDS = np.cumsum([rows * columns for rows, columns in _SHAPES]).tolist()
IS_STATISTIC = np.arange(_ENDS[-1]) >= _ENDS[-3]

# The defaults of torch.
_NORM_MOMENTUM, _NORM_EPSILON = 0.1, 1e-5
_BETA_1, _BETA_2, _ADAM_EPSILON = 0.9, 0.999, 1e-8


def _layers(models: Array) -> list[Array]:
    """Return views of the layers of these models, (n, d), each (n, rows, columns)."""
    spans = zip([0, *_ENDS[:-1]], _ENDS, _SHAPES, strict=True)
    return [models[:, begin:end].reshape(-1, *shape) for begin, end, shape in spans]


def initial_model(seed: int) -> Array:
    """Return a model with random weights, (d,)."""
    rng = np.random.default_rng(seed)
    models = np.zeros((1, _ENDS[-1]), np.float32)
    first, scale, _, second, _, _, variance = _layers(models)
    first[:] = rng.uniform(-1, 1, first.shape) / np.sqrt(INPUTS)
    second[:] = rng.uniform(-1, 1, second.shape) / np.sqrt(HIDDEN)
    scale[:] = variance[:] = 1
    return models[0]


def predictions(model: Array, x: Array, batch_norm: bool) -> IntArray:
    """Return the class of each input; -1 if its scores are not finite."""
    first, scale, shift, second, bias, mean, variance = (one[0] for one in _layers(model[None]))
    hidden = x @ first
    if batch_norm:
        hidden = scale * (hidden - mean) / np.sqrt(variance + _NORM_EPSILON)
    scores = np.maximum(hidden + shift, 0) @ second + bias
    return np.where(np.isfinite(scores).all(axis=1), scores.argmax(axis=1), -1)


def gradients(models: Array, x: Array, y: IntArray, batch_norm: bool) -> Array:
    """Return the gradients of the mean cross-entropy, (n, d), for batches (n, batch, inputs).

    With ``batch_norm``, a statistic has its distance from that of the batch instead.
    """
    first, scale, shift, second, bias, mean, variance = _layers(models)
    found = np.zeros_like(models)
    d_first, d_scale, d_shift, d_second, d_bias, d_mean, d_variance = _layers(found)
    batch = y.shape[1]
    normal = x @ first
    if batch_norm:
        batch_mean = normal.mean(axis=1, keepdims=True)
        batch_variance = normal.var(axis=1, keepdims=True)
        d_mean[:] = mean - batch_mean
        d_variance[:] = variance - batch_variance * batch / (batch - 1)
        deviation = np.sqrt(batch_variance + _NORM_EPSILON)
        normal = (normal - batch_mean) / deviation
    hidden = np.maximum(scale * normal + shift, 0)
    scores = hidden @ second + bias
    odds = np.exp(scores - scores.max(axis=2, keepdims=True))
    errors = (odds / odds.sum(axis=2, keepdims=True) - (y[..., None] == np.arange(CLASSES))) / batch
    d_second[:] = hidden.swapaxes(1, 2) @ errors
    d_bias[:] = errors.sum(axis=1, keepdims=True)
    back = errors @ second.swapaxes(1, 2) * (hidden > 0)
    d_shift[:] = back.sum(axis=1, keepdims=True)
    if batch_norm:
        d_scale[:] = (back * normal).sum(axis=1, keepdims=True)
        back = (back - (d_shift + normal * d_scale) / batch) * scale / deviation
    d_first[:] = x.swapaxes(1, 2) @ back
    return found


@dataclass(frozen=True, slots=True)
class LocalTraining:
    """A site's optimizer, SGD unless it is ``adam``, and whether the model has BatchNorm."""

    rate: float
    adam: bool = False
    batch_norm: bool = False
    momentum: float = 0.0


class Sites:
    """Sites with the rows ``parts`` of the training data. Each keeps its optimizer's state."""

    def __init__(
        self, data: Dataset, parts: Sequence[IntArray], training: LocalTraining, seed: int
    ) -> None:
        self.sizes = np.array([len(part) for part in parts])
        self._x, self._y = data.train
        self._parts = parts
        self._training = training
        self._rngs = [np.random.default_rng([seed, site]) for site in range(len(parts))]
        self._moments = np.zeros((2, len(parts), _ENDS[-1]), np.float32)
        self._steps = np.zeros((len(parts), 1), np.float32)

    def train(self, sites: IntArray, start: Array) -> Array:
        """Return the models of these sites after one local training from ``start``, (n, d)."""
        training = self._training
        rates = np.where(IS_STATISTIC, _NORM_MOMENTUM, training.rate).astype(np.float32)
        rows = [self._rngs[site].choice(self._parts[site], (STEPS, BATCH)) for site in sites]
        models = start.astype(np.float32)
        for batch in np.stack(rows, axis=1):
            found = gradients(models, self._x[batch], self._y[batch], training.batch_norm)
            if training.adam:
                found = np.where(IS_STATISTIC, found, self._adam(sites, found))
            elif training.momentum:
                velocity = training.momentum * self._moments[0, sites] + found
                self._moments[0, sites] = np.where(np.abs(velocity) < 1e-30, 0, velocity)
                found = np.where(IS_STATISTIC, found, velocity)
            models -= rates * found
        return models

    def _adam(self, sites: IntArray, found: Array) -> Array:
        first, second = self._moments[:, sites]
        first += (1 - _BETA_1) * (found - first)
        second += (1 - _BETA_2) * (found * found - second)
        first[np.abs(first) < 1e-30] = 0  # subnormal numbers, as of dead units, are very slow
        self._moments[:, sites] = first, second
        self._steps[sites] += 1
        steps = self._steps[sites]
        deviation = np.sqrt(second / (1 - _BETA_2**steps))
        return first / (1 - _BETA_1**steps) / (deviation + _ADAM_EPSILON)
