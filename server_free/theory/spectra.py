"""The spectral gap and the consensus rate: measures of how fast a topology reaches consensus.

Classical analyses of D-SGD use the spectral gap (Lian et al. 2017, arXiv:1705.09056). The consensus
rate p is defined in Koloskova et al. 2020, arXiv:2003.10422, Assumption 4. Neither says how well
workers train together: see :func:`effective_neighbors` for that (arXiv:2301.02151).
"""

from __future__ import annotations

from functools import reduce
from math import sqrt
from typing import Any

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.topologies import Topology

from .variances import Vector, all_modes, matrices

_DENSE = 2_000
_ZERO = 1e-12


def spectral_gap(topology: Topology) -> float:
    """Return 1 - |lambda_2|, from 0 (some nodes never agree) to 1 (the exact average).

    lambda_2 is the eigenvalue of W with the second largest absolute value. For a topology of period
    p the gap is ``1 - rho(W_p ... W_1 - 11^T / n)^(1 / p)``, where rho is the spectral radius. If
    each round draws a new W, it is ``1 - sqrt(1 - consensus_rate)``. For a single node it is 1.

    It is computed in closed form if the topology has one. Otherwise it is computed from W, with
    dense matrices for small n and Lanczos or Arnoldi iterations for large n. Raises ``PlanError``
    if a W that is drawn anew each round has no closed form, or the iteration does not converge.
    """
    if topology.period is None:
        return 1.0 - sqrt(1.0 - consensus_rate(topology))
    return _shrinkage(topology, squared=False)


def consensus_rate(topology: Topology) -> float:
    """Return the largest p in 0..1 with ``E |W X - mean|^2 <= (1 - p) |X - mean|^2`` in each round.

    For a topology of period q it is the average rate of a round over the period,
    ``1 - |W_q ... W_1 - 11^T / n|_2^(2 / q)``. For a constant symmetric W it is
    ``1 - (1 - spectral_gap)^2``. Raises ``PlanError`` as :func:`spectral_gap` does.
    """
    return _shrinkage(topology, squared=True)


def _shrinkage(topology: Topology, squared: bool) -> float:
    """Return 1 minus the factor by which a round shrinks the disagreement, averaged over a period.

    It is the factor of the norm in the long run or, with ``squared``, that of the expected squared
    norm in the worst case.
    """
    modes = all_modes(topology)
    if modes is not None:
        phases = [m.energies if squared else np.abs(m.eigenvalues) for m in modes]
        # Rounding errors are set to 0, because a p-th root would magnify them.
        product = reduce(np.multiply, [np.where(values < _ZERO, 0.0, values) for values in phases])
        factor = float(product[1:].max(initial=0.0))  # the constant vector is first
    elif topology.period is None:
        raise PlanError(
            f"topology {topology.spec!r} draws a new W each round and states no modes, so its "
            "consensus rate is not known; compute effective_neighbors instead."
        )
    else:
        factor = _largest(topology, singular=squared) ** (2 if squared else 1)
    factor **= 1.0 / (topology.period or 1)
    return 0.0 if factor > 1.0 - _ZERO else 1.0 - factor  # the difference may be a rounding error


def _largest(topology: Topology, singular: bool) -> float:
    """Return the largest absolute eigenvalue or singular value of ``A = W_p ... W_1 - 11^T / n``.

    A maps the disagreement before a period to the disagreement after it.
    """
    from scipy.sparse import linalg

    n, phases = topology.num_nodes, matrices(topology)
    symmetric = topology.symmetric and len(phases) == 1  # then both are the same

    def action(x: Vector) -> Vector:
        return np.asarray(reduce(lambda y, w: w @ y, phases, x - x.mean(axis=0)))

    def transposed(x: Vector) -> Vector:
        x = np.asarray(reduce(lambda y, w: w.T @ y, reversed(phases), x))
        return np.asarray(x - x.mean(axis=0))

    start = np.random.default_rng(0).standard_normal(n)
    start -= start.mean()
    if n == 1 or _vanishes(action, start, rounds=1 if singular else 64):
        return 0.0
    if n <= _DENSE:
        dense = action(np.eye(n))
        if singular or symmetric:
            return float(np.linalg.norm(dense, 2))
        return float(np.abs(np.linalg.eigvals(dense)).max())
    operator = linalg.LinearOperator((n, n), matvec=action, rmatvec=transposed, dtype=np.float64)
    # With 60 Lanczos vectors instead of the usual 20, trees need twenty times fewer steps.
    settings: dict[str, Any] = {"k": 1, "ncv": 60, "maxiter": 200, "tol": 1e-9, "v0": start}
    try:
        if symmetric:
            values = linalg.eigsh(operator, return_eigenvectors=False, **settings)
        elif singular:
            values = linalg.svds(operator, return_singular_vectors=False, **settings)
        else:
            values = linalg.eigs(operator, return_eigenvectors=False, **settings)
    except linalg.ArpackNoConvergence as error:
        raise PlanError(
            f"the largest eigenvalue of {n} nodes did not converge, because the spectral gap is "
            "too close to 0. Compute effective_neighbors instead."
        ) from error
    return float(np.abs(values).max())


def _vanishes(action: Any, x: Vector, rounds: int) -> bool:
    """Return whether a power of a map up to ``rounds`` is 0, tested on a random vector.

    Eigenvalue solvers fail for such a map: rounding turns its zero eigenvalues into values of size
    eps^(1 / power).
    """
    for _ in range(rounds):
        old_norm, x = np.linalg.norm(x), action(x)
        if np.linalg.norm(x) < _ZERO * old_norm:
            return True
        x = x / np.linalg.norm(x)
    return False
