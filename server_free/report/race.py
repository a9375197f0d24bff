"""Compare runs on a simulated network by the time and the traffic that they need for a target.

The answer compares the fastest run with a server and the fastest without one, by the simulated time
of the first evaluation that reaches the target. A metric whose name suggests a loss has to fall to
it, and any other has to rise. The default target is 95 % of the way from the first to the best
value of the weakest run, rounded. If the first run to get there stays over 5 % short of another's
best value, the answer says that too. Runs without a simulated network are left out, with a warning.

- "Faster": the other run needs over 5 % longer, even if it got there in the round after its
  previous evaluation.
- "As fast": the times differ by at most 5 %.
- "Too close to call": the evaluations are too far apart. Lower ``evaluate_every``.
- "Not clear yet": one run has not reached the target, but it ended before the other did.
- "These runs cannot tell": the networks or the numbers of devices differ.

The traffic to the target is that between clients and through the server together.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from ..errors import RunError
from ..runs.display import time_text
from ..support.logs import listed
from .reading import SERVED, Evaluation, Reading, common_metrics, is_loss
from .simulated_network import differences, late_start
from .verdicts import as_text

_SAME = 1.05  # times within this factor count as equal
_PROGRESS = 0.95  # the default target lies before the plateau, where chance decides the time


@dataclass(frozen=True, slots=True)
class Arrival:
    """The first evaluation of a run that ``reached`` the target, if any, and its ``best`` value.

    Between two evaluations nothing is known, so the run may have got there from ``not_before`` on.
    """

    reading: Reading
    reached: Evaluation | None
    not_before: float
    best: float

    @property
    def seconds(self) -> float:
        """The simulated time of the arrival; infinite if there was none."""
        return self.reached.seconds if self.reached else math.inf


@dataclass(frozen=True, slots=True)
class Race:
    """The runs in the order of their arrival at a target, and the conclusion in words."""

    metric: str
    target: float
    arrivals: list[Arrival]
    answer: str
    warnings: list[str]
    remarks: list[str]


def race_of(readings: Sequence[Reading], wanted: str | None = None) -> Race | None:
    """Return the race of the runs on a simulated network; None if none of them has a metric.

    ``wanted`` is the target as "VALUE" or "METRIC=VALUE". Raises ``RunError`` if it is invalid.
    """
    entrants = [one for one in readings if one.is_simulated and one.is_timed and not one.is_alone]
    if not entrants:
        if wanted is not None:
            raise RunError(
                "--target needs a run that was evaluated on a simulated network; make one with "
                "flwr-gossip simulate --network, or leave --target out."
            )
        return None
    metric, target = _parse(entrants, wanted) if wanted is not None else _default(entrants)
    arrivals = [_arrival(one, metric, target) for one in entrants if one.last(metric)]
    arrivals.sort(key=lambda one: one.seconds)
    warnings = [f"{one.name}: {one.verdict}" for one in entrants if str(one.verdict)]
    for status, text in (("failed", "Failed early"), ("running", "Still going, or killed")):
        if names := [one.name for one in entrants if one.run.config.status == status]:
            warnings.append(f"{text}: {listed(names)}.")
    if unequal := differences(entrants):
        warnings.append(f"The runs had different networks: they differ in {listed(unequal)}.")
    if real := [one.name for one in readings if not one.is_simulated and not one.is_alone]:
        warnings.append(
            f"Left out, since real and simulated times cannot be compared: {listed(real)}."
        )
    if lacking := [one.name for one in readings if one.is_simulated and not one.last(metric)]:
        warnings.append(f"Left out for lack of the metric {metric}: {listed(lacking)}.")
    name, value = metric.removesuffix(SERVED), as_text(metric, target)
    goal = f"{value} {name}" if value.endswith("%") else f"{name} {value}"
    goal += "" if name == metric else " (mean model)"
    answer, remarks = _answer(arrivals, goal, is_fair=not unequal)
    # A run that hardly learns makes the default target easy, and may even be the first there.
    first, top = arrivals[0], max(arrivals, key=lambda one: _sign(metric) * one.best)
    if first.reached and not math.isclose(first.best, top.best, rel_tol=_SAME - 1):
        values = [as_text(metric, one.best) for one in (top, first)]
        answer += f" But {top.reading.name} gets further: to {values[0]}, against {values[1]}."
    remarks += filter(None, map(late_start, entrants))
    if wanted is None:
        remarks.append("The target is close to the best of the weakest run. --target sets another.")
    return Race(metric, target, arrivals, answer, warnings, remarks)


def _gains(reading: Reading, metric: str) -> list[tuple[Evaluation, float]]:
    """Return the evaluations with the metric, negated if it is a loss, so that more is better."""
    found = (e for e in reading.evaluations if metric in e.metrics)
    return [(e, _sign(metric) * e.metrics[metric].mean) for e in found]


def _sign(metric: str) -> int:
    return -1 if is_loss(metric) else 1


def _default(readings: Sequence[Reading]) -> tuple[str, float]:
    """Return the main metric, and a round value of it that all runs reach."""
    metric = common_metrics(readings)[0]
    runs = [[gain for _, gain in _gains(one, metric)] for one in readings if one.last(metric)]
    end = min(map(max, runs))
    # That of the weakest run alone: the others may have begun with far larger losses.
    progress = end - min(own[0] for own in runs if max(own) == end)
    if not 0 < progress < math.inf:
        return metric, _sign(metric) * end
    digits = 1 - math.floor(math.log10(progress))
    step = 10.0**-digits
    below = math.floor((end - (1 - _PROGRESS) * progress) / step) * step
    return metric, _sign(metric) * min(end, round(below, digits))


def _parse(readings: Sequence[Reading], wanted: str) -> tuple[str, float]:
    metrics = common_metrics(readings, most=100)
    name, _, text = (part.strip() for part in wanted.rpartition("="))
    if name and name not in metrics:
        raise RunError(f"--target names the metric {name!r}, but the runs have {listed(metrics)}.")
    metric = name or metrics[0]
    try:
        value = float(text.removesuffix("%"))
    except ValueError:
        value = math.nan
    is_share = all(0 <= gain <= 1 for one in readings for _, gain in _gains(one, metric))
    is_percent = text.endswith("%")
    if is_share and is_percent:
        value = round(value / 100, 12)
    if is_loss(metric) and (is_percent or not math.isfinite(value)):
        raise RunError(
            f"--target is {wanted!r}, allowed for the {metric} is a number, such as 0.3."
        )
    if not math.isfinite(value) or (is_share and not is_loss(metric) and not 0 <= value <= 1):
        raise RunError(f"--target is {wanted!r}; write the {metric} as in 0.9 or 90%.")
    return metric, value


def _arrival(reading: Reading, metric: str, target: float) -> Arrival:
    gains = _gains(reading, metric)
    best = _sign(metric) * max(gain for _, gain in gains)
    ends = {row.round: row.simulated_seconds for row in reading.run.rounds}
    round, seconds = 0, 0.0
    for one, gain in gains:
        if gain >= _sign(metric) * target:
            earliest = (ends.get(round + 1) or seconds) if one.round > round + 1 else one.seconds
            return Arrival(reading, one, min(earliest, one.seconds), best)
        round, seconds = one.round, one.seconds
    return Arrival(reading, None, seconds, best)


def _answer(arrivals: Sequence[Arrival], goal: str, is_fair: bool) -> tuple[str, list[str]]:
    """Return whether the app is faster without a server, and remarks on how to find out more."""
    first, *others = arrivals
    if not first.reached:
        subject = "No run reaches" if others else f"{first.reading.name} never reaches"
        return f"{subject} {goal}.", ["Choose an easier --target, or train for longer."]
    if not first.reached.round:
        return f"The untrained model has {goal} already, so there is nothing to compare.", []
    facts = f"{first.reading.name} reaches {goal} in {time_text(first.seconds)} of simulated time"
    is_serverless = bool(first.reading.run.config.plan_json)
    rival = next((o for o in others if bool(o.reading.run.config.plan_json) != is_serverless), None)
    if rival is None:
        other = "FedAvg" if is_serverless else "Gossip or Teleportation"
        advice = f"To see if the app is faster without a server, add a run of {other}."
        return f"{facts}{', and no other run does so earlier' if others else ''}.", [advice]
    if rival.reached:
        facts += f", {rival.reading.name} in {time_text(rival.seconds)}."
    else:
        facts += f"; {rival.reading.name} does not in {time_text(rival.not_before)}."
    if not is_fair:
        return f"These runs cannot tell if a server is faster. {facts}", []
    if rival.not_before > _SAME * first.seconds:
        how = "Faster without a server" if is_serverless else "Faster with a server"
        return f"{how}: {facts}", []
    if not rival.reached:
        return f"Not clear yet: {facts}", [f"Let {rival.reading.name} train for longer."]
    if rival.seconds <= _SAME * first.not_before:
        return f"As fast without a server as with one: {facts}", []
    advice = "The evaluations are too far apart to tell. Evaluate more often, with evaluate_every."
    return f"Too close to call: {facts}", [advice]
