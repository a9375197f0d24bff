"""Decides whether the option ``overlap`` pays, for a rehearsal and for the simulated clock.

A round with overlap is shorter, but achieves less. So the times are compared at about equal
accuracy, for which a run with overlap is given more rounds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from fractions import Fraction
from math import ceil
from typing import NamedTuple

from .algorithms import DSGD, Momentum
from .algorithms.overlap import Overlap
from .errors import PlanError
from .forecast import WORTHWHILE
from .logs import counted, duration_text
from .options import Chosen, Place, refuse
from .plans import Plan
from .schedules import AllActive

MORE_ROUNDS = Fraction(7, 5)
"""Rounds with overlap that count as much as one without; see docs/rehearsal.md."""

_NOTICEABLE = 0.01
"""The share of the time that overlap must cost for a remark. It also costs memory."""


class Advice(NamedTuple):
    """An option as the user writes it, the share of the time that it saves, and a sentence."""

    option: str
    saving: float
    text: str


def switched(plan: Plan, chosen: Chosen, *places: Place) -> Plan | None:
    """Return the plan with the other value of ``overlap``; None if that cannot be advised."""
    beta = chosen.get("momentum", 0.0)
    if isinstance(plan.algorithm, Overlap):
        return replace(plan, algorithm=Momentum(beta) if beta else DSGD())
    # Further rounds would not fit into a privacy budget.
    if not isinstance(plan.schedule, AllActive) or "max_epsilon" in chosen:
        return None
    try:
        refuse({**chosen, "overlap": True, "topology": plan.topology}, *places)
    except PlanError:
        return None
    algorithm = Overlap(beta)
    return replace(plan, algorithm=algorithm) if algorithm.works_with(plan.topology) else None


def compare(plan: Plan, now_s: float, switched_s: Callable[[int], float]) -> Advice | None:
    """Return the advice to switch ``overlap`` on or off, if that saves time.

    The run of ``plan`` takes ``now_s``. After the switch, a run takes ``switched_s(rounds)``.
    """
    is_on = isinstance(plan.algorithm, Overlap)
    rounds = ceil(plan.num_rounds * (1 / MORE_ROUNDS if is_on else MORE_ROUNDS))
    then_s = switched_s(rounds)
    saving = 1 - then_s / now_s if now_s else 0.0
    if saving < (_NOTICEABLE if is_on else WORTHWHILE):
        return None
    verdict = "does not pay here" if is_on else f"would save about {saving:.0%} of the time"
    text = (
        f"overlap=True {verdict}: {counted(rounds, 'round')} {'without' if is_on else 'with'} it "
        f"would take {duration_text(then_s)}, and learn about as much as these "
        f"{plan.num_rounds} in {duration_text(now_s)}."
    )
    return Advice(f"overlap={not is_on}", saving, text)
