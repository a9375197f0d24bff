"""Fit gamma, the memory decay of a training, to measured losses.

Gamma states how long a model remembers old gradients, and determines a topology's effective number
of neighbors n_W. The method is from Vogels, Hendrikx & Jaggi, "Beyond spectral gap (extended)",
arXiv:2301.02151, Section 5. A complete graph of n workers has n effective neighbors for every
gamma. So the losses of complete graphs of 1, 2, 4, 8, ... workers give a curve loss(n_W). Gamma is
chosen such that the losses of other topologies lie on this curve at their n_W(gamma). The same
gamma then predicts topologies that were not trained.
"""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import exp, isfinite, log

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.topologies import Topology

from .neighbors import effective_neighbors
from .variances import Mode, Vector, noise_variance

_GRID = 200
_LONGEST = log(1e5)  # gamma up to 1 - 1e-5
_EDGE = 1e-3
_SAME = 1e-9


@dataclass(frozen=True, slots=True)
class Fitted:
    """The measured and the predicted loss of one topology.

    Parameters
    ----------
    topology : Topology
    loss : float
        The measured loss.
    neighbors : float
        The effective number of neighbors, n_W(gamma).
    predicted : float
        The interpolated loss of a complete graph with this number of workers.
    """

    topology: Topology
    loss: float
    neighbors: float
    predicted: float


@dataclass(frozen=True, slots=True)
class Calibration:
    """The result of :func:`fit_gamma`.

    Parameters
    ----------
    gamma : float
        The decay for which n_W explains the losses best.
    residual : float
        Root mean square of predicted minus measured losses, in the unit of the losses.
    topologies : tuple of Fitted
        One entry for each topology, in the order given.
    """

    gamma: float
    residual: float
    topologies: tuple[Fitted, ...]


def fit_gamma(
    complete_losses: Mapping[int, float],
    losses: Mapping[Topology, float] | Sequence[tuple[Topology, float]],
    mode: Mode = "mean",
) -> Calibration:
    """Return the gamma in (0, 1) at which the topologies' losses lie on the complete graphs' curve.

    Parameters
    ----------
    complete_losses : mapping of int to float
        Number of workers -> loss, for two or more complete graphs; 1 means training alone. Model,
        data, learning rate and number of steps must be the same as for ``losses``. Any constant
        learning rate will do.
    losses : mapping of Topology to float, or (topology, loss) pairs
        At least one topology whose n_W depends on gamma (not "complete", not "alone").
    mode : "mean" or "worst" (default: "mean")
        As in :func:`effective_neighbors`.

    Raises
    ------
    PlanError
        If there are too few losses, a loss is not finite or a number of workers is below 1; if the
        losses do not determine gamma; or if the result lies outside the curve.

    Notes
    -----
    Gamma minimizes the squared differences of the losses. The curve is a monotone interpolation
    (PCHIP) in log n. A ``UserWarning`` is issued if the curve rises and falls, because the losses
    are noisy or the learning rate is too low for averaging to matter, and if gamma is 0 or 1.
    """
    from scipy.interpolate import PchipInterpolator
    from scipy.optimize import minimize_scalar

    pairs = list(losses.items()) if isinstance(losses, Mapping) else list(losses)
    _check(complete_losses, pairs)
    workers, values = zip(*sorted(complete_losses.items()), strict=True)
    steps = np.diff(values)
    if steps.max() > 0 > steps.min():
        warnings.warn(
            f"complete_losses {dict(zip(workers, values, strict=True))} rise and fall with the "
            "number of workers, so gamma is uncertain: average over more seeds.",
            stacklevel=2,
        )
    curve = PchipInterpolator(np.log(workers), np.asarray(values, dtype=np.float64))
    measured = np.array([loss for _, loss in pairs])
    variances = [noise_variance(topology, mode) for topology, _ in pairs]

    def fitted(time: float) -> tuple[Vector, Vector]:
        """Return n_W at gamma = 1 - exp(-time), and the losses there, constant beyond the ends."""
        neighbors = np.array([effective_neighbors(v, 1.0 - exp(-time)) for v in variances])
        return neighbors, curve(np.log(np.clip(neighbors, workers[0], workers[-1])))

    def squares(time: float) -> float:
        return float(np.square(fitted(time)[1] - measured).sum())

    # Search a grid, then between its points.
    step = _LONGEST / _GRID
    grid = [squares(step * i) for i in range(_GRID + 1)]
    if max(grid) - min(grid) <= _SAME * max(max(grid), 1e-300):
        raise PlanError(
            "losses do not determine gamma: every value fits equally well. Give the loss of a "
            "topology between 'alone' and 'complete', such as a ring, and of complete graphs up to "
            "its number of nodes, whose losses must differ."
        )
    best = step * int(np.argmin(grid))
    bounds = max(best - step, 0.0), min(best + step, _LONGEST)
    optimum = minimize_scalar(squares, bounds=bounds, method="bounded", options={"xatol": 1e-9})
    time = float(optimum.x)
    if not _EDGE < time < _LONGEST - _EDGE:
        warnings.warn(
            f"gamma is {1.0 - exp(-time):.6g}, which is at the end of the searched range: no gamma "
            "explains these losses.",
            stacklevel=2,
        )
    neighbors, predicted = fitted(time)
    for (topology, _), n in zip(pairs, neighbors, strict=True):
        if not workers[0] * (1 - _SAME) <= n <= workers[-1] * (1 + _SAME):
            raise PlanError(
                f"topology {topology.spec!r} has {n:.3g} effective neighbors at this gamma, but "
                f"complete_losses covers {workers[0]:g} to {workers[-1]:g} workers; add the "
                f"losses of complete graphs down to 1 and up to {topology.num_nodes} workers."
            )
    topologies = tuple(
        Fitted(topology, loss, float(n), float(value))
        for (topology, loss), n, value in zip(pairs, neighbors, predicted, strict=True)
    )
    return Calibration(1.0 - exp(-time), float(np.sqrt(squares(time) / len(pairs))), topologies)


def _check(complete_losses: Mapping[int, float], pairs: Sequence[tuple[Topology, float]]) -> None:
    if len(complete_losses) < 2:
        raise PlanError(
            f"complete_losses must have at least two entries, got {len(complete_losses)}. "
            "Preferably use 1, 2, 4, ... workers, up to the size of the topologies."
        )
    for n, loss in complete_losses.items():
        if n < 1 or not isfinite(n) or not isfinite(loss):
            raise PlanError(
                "complete_losses must have finite losses for 1 or more workers, "
                f"got loss {loss} for {n} workers."
            )
    if not pairs:
        raise PlanError("losses is empty; pass at least one topology with its loss.")
    for topology, loss in pairs:
        if not isfinite(loss):
            raise PlanError(f"the loss of {topology.spec!r} must be a finite number, got {loss}.")
