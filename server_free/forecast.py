"""Counts the model transfers that a plan causes, in order to estimate a run's traffic.

This is also the public import path of :class:`Forecast`, the result of a short trial run.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from .plans import Plan, holders
from .run_forecast import Forecast, Pair, SiteForecast

__all__ = ["Forecast", "SiteForecast"]


def fetches(plan: Plan, round: int, slots: Mapping[int, int]) -> Counter[Pair]:
    """Count the transfers, by (reader, holder), for mixing the models of ``round``.

    ``slots`` maps each mixing node to the slot that it mixes for. Each vector of a slot's unmixed
    state, such as a momentum, counts as a further model; only the slot's next holder fetches it.
    """
    transfers: Counter[Pair] = Counter()
    for node, slot in slots.items():
        for source in plan.row(slot, round):
            if source.node != node:
                num_vectors = len(plan.algorithm.own) if source.slot == slot else 0
                transfers[node, source.node] += 1 + num_vectors
    return transfers


def fetches_per_node(plan: Plan, num_rounds: int = 8) -> float:
    """Return how many models an active node fetches in a round, on average."""
    rounds = range(2, 2 + num_rounds)
    total = sum(fetches(plan, t - 1, holders(plan, t)).total() for t in rounds)
    return total / max(1, sum(len(holders(plan, t)) for t in rounds))
