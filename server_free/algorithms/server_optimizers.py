"""Flower's server optimizers, whose step each node takes itself after an exact average.

T.-M. H. Hsu, H. Qi, M. Brown, arXiv:1909.06335 (FedAvgM), and S. Reddi et al., "Adaptive Federated
Optimization", ICLR 2021, arXiv:2003.00295. The formulas are those of Flower's strategies, with the
model x from which a round began, and d = mean - x. All slots have the same state.

Only ``serverless`` uses these classes. They are not in its folder because stored plans refer to
them by the path of this module.

Given Flower's ``FedAvgM``, ``FedAdam``, ``FedYogi`` or ``FedAdagrad``, of either API,
``serverless`` has the nodes take the step with the class of the same name in this file. The result
of the step is the model that is trained next, evaluated and saved. For a subclass that overrides a
method, Flower's own code takes the step in the ServerApp instead, which costs the server two models
in each round. So it is in a further ``start`` of the same strategy object, which has got the nodes'
moments at the end of its first run. With a checkpoint, the nodes always take the step.

If the project reads every round's model, the ServerApp gets the compressed mean and takes the same
step. Once it has missed a step, it lacks the moments, and gets whole models.

The ServerApp's model reaches the nodes uncompressed. Its optimizer would mistake a rounding error
in that model for a part of the next d, and an adaptive step can be much larger than d.

All nodes need the same exact average. So topologies other than "complete", ``weighting="equal"``,
``robust`` and ``max_staleness`` are refused, and so is the vectorized simulation. The only codecs
that work are "update:...", whose errors are small compared with d. A secure sum rounds all numbers
of an array to the same grid instead, so it works only with FedAvgM, which is linear in d.

If the nodes take the step, these points matter in a comparison with Flower:

- As in Flower, all arrays take the step, which can make a variance of BatchNorm negative. The run
  then warns; ``roles={"*.running_*": "statistics"}`` only averages these arrays. Unlike in Flower,
  arrays that no training changes keep their bits. With a codec, the roles are guessed as in
  ``Gossip``, and only weights take the step.
- Arrays have the dtype of the replies. With NumPy 2, Flower's FedAdam turns float32 into float64.
- Your callbacks may change the hyperparameters, and read the optimizer's copy of the model. Until
  the run ends, they can neither read nor change the moments, nor change the model.
- Sums are added in another order than at a server. With Flower's default ``tau=1e-9``, the adaptive
  optimizers can amplify this rounding, as they do between two runs of Flower whose replies arrive
  in different orders.

The state is x and the moments: two models' worth for FedAvgM, and three for the others. Each node
stores it at its own peer in every round, which needs that much more memory. A node that was active
in the previous round fetches only the average. A node that is newly sampled, or returns, also
fetches the state from any node of the previous round. No codec compresses that state.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from math import sqrt
from typing import ClassVar, Self

import numpy as np

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Array, Roles
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import sanitize

from .algorithm import START, Algorithm, State, Vector

Moments = dict[str, Model]
"""The state of an optimizer: a model for each name in ``Algorithm.own``."""


class ServerOptimizer(Algorithm):
    """Base class that carries the optimizer's state unchanged through a local update.

    The clients of ``serverless`` call :meth:`step` after mixing, in :mod:`.server_step`.
    """

    own: ClassVar[tuple[str, ...]] = (START, "server-momentum")
    steps_after_mixing: ClassVar[bool] = True

    def init(self, model: Vector) -> State:
        """Return the state with moments of zero."""
        return State(model, own=dict.fromkeys(self.own, 0.0 * model) | {START: model})

    def before_training(self, state: State) -> tuple[Vector, Mapping[str, Vector]]:
        """Train from x, and keep the state."""
        return state.model, state.own

    def after_training(self, trained: Vector, kept: Mapping[str, Vector]) -> State:
        """Publish the trained model."""
        return State(trained, own=kept)

    def with_settings(self, settings: Mapping[str, float]) -> Self:
        """Return the optimizer with the ``settings`` of an order, or itself if there are none."""
        if not settings:
            return self
        if settings.keys() != vars(self).keys():
            name, given = type(self).__name__, sanitize(repr(list(settings)))
            raise PlanError(f"the settings of {name} must be {list(vars(self))}, got {given}.")
        return type(self)(**settings)

    def first_moments(self, weights: Model) -> Moments:
        """Return the state before any step."""
        zeros: Model = {name: np.zeros_like(array) for name, array in weights.items()}
        return dict.fromkeys(self.own, zeros) | {START: weights}

    def step_model(self, round: int, mean: Model, state: Moments, roles: Roles) -> Moments:
        """Return the state after the step towards the ``mean`` of all its arrays."""
        new_state = {key: dict(state[key]) for key in self.own}
        for name, array in mean.items():
            if roles.is_unchanged(name, array) and roles.is_unchanged(name, state[START][name]):
                continue  # a constant
            wide = np.result_type(array, np.float32)
            inputs = (np.asarray(a, wide) for a in (array, *(state[key][name] for key in self.own)))
            for key, stepped in zip(self.own, self.step(round, *inputs), strict=True):
                new_state[key][name] = np.asarray(stepped, array.dtype)
        return dict(new_state)

    @abstractmethod
    def step(self, round: int, mean: Array, *state: Array) -> tuple[Array, ...]:
        """Return one array's state after ``round``. Both states are in the order of ``own``."""


