"""Backward compatibility for the old arguments ``method``, ``seed`` and ``mode`` of ``theory``.

``@old_arguments`` redirects a call with such an argument to the function of the same name here.
``mode`` is old only in :mod:`~.quadratics`. The methods that only these arguments select, Monte
Carlo walks and the exact covariance, are here too. n_W is the effective number of neighbors, and
gamma the memory decay.
"""

from __future__ import annotations

from functools import partial
from math import ceil, log, sqrt

import numpy as np

from flwr_gossip.server_free.compat.arguments import old_form
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.validation import check_number
from flwr_gossip.server_free.topologies import Topology

from . import neighbors, quadratics, variances
from .variances import DENSE_LIMIT, Estimate, Matrix, Mode, Variance

_METHODS = ("auto", "spectrum", "lyapunov", "probes", "monte-carlo")
_NUM_WALKS = 64
_COVARIANCE_LIMIT = 1_000


@old_form
def noise_variance(topology: Topology, mode: Mode, method: str, seed: int) -> Variance:
    """Return the variance as ``method`` computes it; ``PlanError`` if it does not apply."""
    variances.check_mode(mode)
    if method not in _METHODS:
        raise PlanError(f"method must be one of {', '.join(_METHODS)}, got {method!r}.")
    is_dense = topology.period is not None and topology.num_nodes <= DENSE_LIMIT
    if method == "auto":
        return variances.choose_variance(topology, mode, seed)
    if method == "monte-carlo":
        return Variance(topology.num_nodes, partial(_walk, topology, mode, seed))
    if method == "probes" and mode == "mean":
        return variances.probed_variance(topology, seed=seed)
    if method == "lyapunov" and is_dense:
        return variances.product_variance(topology, mode)
    if method == "spectrum":
        if closed := variances.closed_variance(topology, mode):
            return closed
        if is_dense and topology.period == 1 and topology.symmetric:
            return variances.symmetric_variance(topology, mode)
    raise PlanError(
        f"method is {method!r}, which cannot compute mode {mode!r} for {topology.spec!r} with "
        f"{topology.num_nodes} nodes. Leave method out."
    )


@old_form
def effective_neighbors_estimate(
    topology: Topology | Variance, gamma: float, mode: Mode, method: str, seed: int
) -> Estimate:
    """Return n_W(gamma) with its error, as ``method`` computes it."""
    if isinstance(topology, Topology):
        topology = noise_variance(topology, mode, method, seed)
    return neighbors.effective_neighbors_estimate(topology, gamma)


@old_form
def effective_neighbors(
    topology: Topology | Variance, gamma: float, mode: Mode, method: str, seed: int
) -> float:
    """Return n_W(gamma), as ``method`` computes it."""
    return effective_neighbors_estimate(topology, gamma, mode, method, seed).value


@old_form
def quadratic_rate(
    topology: Topology | Variance,
    noise_ratio: float,
    learning_rate: float,
    method: str,
    mode: Mode | None,
) -> float:
    """Return the rate from the fixed point with this mode, or from the exact covariance."""
    if method == "fixed-point":
        return quadratics.quadratic_rate(_in_mode(topology, mode), noise_ratio, learning_rate)
    if method != "covariance" or not isinstance(topology, Topology):
        raise PlanError(
            f"method must be 'fixed-point' or, given a topology, 'covariance', got {method!r}."
        )
    check_number("noise_ratio", noise_ratio, 1.0)
    check_number("learning_rate", learning_rate, above=0.0)
    noise = (noise_ratio - 1.0) * learning_rate**2
    radius = _covariance_radius(topology, (1.0 - learning_rate) ** 2, noise)
    return float(1.0 - radius ** (1.0 / (topology.period or 1)))


@old_form
def best_learning_rate(
    topology: Topology | Variance, noise_ratio: float, mode: Mode | None
) -> float:
    """Return the best learning rate for the mean or the worst node."""
    return quadratics.best_learning_rate(_in_mode(topology, mode), noise_ratio)


@old_form
def best_rate(topology: Topology | Variance, noise_ratio: float, mode: Mode | None) -> float:
    """Return the best rate for the mean or the worst node."""
    return quadratics.best_rate(_in_mode(topology, mode), noise_ratio)


def _in_mode(topology: Topology | Variance, mode: Mode | None) -> Topology | Variance:
    if mode and isinstance(topology, Topology):
        return variances.noise_variance(topology, mode)
    return topology


def _walk(topology: Topology, mode: Mode, seed: int, gamma: float) -> Estimate:
    """Measure Var z on simulated walks, for about ten times their memory."""
    phases = variances.matrices(topology)
    warm_up = ceil(log(1e-6) / log(gamma)) if gamma > 0 else 0
    measured = ceil(ceil(10 / (1.0 - gamma)) / len(phases)) * len(phases)
    rng = np.random.default_rng(seed)
    z = np.zeros((topology.num_nodes, _NUM_WALKS))
    squares = np.zeros_like(z)
    for step in range(warm_up + measured):
        z = phases[step % len(phases)] @ (sqrt(gamma) * z + rng.standard_normal(z.shape))
        if step >= warm_up:
            squares += z**2 / measured
    walks = squares.mean(axis=0) if mode == "mean" else squares[squares.mean(axis=1).argmax()]
    value = float(walks.mean())
    return Estimate(value, float(walks.std(ddof=1)) / sqrt(_NUM_WALKS) / value, "monte-carlo")


def _covariance_radius(topology: Topology, keep: float, noise: float) -> float:
    """Return the spectral radius of ``C <- W (keep C + noise diag C) W^T`` over a period."""
    from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigs

    n = topology.num_nodes
    modes = variances.all_modes(topology)
    if modes is not None and all(m.vertex_transitive for m in modes):
        # C is diagonal in the basis of the modes, and equal modes need only one entry.
        stacked = np.stack([m.energies for m in modes]).clip(max=1.0).round(15)
        energies, counts = np.unique(stacked, axis=1, return_counts=True)
        start = np.ones(len(counts))

        def period(c: Matrix) -> Matrix:
            for energy in energies:
                c = energy * (keep * c + noise * (counts @ c) / n)
            return c

    elif topology.period is not None and n <= _COVARIANCE_LIMIT:
        phases = variances.matrices(topology)
        start = np.eye(n).ravel()

        def period(c: Matrix) -> Matrix:
            c = c.reshape(n, n)
            for w in phases:
                c = (w @ (w @ (keep * c + noise * np.diag(c.diagonal()))).T).T
            return c.ravel()

    else:
        raise PlanError(
            f"method 'covariance' needs equivalent nodes, or a period and at most "
            f"{_COVARIANCE_LIMIT} nodes; {topology.spec!r} has neither. Leave method out."
        )
    if not period(start).any():
        return 0.0
    if start.size <= 64:
        return float(np.abs(np.linalg.eigvals([period(unit) for unit in np.eye(start.size)])).max())
    operator = LinearOperator((start.size,) * 2, lambda c: period(c.ravel()), dtype=np.float64)
    try:
        return float(abs(eigs(operator, k=1, v0=start, tol=1e-10, return_eigenvectors=False)[0]))
    except ArpackNoConvergence as error:
        raise PlanError("method 'covariance' did not converge. Leave method out.") from error
