"""Forecasts the effect of ``wait_for``, and chooses the value that a rehearsal recommends.

``wait_for`` mitigates stragglers: a round ends once that share of the nodes is ready, plus a grace
period. Rounds get shorter, but updates arrive stale, so more rounds are needed. :mod:`.rehearsal`
weighs the two, with the speeds that it has measured in a few trial rounds.
"""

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
"""How many rounds with stale updates equal one without: a margin over benchmarks/README.md."""


def without_waiting(speed: MeasuredSpeed, share: float) -> MeasuredSpeed:
    """Return the speed at which rounds go if they wait only for that share of the nodes."""
    return replace(
        speed,
        first_s=_with_cutoff(speed.first_s, share),
        round_s=_with_cutoff(speed.round_s, share),
        evaluation_s=_with_cutoff(speed.evaluation_s, share),
    )


def more_rounds(speed: MeasuredSpeed, share: float, examples: Mapping[int, float]) -> float:
    """Return how many rounds with ``wait_for=share`` equal one round that waits for all nodes.

    ``examples`` maps each node to its number of examples, which weights its delay.
    """
    cutoff_s = max(_with_cutoff(speed.round_s, share))
    delays = [
        max(0.0, speed.round_s[node] / cutoff_s - 1) * size for node, size in examples.items()
    ]
    delay = sum(delays) / (sum(examples.values()) or 1)
    # Late models hold the mean back by their age, which is between one delay and two.
    return MORE_ROUNDS + 1.5 * max(0.0, delay - STABLE_DELAY)


def advised_share(
    plan: Plan, speed: MeasuredSpeed, options: ChosenOptions, scopes: Sequence[OptionScope]
) -> float | None:
    """Return a ``wait_for`` that skips the stragglers; None if there are none or it cannot apply.

    With sampling, the option would drop their data. A simulation has no slow nodes.
    """
    share = share_without_slow_nodes(speed)
    if share == 1 or "wait_for" in options or plan.has_idle_nodes or speed.sequential:
        return None
    try:
        refuse({**options, "wait_for": share, "topology": plan.topology}, *scopes)
    except PlanError:
        return None
    return share


def share_without_slow_nodes(speed: MeasuredSpeed) -> float:
    """Return the ``wait_for`` with the fewest digits that waits for all but the stragglers."""
    median_s, count = median(speed.round_s), len(speed.round_s)
    num_fast = sum(seconds <= STANDS_OUT * median_s for seconds in speed.round_s)
    scale = 10
    while num_needed(share := ceil(scale * num_fast / count) / scale, count) != num_fast:
        scale *= 10
    return share


def _with_cutoff(seconds: Sequence[float], share: float) -> list[float]:
    """Return for how long each node holds up an order, on average."""
    ready_s = sorted(seconds)[num_needed(share, len(seconds)) - 1]
    grace_s = GRACE * ready_s
    # A late node gets the grace only in those rounds in which it begins anew.
    return [s if s <= ready_s + grace_s else ready_s + grace_s * ready_s / s for s in seconds]
