"""The rounds that D-SGD and Teleportation need to reach a target error on quadratic objectives.

:mod:`~.moments` computes the exact expected errors, and this module searches over them.

The learning rate is tuned: a number of rounds is enough if there is a constant rate with which the
expected error of a slot is then below the target. Only rates in (0, 1] are searched, because a rate
of 1 + a reduces the initial error as much as 1 - a does, but adds more noise.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from math import ceil, log10
from typing import Unpack

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.validation import check_int, check_number
from flwr_gossip.server_free.topologies import Topology, from_spec

from .moments import Problem, Quadratics, check_learning_rate
from .responses import response

_RATES_PER_DECADE = 10  # of the first grid
_RATES_PER_ZOOM = 9  # of each finer grid
_NUM_GRIDS = 6


@dataclass(frozen=True, slots=True)
class Tuned:
    """The fewest rounds in which a method reaches a target, and the settings for it.

    Parameters
    ----------
    rounds : int or None
        The fewest rounds; None if no learning rate reaches the target within ``max_rounds``.
    learning_rate : float or None
        The rate with the smallest error in that round; None if ``rounds`` is None or 0.
    num_active : int
        Number of active nodes: k for Teleportation, n for D-SGD.
    """

    rounds: int | None
    learning_rate: float | None
    num_active: int


def rounds_to_reach(
    target: float,
    topology: Topology,
    *,
    num_nodes: int | None = None,
    learning_rates: Sequence[float] | None = None,
    max_rounds: int = 100_000,
    **quadratics: Unpack[Quadratics],
) -> Tuned:
    """Return the first round in which the expected error of a slot is below ``target``.

    Parameters
    ----------
    target : float
        Above 0. The error is that of :func:`gossip_errors` or :func:`teleportation_errors`.
    topology : Topology
        Over the n nodes for D-SGD, or over the k slots for Teleportation.
    num_nodes : int, optional
        The number of nodes n if the method is Teleportation. By default the method is D-SGD.
    learning_rates : sequence of float, optional
        The only rates to try, each between 0 and 2. By default the rate is tuned.
    max_rounds : int (default: 100_000)
        Upper limit of the search.

    Other Parameters
    ----------------
    sigma2, zeta2, start : float
        As in :func:`gossip_moments`.

    Raises
    ------
    PlanError
        If a value is out of range, and as in :func:`response`.
    """
    check_number("target", target, above=0.0)
    max_rounds = check_int("max_rounds", max_rounds, minimum=0)
    slots, period = topology.num_nodes, topology.period or 1
    problem = Problem(topology, num_nodes, **quadratics)
    allowed = None if learning_rates is None else np.array(learning_rates, np.float64, ndmin=1)
    if allowed is not None:
        if not allowed.size:
            raise PlanError("learning_rates is empty; pass at least one, or leave it out.")
        for rate in allowed:
            check_learning_rate(rate)
    if problem.start < target:
        return Tuned(0, None, slots)
    responds = response(topology, max_rounds)

    def refined(round: int) -> Iterator[tuple[float, float]]:
        """Yield the smallest error and its rate on a grid, then on finer grids around that rate."""
        # The first grid begins with the smallest rate that can reduce the start to the target.
        low = max(1.0 - (target / problem.start) ** (0.5 / round), 1e-4 / round)
        grid = np.geomspace(low, 1.0, 2 + ceil(_RATES_PER_DECADE * log10(1.0 / low)))
        rates = grid if allowed is None else allowed
        for _ in range(_NUM_GRIDS if allowed is None else 1):
            errors = problem.errors(responds, np.array([round]), rates)[0]
            best = int(errors.argmin())
            yield float(errors[best]), float(rates[best])
            ends = rates[max(best - 1, 0)], rates[min(best + 1, len(rates) - 1)]
            rates = np.geomspace(*ends, _RATES_PER_ZOOM)

    def is_enough(round: int) -> bool:
        return any(error < target for error, _ in refined(round))

    doubled = {1 << power for power in range(max_rounds.bit_length())}
    last = range(max(1, max_rounds - period + 1), max_rounds + 1)
    bound = next((t for t in sorted(doubled.union(last)) if is_enough(t)), None)
    if bound is None:
        return Tuned(None, None, slots)
    # The tuned error falls from one period to the next, but not from round to round: it is small
    # after a phase that averages exactly, and then rises again. So a binary search is done for each
    # phase separately, below the best round so far.
    for phase in range(period):
        rounds = range(phase or period, bound, period)
        if rounds and is_enough(rounds[-1]):
            bound = rounds[bisect_left(rounds, True, hi=len(rounds) - 1, key=is_enough)]
    return Tuned(bound, min(refined(bound))[1], slots)


def best_num_active(
    target: float,
    topology: str | Callable[[int], Topology],
    num_nodes: int,
    *,
    candidates: Iterable[int] | None = None,
    max_rounds: int = 100_000,
    **quadratics: Unpack[Quadratics],
) -> Tuned:
    """Return the number of active nodes k with which Teleportation reaches ``target`` first.

    In a tie the smallest k wins, because it causes the least traffic. If no k reaches the target,
    ``rounds`` is None.

    Parameters
    ----------
    topology : str or callable
        A spec, or ``k -> Topology`` over k slots.
    candidates : iterable of int, optional
        The k to try, each 1..n. By default the powers of two and n, without sizes that the topology
        does not allow.

    Notes
    -----
    The other parameters are those of :func:`rounds_to_reach`.
    """
    best: Tuned | None = None
    for graph in _topologies(topology, num_nodes, candidates):
        limit = max_rounds if best is None or best.rounds is None else best.rounds - 1
        tuned = rounds_to_reach(target, graph, num_nodes=num_nodes, max_rounds=limit, **quadratics)
        if best is None or tuned.rounds is not None:
            best = tuned
    if best is None:
        raise PlanError("there is no candidate to choose the number of active nodes from.")
    return best


def _topologies(
    topology: str | Callable[[int], Topology], num_nodes: int, candidates: Iterable[int] | None
) -> list[Topology]:
    """Return the topology over k slots for each k that :func:`best_num_active` tries, by size."""
    sizes = candidates
    if sizes is None:
        sizes = [*(1 << power for power in range(num_nodes.bit_length())), num_nodes]
    make = topology if callable(topology) else lambda size: from_spec(topology, num_nodes=size)
    fitting: list[Topology] = []
    refused: PlanError | None = None
    for size in sorted(set(sizes)):
        check_int("num_active", size, maximum=num_nodes, advice=" (the number of nodes)")
        try:
            fitting.append(make(size))
        except PlanError as error:
            if candidates is not None:
                raise
            refused = error
    if refused is not None and not fitting:
        raise refused
    return fitting
