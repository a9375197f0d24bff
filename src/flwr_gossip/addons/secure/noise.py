"""Central differential privacy without a trusted server: each member adds a share of the noise.

The *members* are the nodes of one secure sum (secure aggregation), and a *body* is the integer
vector that a member adds. With the clipping norm C, the noise multiplier m, and g members that have
trained models h from z::

    share = m C / sqrt(g - 1)
    step  = g (C + 9.5 share) / (2^31 - 1 - g)
    body  = (h - z, clipped to the norm C) / step, rounded toward zero
            + (a Gaussian of deviation share) / step, rounded
    z    <- z + step * (sum of the bodies) / g

A share is drawn for the roster of one attempt, and only the sum of that whole roster can be read.
So dropouts never thin the noise. Without the share of any one member, who may collude or add none,
it still has the deviation m C. The sum never overflows, since no draw exceeds 9.5 deviations.

Differences from a run with Flower's server:

- All sites have the same weight, and a failure does not discard the round.
- The noise comes before a server optimizer's step.
- Integer arrays keep their initial values. So do those that you name, as in
  ``roles={"backbone.*": "constants"}``.
- If you write ``secure=True``, train metrics stay at the sites, unless the strategy has a function
  for them or you set ``site_metrics=True``.

Arrays
------
All floating-point arrays are clipped together and get noise, as with Flower. That includes the
statistics of BatchNorm, each copy of a tied array, and frozen arrays: whether a training has
changed an array depends on the data. :class:`.SharedNoise` names the exceptions.

What is proven
--------------
Suppose that the draws are exact Gaussians, that the masks hide all but the sum, and that at most
one member colludes. Then a sum is as private as one Gaussian mechanism with the multiplier m for
adding or removing a site, and m / 2 for replacing its data. Who takes part is public, so a removed
site is one whose update is zero.

- Rounding toward zero never lengthens an update, so it adds nothing to the sensitivity.
- Each share is rounded by itself. The sum of k rounded Gaussians is nearly distributed as their
  sum plus k - 1 uniform numbers, rounded once, which is post-processing. Their Fourier series
  differ by terms of the order exp(-pi^2 s^2 / 2) for a share of s steps. From m = 0.01 on, s is
  above 80, which makes that less than 1e-10000. A smaller m counts as no noise.

What is not
-----------
The draws are not exact. They are Box-Muller transforms, in double precision, of 128 bits for each
pair of numbers. The bits are AES-256-CTR under a key that the operating system draws for each
share; no seed has a say in it. Epsilon and delta leave out two effects of the transform:

- The tails end at 9.5 deviations, which an exact pair exceeds with a probability of 3e-20. They
  are also grainy from about 8 deviations on.
- Each draw has an error in its last bits. Known attacks on floating-point noise read those bits,
  and the step is over a million times coarser. But we have no proof that the rest is harmless.

Epsilon covers the models. It does not cover metrics, the time that a training takes, or whether
it fails.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
from cryptography.hazmat.primitives.ciphers import CipherContext

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.messages import ADD_OR_REMOVE, REPLACE, Mechanism
from flwr_gossip.server_free.sections.secure_sums import SharedNoise

from .codings import WIDE, Floats, Rounded
from .masks import SECRET_BYTES, Body, stream_of
from .updates import Scale, StartModel, changes

DELTA = 1e-5
"""The delta at which the epsilon of shared noise is reported."""

TAIL = 9.5
"""No result of :func:`gaussians` is larger: sqrt(-2 ln 2^-65) is 9.493."""

_MIN_MULTIPLIER = 0.01

_MARGIN = 1 - 2.0**-30  # for the rounding errors of a norm


@dataclass(frozen=True, slots=True)
class NoisyBodies:
    """Encodes and decodes the noisy updates of ``size`` members that have trained from ``base``."""

    base: StartModel
    noise: SharedNoise
    size: int

    @property
    def share(self) -> float:
        """The standard deviation of one member's noise."""
        return self.noise.multiplier * self.noise.clipping_norm / math.sqrt(self.size - 1)

    @property
    def step(self) -> float:
        """The unit of the integers. It depends on nobody's data."""
        bound = self.size * (self.noise.clipping_norm + TAIL * self.share)
        return bound / (2.0 ** (WIDE - 1) - 1 - self.size)

    @property
    def scale(self) -> Scale:
        """The quantization of the updates."""
        codings = {
            name: Rounded(self.step, array.nbytes // array.real.itemsize)
            for name, array in self.base.model.items()
            if name not in self.noise.unchanged
        }
        return Scale(codings, {}, frozenset())

    def body(self, trained: Model | None, key: bytes) -> Body:
        """Return a member's clipped update with the noise of a :func:`noise_key`.

        A member that has not trained adds zeros.
        """
        scale, step, stream = self.scale, self.step, stream_of(key)
        lengths, slices = scale.places()
        ring = np.zeros(lengths.get(WIDE, 0), np.int32)
        if trained is not None:
            factor = self._clipping_factor(trained, scale.codings)
            for name, span, block in self._changes(trained, scale.codings):
                integers = np.rint(gaussians(stream, block.size) * (self.share / step))
                if factor:  # else the block may have infinities
                    integers += np.trunc(block * factor / step)
                ring[slices[name]][span] = integers
        return (ring.view(np.uint32),) if lengths else ()

    def mean(self, total: Body) -> Model:
        """Return the mean model from the sum of the bodies."""
        mean = self.base.mean(total, self.size, self.scale)
        for name in mean.keys() & set(self.noise.variances):
            mean[name] = np.where(mean[name] > 0, mean[name], self.base.model[name])
        return mean

    def _clipping_factor(self, trained: Model, names: Iterable[str]) -> float:
        """Return the factor for an update; 0 if it is too large to have a norm."""
        limit = self.noise.clipping_norm
        with np.errstate(over="ignore", invalid="ignore"):
            blocks = (block / limit for _, _, block in self._changes(trained, names))
            norm = math.hypot(*(math.sqrt(np.square(block).sum()) for block in blocks))
        return _MARGIN / max(norm, 1.0) if math.isfinite(norm) else 0.0

    def _changes(self, trained: Model, names: Iterable[str]) -> Iterator[tuple[str, slice, Floats]]:
        for name in names:
            for span, block in changes(trained[name], self.base.model[name]):
                yield name, span, block


def noise_key() -> bytes:
    """Return the key for one share of one attempt."""
    return os.urandom(SECRET_BYTES)


def gaussians(stream: CipherContext, count: int) -> Floats:
    """Return the next standard normal numbers of a stream."""
    words = np.frombuffer(stream.update(bytes(16 * -(-count // 2))), "<u8").reshape(2, -1)
    radius = np.sqrt(-2 * np.log((words[0] + 0.5) * 2.0**-64))
    angle = words[1] * (2 * math.pi * 2.0**-64)
    return np.concatenate([radius * np.cos(angle), radius * np.sin(angle)])[:count]


def multipliers(noise: SharedNoise) -> dict[Mechanism, float]:
    """Return relation -> the deviation of the noise in a sum, divided by its sensitivity."""
    multiplier = noise.multiplier if noise.multiplier >= _MIN_MULTIPLIER else 0.0
    return {ADD_OR_REMOVE: multiplier, REPLACE: multiplier / 2}


def epsilon_of(sums: Mapping[float, int]) -> float:
    """Return the epsilon of several sums, from multiplier -> the number of sums with it."""
    if 0 in sums:
        return math.inf
    squares = (count / multiplier**2 for multiplier, count in sums.items())
    return gaussian_epsilon(math.sqrt(sum(squares)), DELTA)


def gaussian_epsilon(mu: float, delta: float) -> float:
    """Return the epsilon of Gaussian mechanisms; ``mu`` squared adds up 1 / multiplier squared.

    Together they are one such mechanism, whose delta is exactly
    ``Phi(mu / 2 - epsilon / mu) - exp(epsilon) Phi(-mu / 2 - epsilon / mu)``. That gives a smaller
    epsilon than an accountant with Renyi divergences, such as Flower's.
    """

    def delta_at(epsilon: float) -> float:
        first, second = (_phi(sign * mu / 2 - epsilon / mu) for sign in (1, -1))
        # Without the second term, which floats cannot hold then, it is still an upper bound.
        return first - math.exp(epsilon) * second if second > 1e-300 and epsilon < 700 else first

    if not mu:
        return 0.0
    low, high = 0.0, mu * (mu / 2 + math.sqrt(-2 * math.log(delta)))
    for _ in range(50):
        middle = (low + high) / 2
        if delta_at(middle) > delta:
            low = middle
        else:
            high = middle
    return high


def _phi(x: float) -> float:
    return math.erfc(-x / math.sqrt(2)) / 2
