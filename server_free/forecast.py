"""The public names of a forecast, and the transfers that it counts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from .plans import Plan, holders
from .run_forecast import Forecast, Pair, SiteForecast

__all__ = ["Forecast", "SiteForecast"]


def fetches(plan: Plan, round: int, slots: Mapping[int, int]) -> Counter[Pair]:
    """Return how many models go from node to node when the models of ``round`` are mixed.

    ``slots`` maps each node that mixes to the slot for which it does. Each part of the state of a
    slot counts as a model of its own; only the slot's next node fetches it.
    """
    found: Counter[Pair] = Counter()
    for node, slot in slots.items():
        for source in plan.row(slot, round):
            if source.node != node:
                state = len(plan.algorithm.own) if source.slot == slot else 0
                found[node, source.node] += 1 + state
    return found


def fetches_per_node(plan: Plan, num_rounds: int = 8) -> float:
    """Return how many models an active node fetches in a round, on average."""
    rounds = range(2, 2 + num_rounds)
    total = sum(fetches(plan, t - 1, holders(plan, t)).total() for t in rounds)
    return total / max(1, sum(len(holders(plan, t)) for t in rounds))
