"""Distributions of a simulated network's times and rates, and their counter-based random numbers.

A node's random numbers are a pure function of (seed, purpose, node, round). They do not depend on
the number of nodes or the order of calls, and no state is kept. The generator is Philox4x32-10
(Salmon, Moraes, Dror, Shaw, "Parallel random numbers: as easy as 1, 2, 3", SC 2011), computed for
many counters at once.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

import numpy as np
from numpy.typing import ArrayLike, NDArray

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.validation import check_number

Bools = NDArray[np.bool_]
Floats = NDArray[np.float64]
Ints = NDArray[np.int64]
Words = NDArray[np.uint64]

_MULTIPLIERS = np.array([[0xCD9E8D57], [0xD2511F53]], dtype=np.uint64)  # M1, M0
_WEYL = np.array([[0x9E3779B9], [0xBB67AE85]], dtype=np.uint64)
_HALF = np.uint64(32)
_LOW = np.uint64(0xFFFFFFFF)
_NUM_STEPS = 10


class Distribution(Protocol):
    """The interface of a distribution. Any object with this method can be used."""

    def draw(self, u: Floats, v: Floats) -> Floats:
        """Return one value for each pair of independent uniform numbers in (0, 1)."""


@dataclass(frozen=True, slots=True)
class Uniform:
    """The uniform distribution between ``low`` and ``high``; 0 <= low <= high."""

    low: float
    high: float

    def __post_init__(self) -> None:
        check_number("Uniform: low", self.low)
        check_number("Uniform: high", self.high, self.low)

    def draw(self, u: Floats, v: Floats) -> Floats:
        """Return one value for each number of ``u``."""
        return self.low + (self.high - self.low) * u


@dataclass(frozen=True, slots=True)
class Exponential:
    """The exponential distribution with the given mean, > 0."""

    mean: float

    def __post_init__(self) -> None:
        check_number("Exponential: mean", self.mean, above=0.0)

    def draw(self, u: Floats, v: Floats) -> Floats:
        """Return one value > 0 for each number of ``u``."""
        return -self.mean * np.log(u)


@dataclass(frozen=True, slots=True)
class LogNormal:
    """The log-normal distribution with a median (> 0) and the standard deviation of log(value).

    About 68 % of the values lie within a factor of exp(sigma) of the median.
    """

    median: float
    sigma: float

    def __post_init__(self) -> None:
        check_number("LogNormal: median", self.median, above=0.0)
        check_number("LogNormal: sigma", self.sigma)

    def draw(self, u: Floats, v: Floats) -> Floats:
        """Return one value > 0 for each pair (Box & Muller 1958)."""
        normal = np.sqrt(-2.0 * np.log(u)) * np.cos(2.0 * np.pi * v)
        return self.median * np.exp(self.sigma * normal)


@dataclass(frozen=True, slots=True)
class Choice:
    """One of ``values``, with probabilities proportional to ``weights`` (equal if empty)."""

    values: Sequence[float]
    weights: Sequence[float] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "values", tuple(self.values))
        object.__setattr__(self, "weights", tuple(self.weights) or (1.0,) * len(self.values))
        if not self.values or len(self.values) != len(self.weights):
            raise PlanError(
                f"Choice needs at least one value and one weight for each, got {len(self.values)} "
                f"values and {len(self.weights)} weights."
            )
        for value in self.values:
            check_number("Choice: values", value, infinite=True)
        for weight in self.weights:
            check_number("Choice: weights", weight)
        check_number("Choice: the sum of weights", float(sum(self.weights)), above=0.0)

    def draw(self, u: Floats, v: Floats) -> Floats:
        """Return one value for each number of ``u``."""
        # Leave out values of weight 0: rounding at the very end of (0, 1) could select one.
        possible = [(x, w) for x, w in zip(self.values, self.weights, strict=True) if w > 0]
        steps = np.cumsum([weight for _, weight in possible])
        indices = np.searchsorted(steps[:-1], u * steps[-1], side="right")
        values: Floats = np.array([value for value, _ in possible], dtype=np.float64)[indices]
        return values


def uniforms(
    seed: int, purpose: str, first: ArrayLike, second: ArrayLike = 0, third: ArrayLike = 0
) -> tuple[Floats, Floats]:
    """Return two independent uniform numbers in (0, 1) for each triple of counters.

    Parameters
    ----------
    seed, purpose : int, str
        Different seeds or purposes give independent numbers.
    first, second, third : ints from 0 to 2^32 - 1, broadcast together
        The counters, usually a node, a round or another node, and an index.

    Returns
    -------
    two float64 arrays of the broadcast shape
        Odd multiples of 2^-53: never 0, never 1.
    """
    counters = np.broadcast_arrays(first, second, third)
    shape = counters[0].shape
    words = np.zeros((4, counters[0].size), dtype=np.uint64)
    for word, counter in zip(words, counters, strict=False):
        word[:] = counter.ravel()
    bits = philox(words, _key(seed, purpose))
    # Use 52 bits: with 53, adding one half would be rounded, and the largest number would be 1.
    u, v = ((((bits[::2] << _HALF) | bits[1::2]) >> np.uint64(12)) + 0.5) * 2.0**-52
    return u.reshape(shape), v.reshape(shape)


def philox(counters: Words, key: tuple[int, int]) -> Words:
    """Return Philox4x32-10 of (4, m) counters under one key, (4, m) words below 2^32.

    The 32-bit words are stored as uint64, so that a product keeps its high half.
    """
    even, odd = counters[::2], counters[1::2]
    round_key = np.array(key, dtype=np.uint64)[:, None]
    for _ in range(_NUM_STEPS):
        # Rows reversed: (M1 * c2, M0 * c0); c0 takes the high half of the first, c1 the low half.
        product = even[::-1] * _MULTIPLIERS
        even = (product >> _HALF) ^ odd ^ round_key
        odd = product & _LOW
        round_key = (round_key + _WEYL) & _LOW
    mixed = np.empty_like(counters)
    mixed[::2], mixed[1::2] = even, odd
    return mixed


@lru_cache(maxsize=256)
def _key(seed: int, purpose: str) -> tuple[int, int]:
    digest = hashlib.sha256(f"flwr-gossip network {purpose} {seed}".encode()).digest()
    return int.from_bytes(digest[:4], "little"), int.from_bytes(digest[4:8], "little")
