"""Exact expected errors of D-SGD and Teleportation on quadratics, for every round.

Node i minimizes ``f_i(x) = 1/2 |x - b_i|^2``. Its gradients have noise of total variance sigma2,
the optima differ by ``zeta2 = (1/n) sum_i |b_i - mean b|^2``, and all nodes start at the same x0. A
round is ``h = x - eta (x - b_i + noise)``, then ``x <- W h``. Errors are those of the mixed models.

The methods differ in the effect of the heterogeneity zeta2 (a *mode* is an eigenvector of W):

- In gossip (Lian et al. 2017, arXiv:1705.09056) a slot always has the same node, and its difference
  from the mean adds up. This *drift* is of order ``eta^2 zeta2 / (1 - mu)^2`` in each mode mu of W.
- In Teleportation (Takezawa & Stich, ICLR 2025, arXiv:2501.15259, Algorithm 1) a slot has another
  node each round. The differences act as *noise* of order ``eta^2 zeta2 / (1 - mu^2)``. Their mean
  over the k slots has the factor ``1 - (k-1)/(n-1)``, because nodes are drawn without replacement.

Expected values are taken over the noise, the draws, and a random assignment of optima to nodes.
They are exact unless :func:`response` needs random probes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypedDict, Unpack

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.validation import check_int, check_number
from flwr_gossip.server_free.topologies import Topology

from .responses import Response, response
from .variances import Counts, Vector


@dataclass(frozen=True, slots=True)
class Moments:
    """Expected squared distances after each round, (T + 1,) float64 each; entry 0 is the start.

    Parameters
    ----------
    errors : (T + 1,) float64
        ``(1/k) sum_s E |x_s - x*|^2`` over the slots, where x* is the mean of all optima.
    mean_errors : (T + 1,) float64
        ``E |mean x - x*|^2`` of the global model. It does not depend on W.
    """

    errors: Vector
    mean_errors: Vector

    @property
    def consensus_distances(self) -> Vector:
        """Return ``(1/k) sum_s E |x_s - mean x|^2``, (T + 1,) float64."""
        return self.errors - self.mean_errors


class Quadratics(TypedDict, total=False):
    """Optional settings of the functions below; :func:`gossip_moments` describes them."""

    sigma2: float
    zeta2: float
    start: float


@dataclass(frozen=True, slots=True)
class Problem:
    """The quadratics and the method: everything but the learning rate that the errors depend on.

    :func:`rounds_to_reach` describes the fields.
    """

    topology: Topology
    num_nodes: int | None = None
    sigma2: float = 1.0
    zeta2: float = 1.0
    start: float = 10.0

    def __post_init__(self) -> None:
        for name in ("sigma2", "zeta2", "start"):
            check_number(name, getattr(self, name))
        slots = self.topology.num_nodes
        if self.num_nodes is not None and check_int("num_nodes", self.num_nodes) < slots:
            raise PlanError(
                f"the topology must have between 1 and {self.num_nodes} slots, got {slots}: there "
                f"cannot be more slots than nodes (num_nodes is {self.num_nodes})."
            )

    def mean_errors(self, rounds: Counts, rates: Vector) -> Vector:
        """Return the expected squared error of the mean model, (R, L)."""
        slots = self.topology.num_nodes
        # In gossip all nodes take part, and their differences add up to 0: zeta2 has no influence.
        num_idle = (self.num_nodes or slots) - slots
        variance = self.sigma2 + self.zeta2 * num_idle / max(1, (self.num_nodes or slots) - 1)
        decay = (1.0 - rates) ** (2 * rounds[:, None])
        noise = rates / (2.0 - rates) * (1.0 - decay)  # eta^2 (1 + (1 - eta)^2 + ...)
        return np.asarray(self.start * decay + noise * variance / slots)

    def errors(self, responds: Response, rounds: Counts, rates: Vector) -> Vector:
        """Return the expected squared error of a slot, (R, L), of rounds (R,) and rates (L,)."""
        nodes = self.num_nodes or self.topology.num_nodes
        # All modes together have n zeta2. It is divided among n - 1 of them, because the
        # differences have no part in the mean.
        spread = self.zeta2 * nodes / max(1, nodes - 1)
        mean, noise = self.mean_errors(rounds, rates), responds.noise(rounds, rates)
        if self.num_nodes is not None:
            return mean + (self.sigma2 + spread) * noise
        return mean + self.sigma2 * noise + spread * responds.drift(rounds, rates)

    def moments(self, learning_rate: float, num_rounds: int) -> Moments:
        """Return the moments of rounds 0..num_rounds."""
        num_rounds = check_int("num_rounds", num_rounds, minimum=0)
        check_learning_rate(learning_rate)
        rounds, rates = np.arange(num_rounds + 1), np.array([learning_rate], np.float64)
        errors = self.errors(response(self.topology, num_rounds), rounds, rates)
        return Moments(errors[:, 0], self.mean_errors(rounds, rates)[:, 0])


def check_learning_rate(learning_rate: float) -> None:
    """Raise ``PlanError`` unless the iteration converges with this rate."""
    if not 0.0 < learning_rate < 2.0:
        raise PlanError(
            f"learning_rate must be above 0 and below 2, got {learning_rate}: outside this range, "
            "the iteration diverges on f(x) = 1/2 |x - b|^2."
        )


def gossip_moments(
    topology: Topology, learning_rate: float, num_rounds: int, **quadratics: Unpack[Quadratics]
) -> Moments:
    """Return the exact expected errors of D-SGD over ``topology`` for rounds 0..num_rounds.

    Parameters
    ----------
    topology : Topology
        Over the n nodes.
    learning_rate : float
        eta, constant, between 0 and 2.

    Other Parameters
    ----------------
    sigma2 : float (default: 1.0)
        Expected squared norm of the gradient noise of one node in one round.
    zeta2 : float (default: 1.0)
        Mean squared distance of the nodes' optima from their mean. The differences are isotropic
        and assigned to the nodes at random.
    start : float (default: 10.0)
        Squared distance of x0 from the mean of the optima.

    Raises
    ------
    PlanError
        If a value is out of range, and as in :func:`response`.
    """
    return Problem(topology, **quadratics).moments(learning_rate, num_rounds)


def teleportation_moments(
    topology: Topology,
    num_nodes: int,
    learning_rate: float,
    num_rounds: int,
    **quadratics: Unpack[Quadratics],
) -> Moments:
    """Return the exact expected errors of Teleportation with ``num_nodes`` nodes.

    ``topology`` is over the k slots, and k is at most ``num_nodes``. The other parameters are those
    of :func:`gossip_moments`.
    """
    return Problem(topology, num_nodes, **quadratics).moments(learning_rate, num_rounds)


def gossip_errors(
    topology: Topology, learning_rate: float, num_rounds: int, **quadratics: Unpack[Quadratics]
) -> Vector:
    """Return the ``errors`` of :func:`gossip_moments`, (num_rounds + 1,) float64."""
    return Problem(topology, **quadratics).moments(learning_rate, num_rounds).errors


def teleportation_errors(
    topology: Topology,
    num_nodes: int,
    learning_rate: float,
    num_rounds: int,
    **quadratics: Unpack[Quadratics],
) -> Vector:
    """Return the ``errors`` of :func:`teleportation_moments`, (num_rounds + 1,) float64."""
    return Problem(topology, num_nodes, **quadratics).moments(learning_rate, num_rounds).errors