@dataclass(frozen=True)
class FedAvgM(ServerOptimizer):
    """m <- server_momentum m + d, and x <- x + server_learning_rate m."""

    server_learning_rate: float
    server_momentum: float

    def step(self, round: int, mean: Array, *state: Array) -> tuple[Array, ...]:
        """Return x and m."""
        x, m = state
        if self.server_momentum <= 0:  # Flower keeps m for the next round that has momentum
            return x + self.server_learning_rate * (mean - x), m
        m = self.server_momentum * m + (mean - x)
        return x + self.server_learning_rate * m, m


@dataclass(frozen=True)
class FedAdagrad(ServerOptimizer):
    """m <- beta_1 m + (1 - beta_1) d, v <- v + d^2, and x <- x + eta m / (sqrt(v) + tau)."""

    eta: float
    tau: float
    beta_1: float
    beta_2: float

    # "server-scale" is sqrt(v), since v itself would underflow in half precision.
    own: ClassVar[tuple[str, ...]] = (*ServerOptimizer.own, "server-scale")

    def step(self, round: int, mean: Array, *state: Array) -> tuple[Array, ...]:
        """Return x, m and sqrt(v)."""
        x, m, scale = state
        delta = mean - x
        m = self.beta_1 * m + (1 - self.beta_1) * delta
        scale = np.sqrt(self._second_moment(scale**2, delta**2))
        return x + self._rate(round) * m / (scale + self.tau), m, scale

    def _second_moment(self, v: Array, square: Array) -> Array:
        return np.asarray(v + square)

    def _rate(self, round: int) -> float:
        return self.eta


class FedYogi(FedAdagrad):
    """Like FedAdagrad, with v <- v - (1 - beta_2) d^2 sign(v - d^2)."""

    def _second_moment(self, v: Array, square: Array) -> Array:
        return np.asarray(v - (1 - self.beta_2) * square * np.sign(v - square))


class FedAdam(FedAdagrad):
    """Like FedAdagrad, with v <- beta_2 v + (1 - beta_2) d^2, and a bias correction of eta."""

    def _second_moment(self, v: Array, square: Array) -> Array:
        return np.asarray(self.beta_2 * v + (1 - self.beta_2) * square)

    def _rate(self, round: int) -> float:
        # As in Flower, rounds without a step count too, and the first exponent is 2.
        return self.eta * sqrt(1 - self.beta_2 ** (round + 1)) / (1 - self.beta_1 ** (round + 1))
