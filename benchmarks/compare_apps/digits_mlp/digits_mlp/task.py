"""The model, and generated 8 x 8 pictures of seven-segment digits."""

from functools import cache

import numpy as np

HIDDEN = 1000
DIRICHLET_ALPHA = 0.5
SEGMENTS = {
    "a": np.s_[0, 1:5],
    "b": np.s_[0:4, 5],
    "c": np.s_[3:7, 5],
    "d": np.s_[6, 1:5],
    "e": np.s_[3:7, 0],
    "f": np.s_[0:4, 0],
    "g": np.s_[3, 1:5],
}
DIGITS = ["abcdef", "bc", "abdeg", "abcdg", "bcfg", "acdfg", "acdefg", "abc", "abcdefg", "abcdfg"]


@cache
def glyphs():
    """Return every digit at two positions, with shape (10, 2, 64)."""
    pictures = np.zeros((10, 8, 8), np.float32)
    for digit, segments in enumerate(DIGITS):
        for segment in segments:
            pictures[digit][SEGMENTS[segment]] = 1
    shifted = np.roll(pictures, 1, axis=2)
    return np.stack([pictures, shifted], axis=1).reshape(10, 2, 64)


def photograph(labels, rng):
    clean = glyphs()[labels, rng.integers(2, size=len(labels))]
    return clean - 0.3 + 0.2 * rng.standard_normal(clean.shape, np.float32)


@cache
def load_partition(partition_id):
    rng = np.random.default_rng([1, partition_id])
    shares = rng.dirichlet(np.full(10, DIRICHLET_ALPHA))
    labels = rng.choice(10, size=rng.integers(30, 150), p=shares)
    return photograph(labels, rng), labels


@cache
def load_test_set():
    labels = np.arange(500) % 10
    return photograph(labels, np.random.default_rng(2)), labels


def init_weights():
    rng = np.random.default_rng(0)
    return [
        rng.standard_normal((64, HIDDEN), np.float32) / 8,
        np.zeros(HIDDEN, np.float32),
        rng.standard_normal((HIDDEN, 10), np.float32) / 16,
        np.zeros(10, np.float32),
    ]


def forward(weights, x):
    w1, b1, w2, b2 = weights
    hidden = np.maximum(x @ w1 + b1, 0)
    logits = hidden @ w2 + b2
    odds = np.exp(logits - logits.max(axis=1, keepdims=True))
    return hidden, odds / odds.sum(axis=1, keepdims=True)


def cross_entropy(probs, y):
    return float(-np.log(probs[np.arange(len(y)), y] + 1e-9).mean())


def sgd_step(weights, x, y, lr):
    """Update the weights in place, and return the loss before the step."""
    w1, b1, w2, b2 = weights
    hidden, probs = forward(weights, x)
    d_logits = (probs - np.eye(10, dtype=np.float32)[y]) * (lr / len(y))
    d_hidden = (d_logits @ w2.T) * (hidden > 0)
    w2 -= hidden.T @ d_logits
    b2 -= d_logits.sum(axis=0)
    w1 -= x.T @ d_hidden
    b1 -= d_hidden.sum(axis=0)
    return cross_entropy(probs, y)
