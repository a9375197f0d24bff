"""Decides whether the option ``overlap`` pays, for a rehearsal and for the simulated clock.

A round with overlap is shorter, but achieves less. How much less is not known, so each advice has
to hold at the end of the measured range that speaks against it.

- If overlap is off, it is recommended if it saves a tenth of the time with 1.4 times as many rounds
  and their Flower messages. With equal nodes and without messages, neither training nor exchange
  may take more than 1.8 times the other. The other options and the topology must allow it. It is
  not recommended with ``max_epsilon``, since further rounds cost privacy.
- If it is on, the advice is against it if the same rounds take less than a tenth longer without it.
  That is so if training or exchange takes more than 10 times the other.

A run of three rounds or more on a simulated network, also of the function ``simulate``, ends with
this advice.

The keys in ``forecast.savings`` are "overlap=True" and "overlap=False"; the latter's value may be
below 0.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from fractions import Fraction
from math import ceil
from typing import NamedTuple

from flwr_gossip.server_free.algorithms import DSGD, Momentum
from flwr_gossip.server_free.algorithms.overlap import Overlap
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.run_forecast import WORTHWHILE
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.support.logs import format_count, time_text

from . import ChosenOptions, OptionScope, refuse

MORE_ROUNDS = Fraction(7, 5)
"""Rounds with overlap that count as much as one without, at most; see benchmarks/overlap.py."""

_FEWEST_ROUNDS = 1.1
"""The same at least. Overlap does not pay if it speeds up the same rounds by less than that."""


class Advice(NamedTuple):
    """An option as the user writes it, the share of the time that it saves, and a sentence."""

    option: str
    saving: float
    text: str


def switched(plan: Plan, chosen: ChosenOptions, *places: OptionScope) -> Plan | None:
    """Return the plan with the other value of ``overlap``; None if that cannot be advised."""
    beta = chosen.get("momentum", 0.0)
    if plan.algorithm.overlaps:
        return replace(plan, algorithm=Momentum(beta) if beta else DSGD())
    # Further rounds would not fit into a privacy budget.
    if not isinstance(plan.schedule, AllActive) or plan.has_idle_nodes or "max_epsilon" in chosen:
        return None
    try:
        refuse({**chosen, "overlap": True, "topology": plan.topology}, *places)
    except PlanError:
        return None
    algorithm = Overlap(beta)
    return replace(plan, algorithm=algorithm) if algorithm.works_with(plan.topology) else None


def compare(plan: Plan, now_s: float, switched_s: Callable[[int], float]) -> Advice | None:
    """Return the advice to switch ``overlap`` on or off, if that pays.

    The run of ``plan`` takes ``now_s``. After the switch, a run takes ``switched_s(rounds)``.
    """
    is_on = plan.algorithm.overlaps
    rounds = plan.num_rounds if is_on else ceil(plan.num_rounds * MORE_ROUNDS)
    then_s = switched_s(rounds)
    saving = 1 - then_s / now_s if now_s else 0.0
    if is_on and then_s < _FEWEST_ROUNDS * now_s:
        text = (
            f"overlap=True does not pay here: the run takes {time_text(now_s)} with it. "
            f"Without it, the same {format_count(rounds, 'round')} would take {time_text(then_s)}, "
            "and usually learn more."
        )
    elif not is_on and saving >= WORTHWHILE:
        text = (
            f"overlap=True would save about {saving:.0%} of the time: "
            f"{format_count(rounds, 'round')} with it would take {time_text(then_s)}, and learn "
            f"about as much as these {plan.num_rounds} in {time_text(now_s)}."
        )
    else:
        return None
    return Advice(f"overlap={not is_on}", saving, text)
