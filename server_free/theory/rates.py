"""Deprecated: the order of convergence bounds for D-SGD and Teleportation.

These functions stay for the programs that use them. Prefer :func:`rounds_to_reach`,
:func:`best_num_active` and :func:`recommend`, which predict rounds instead of the order of a bound.

For L-smooth, possibly non-convex objectives after T rounds with a tuned constant learning rate, the
mean of ``E |grad f(mean x_t)|^2`` is at most C * rate, with a constant C that the theorems leave
out: Koloskova et al., ICML 2020, arXiv:2003.10422, Theorem 2, solved for the accuracy, and Takezawa
& Stich, ICLR 2025, arXiv:2501.15259, whose form here is not verified. sigma2 is the variance of one
node's gradient noise, zeta2 the mean squared distance of the nodes' gradients from the mean, p the
:func:`consensus_rate` of the topology, L the ``smoothness``, and r0 = f(x0) - min f the
``start_gap``. ``objective`` has the four constants by these names, each 0 or more (default: 1.0).
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from math import cbrt, inf, sqrt

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.validation import check_int, check_number
from flwr_gossip.server_free.topologies import Topology

from . import spectra
from .tuning import candidate_topologies

_EXHAUSTIVE = 128


def dsgd_rate(num_rounds: int, num_nodes: int, consensus_rate: float, **objective: float) -> float:
    """Return the order of D-SGD's bound, without constants; deprecated.

    ``sqrt(L r0 sigma2 / (n T)) + cbrt(L^2 r0^2 (1-p) (sigma2 + zeta2 / p) / (p T^2))
    + L r0 / (p T)``
    """
    _warn_deprecated("dsgd_rate", "rounds_to_reach")
    return _rate(num_rounds, num_nodes, None, consensus_rate, **objective)


def teleportation_rate(
    num_rounds: int,
    num_nodes: int,
    num_active: int,
    consensus_rate: float,
    **objective: float,
) -> float:
    """Return the order of Teleportation's bound with k active nodes, without constants; deprecated.

    ``sqrt(L r0 (sigma2 + (1 - (k-1)/(n-1)) zeta2) / (k T))
    + cbrt(L^2 r0^2 (1-p_k) (sigma2 + zeta2) / (p_k T^2)) + L r0 / (p_k T)``, where p_k is the
    consensus rate of the topology over the k slots.
    """
    _warn_deprecated("teleportation_rate", "rounds_to_reach")
    return _rate(num_rounds, num_nodes, num_active, consensus_rate, **objective)


def balancing_num_active(
    topology: str | Callable[[int], Topology],
    num_nodes: int,
    num_rounds: int,
    *,
    candidates: Iterable[int] | None = None,
    **objective: float,
) -> int:
    """Return the k with the smallest :func:`teleportation_rate`, the smallest in a tie; deprecated.

    By default all k are compared up to n = 128. For larger n, the powers of two and n are compared
    first, then values ever closer to the best. Sizes that the topology does not allow are left out.
    """
    _warn_deprecated("balancing_num_active", "best_num_active")
    rates: dict[int, float] = {}
    sizes, span = candidates, 1
    if sizes is None and num_nodes <= _EXHAUSTIVE:
        sizes = range(1, num_nodes + 1)
    elif sizes is None:
        sizes, span = [*(1 << j for j in range(num_nodes.bit_length())), num_nodes], num_nodes
    while True:
        new = [size for size in sizes if size not in rates]
        for graph in candidate_topologies(topology, num_nodes, new, strict=candidates is not None):
            k, p = graph.num_nodes, spectra.consensus_rate(graph)
            rates[k] = _rate(num_rounds, num_nodes, k, p, **objective)
        if not rates:
            raise PlanError("there is no candidate to choose the number of active nodes from.")
        best = min(rates, key=lambda size: (rates[size], size))
        if span <= 1:
            return best
        span = min(span // 2, best)
        sizes = range(max(1, best - span), min(num_nodes, best + span) + 1, max(1, span // 4))


def _warn_deprecated(name: str, instead: str) -> None:
    warnings.warn(
        f"theory.{name} is deprecated; use theory.{instead} instead.",
        DeprecationWarning,
        stacklevel=3,
    )


def _rate(
    num_rounds: int,
    num_nodes: int,
    num_active: int | None,
    consensus_rate: float,
    *,
    sigma2: float = 1.0,
    zeta2: float = 1.0,
    smoothness: float = 1.0,
    start_gap: float = 1.0,
) -> float:
    """Return the order of the bound of Teleportation or, without ``num_active``, of D-SGD."""
    check_int("num_rounds", num_rounds)
    check_int("num_nodes", num_nodes)
    p = consensus_rate
    if not 0.0 <= p <= 1.0:
        raise PlanError(f"consensus_rate must be between 0 and 1, got {p}.")
    values = {"sigma2": sigma2, "zeta2": zeta2, "smoothness": smoothness, "start_gap": start_gap}
    for name, value in values.items():
        check_number(name, value)
    if num_active is not None:
        check_int("num_active", num_active, maximum=num_nodes)
    if p == 0.0:
        return inf
    scale = smoothness * start_gap / num_rounds
    if num_active is None:
        averaged, apart = sigma2 / num_nodes, sigma2 + zeta2 / p
    else:  # the active nodes are drawn without replacement; a single node has no heterogeneity
        idle_share = (num_nodes - num_active) / max(1, num_nodes - 1)
        averaged, apart = (sigma2 + idle_share * zeta2) / num_active, sigma2 + zeta2
    return sqrt(scale * averaged) + cbrt(scale**2 * (1.0 - p) * apart / p) + scale / p
