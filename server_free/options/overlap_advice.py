"""Advises whether to overlap training and communication, that is, to set the option ``overlap``.

A rehearsal or the simulated clock supplies the run times. A round with overlap is shorter, but
makes less progress. How much less is uncertain, so each advice must hold even at the least
favourable end of the measured range.

- If overlap is off, it is recommended if it saves a tenth of the time with 1.4 times as many rounds
  and their Flower messages. With equal nodes and without messages, neither training nor exchange
  may take more than 1.8 times the other. The other options and the topology must allow it. It is
  not recommended with ``max_epsilon``, since further rounds cost privacy.
- If overlap is on, the advice is to turn it off if the same rounds then take less than a tenth
  longer. That is the case if training or exchange takes more than 10 times the other.

A run of three rounds or more on a simulated network, also of the function ``simulate``, ends with
this advice.

A rehearsal stores the saving in ``forecast.savings``, under "overlap=True" or "overlap=False". The
latter saving may be negative.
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
from flwr_gossip.server_free.topologies.base import has_users_rows

from . import ChosenOptions, OptionScope, refuse

MORE_ROUNDS = Fraction(7, 5)
"""At most this many rounds with overlap equal one round without; see benchmarks/overlap.py."""

_MIN_SPEEDUP = 1.1
"""The lower bound of that ratio. Overlap does not pay if it speeds up the same rounds by less."""


class Advice(NamedTuple):
    """An option as the user writes it, the fraction of the time that it saves, and a message."""

    option: str
    saving: float
    text: str


def switched_plan(plan: Plan, options: ChosenOptions, *scopes: OptionScope) -> Plan | None:
    """Return the plan with the other value of ``overlap``; None if that cannot be advised."""
    beta = options.get("momentum", 0.0)
    if plan.algorithm.overlaps:
        return replace(plan, algorithm=Momentum(beta) if beta else DSGD())
    # Further rounds would not fit into a privacy budget.
    if not isinstance(plan.schedule, AllActive) or plan.has_idle_nodes or "max_epsilon" in options:
        return None
    # The advice looks at later rounds, for which a user's function may have no graph.
    if not plan.topology.period and has_users_rows(plan.topology):
        return None
    try:
        refuse({**options, "overlap": True, "topology": plan.topology}, *scopes)
    except PlanError:
        return None
    algorithm = Overlap(beta)
    return replace(plan, algorithm=algorithm) if algorithm.works_with(plan.topology) else None


def compare(plan: Plan, current_s: float, switched_s: Callable[[int], float]) -> Advice | None:
    """Return the advice to switch ``overlap`` on or off, if that pays.

    The run of ``plan`` takes ``current_s`` seconds. With ``overlap`` switched, a run takes
    ``switched_s(rounds)``.
    """
    is_on = plan.algorithm.overlaps
    rounds = plan.num_rounds if is_on else ceil(plan.num_rounds * MORE_ROUNDS)
    new_s = switched_s(rounds)
    saving = 1 - new_s / current_s if current_s else 0.0
    if is_on and new_s < _MIN_SPEEDUP * current_s:
        text = (
            f"overlap=True does not pay here: the run takes {time_text(current_s)} with it. "
            f"Without it, the same {format_count(rounds, 'round')} would take {time_text(new_s)}, "
            "and usually learn more."
        )
    elif not is_on and saving >= WORTHWHILE:
        text = (
            f"overlap=True would save about {saving:.0%} of the time: "
            f"{format_count(rounds, 'round')} with it would take {time_text(new_s)}, and learn "
            f"about as much as these {plan.num_rounds} in {time_text(current_s)}."
        )
    else:
        return None
    return Advice(f"overlap={not is_on}", saving, text)
