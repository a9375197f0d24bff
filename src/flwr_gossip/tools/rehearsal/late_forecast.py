"""The effect of ``wait_for`` on a forecast, and the value that a rehearsal recommends."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import ceil
from statistics import median

from flwr_gossip.addons.late_sites.early_cutoff import GRACE, STABLE_DELAY, num_needed
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.options import ChosenOptions, OptionScope, refuse
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.run_forecast import STANDS_OUT

from .measured_clock import MeasuredSpeed

MORE_ROUNDS = 1.3
"""Rounds with late updates that count as one without: a margin over benchmarks/README.md."""


def without_waiting(speed: MeasuredSpeed, share: float) -> MeasuredSpeed:
    """Return the speed at which rounds go if they wait only for that share of the nodes."""
    return replace(
        speed,
        first_s=_closed(speed.first_s, share),
        round_s=_closed(speed.round_s, share),
        evaluation_s=_closed(speed.evaluation_s, share),
    )


def more_rounds(speed: MeasuredSpeed, share: float, examples: Mapping[int, float]) -> float:
    """Return how many rounds count as much as one that waits, for nodes of these sizes."""
    closed_s = max(_closed(speed.round_s, share))
    delays = [
        max(0.0, speed.round_s[node] / closed_s - 1) * size for node, size in examples.items()
    ]
    delay = sum(delays) / (sum(examples.values()) or 1)
    # Late models hold the mean back by their age, which is between one delay and two.
    return MORE_ROUNDS + 1.5 * max(0.0, delay - STABLE_DELAY)


def advised_share(
    plan: Plan, speed: MeasuredSpeed, chosen: ChosenOptions, places: Sequence[OptionScope]
) -> float | None:
    """Return the value of ``wait_for`` for the slow nodes; None if there are none, or no such run.

    With sampling, the option would drop their data. A simulation has no slow nodes.
    """
    share = share_without_slow_nodes(speed)
    if share == 1 or "wait_for" in chosen or plan.has_idle_nodes or speed.sequential:
        return None
    try:
        refuse({**chosen, "wait_for": share, "topology": plan.topology}, *places)
    except PlanError:
        return None
    return share


def share_without_slow_nodes(speed: MeasuredSpeed) -> float:
    """Return the shortest value of ``wait_for`` that waits for all but the nodes that stand out."""
    usual, count = median(speed.round_s), len(speed.round_s)
    wanted = sum(seconds <= STANDS_OUT * usual for seconds in speed.round_s)
    scale = 10
    while num_needed(share := ceil(scale * wanted / count) / scale, count) != wanted:
        scale *= 10
    return share


def _closed(seconds: Sequence[float], share: float) -> list[float]:
    """Return for how long each node holds up an order, on average."""
    ready_s = sorted(seconds)[num_needed(share, len(seconds)) - 1]
    grace_s = GRACE * ready_s
    # A late node gets the grace only in those rounds in which it begins anew.
    return [
        one if one <= ready_s + grace_s else ready_s + grace_s * ready_s / one for one in seconds
    ]
