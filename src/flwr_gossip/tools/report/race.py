"""Compare runs on a simulated network by the time and the traffic that they need for a target.

The answer compares the fastest contestant with a server and the fastest without one, by the time
at which somebody first held a model that reaches the target (:mod:`.delivery`). A metric whose name
suggests a loss has to fall to it, and any other has to rise. The default target comes from the best
contestant with a server, or else from the best of all (:mod:`.targets`). Contestants that cannot
be compared with that one, or whose devices trained alone, count only if their side has no other.
Runs without a simulated network are left out, with a warning.

The verdict is that of :mod:`.judge`. If less than half as many devices took part in the winner as
in the other, the headline says so. For "These runs cannot tell", see :mod:`.competitors`.

If another contestant got over 5 % further in the time that the first one ran, the answer says that
too. The traffic to the target is that between clients and through the server together.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.metric_names import is_loss, metric_kind
from flwr_gossip.server_free.support.logs import format_list, time_text

from . import judge
from .competitors import (
    Arrival,
    Draw,
    arrival,
    best_gain,
    draws_of,
    isolation,
    mismatches,
    num_devices,
)
from .judge import Judgement
from .run_data import SERVED, RunData, common_metrics, sign
from .simulated_network import is_random, late_start
from .targets import default_target, parse_target, target_text, wrong_direction
from .verdicts import as_text

_FURTHER = 0.05  # a smaller share of a better value is not worth a word

Contestant = judge.Competitor[Arrival]
Runs = dict[Draw, RunData]
"""The runs of one contestant."""


@dataclass(frozen=True, slots=True)
class Race:
    """The contestants in the order of their arrival at a target, and the conclusion in words.

    ``finalists`` are those of which the answer speaks. ``headline`` is its short form, and
    ``facts`` are the sentences that follow.
    """

    metric: str
    target: float
    competitors: list[Contestant]
    finalists: list[Contestant]
    headline: str
    facts: str
    warnings: list[str]
    remarks: list[str]

    @property
    def answer(self) -> str:
        """The headline and the facts."""
        separator = " " if self.headline.endswith(".") else ": "
        return self.headline + separator + self.facts if self.facts else self.headline


def race_of(readings: Sequence[RunData], wanted: str | None = None) -> Race | None:
    """Return the race of the runs on a simulated network; None if none of them has a metric.

    Runs of the same name are draws of one contestant. ``wanted`` is the target as "VALUE" or
    "METRIC=VALUE". Raises ``RunError`` if it is invalid.
    """
    entrants = [one for one in readings if one.is_simulated and one.is_timed and not one.is_alone]
    if not entrants:
        if wanted is not None:
            raise RunError(
                "--target needs a run that was evaluated on a simulated network; make one with "
                "flwr-gossip simulate --network, or leave --target out."
            )
        return None
    values = {metric: _values(entrants, metric) for metric in _metrics(entrants)}
    metric, given = next(iter(values)), None
    if wanted is not None:
        metric, given = parse_target(wanted, values)
    field = draws_of(one for one in entrants if one.last(metric))
    reference = _reference(field, metric)
    curves = [_values([one], metric) for one in reference.values()]
    target = default_target(curves, is_loss(metric)) if given is None else given

    reference_name = next(iter(reference.values())).name
    obstacles: dict[Contestant, list[str]] = {}
    for runs in field:
        reading = next(iter(runs.values()))
        arrivals: dict[object, Arrival] = {
            d: arrival(one, metric, target) for d, one in runs.items()
        }
        contestant = Contestant(reading.name, reading.has_server, arrivals)
        obstacles[contestant] = [*filter(None, [isolation(contestant)])]
        if runs is not reference and (unequal := mismatches(runs, reference)):
            text = f"{contestant.name} and {reference_name} differ in {format_list(unequal)}."
            obstacles[contestant].append(text)
    fair = [one for one in obstacles if not obstacles[one]]
    fair_sides = {one.has_server for one in fair}
    finalists = judge.finalists(
        fair + [one for one in obstacles if one.has_server not in fair_sides]
    )
    others = [one for one in obstacles if one not in finalists]
    contestants = sorted(finalists + others, key=lambda one: one.seconds)

    headline, facts, advice, _ = _answer(finalists, fair, target_text(metric, target))
    facts = " ".join(filter(None, [facts, _further(finalists[0], fair, metric)]))
    warnings = [text for one in contestants for text in obstacles[one]]
    warnings += filter(None, [wrong_direction(metric, curves)])
    warnings += _warnings(readings, finalists, others, metric)
    remarks = [*filter(None, [advice]), *_remarks(finalists, metric)]
    if wanted is None:
        remarks.append(f"The target is near the best of {reference_name}; --target sets another.")
    return Race(metric, target, contestants, finalists, headline, facts, warnings, remarks)


def _metrics(readings: Sequence[RunData]) -> list[str]:
    """Return the metrics; first those of both sides, so that no further run changes the choice."""
    with_server = [one for one in readings if one.has_server]
    without = [one for one in readings if not one.has_server]
    of_both = [
        metric
        for metric in common_metrics(with_server, most=100)
        if any(one.last(metric) for one in without)
    ]
    return [*dict.fromkeys(sorted(of_both, key=metric_kind) + common_metrics(readings, most=100))]


def _values(readings: Sequence[RunData], metric: str) -> list[float]:
    return [e.metrics[metric].mean for one in readings for e in one.curve(metric)]


def _reference(field: Sequence[Runs], metric: str) -> Runs:
    """Return the best contestant with a server, if possible one that has a fair rival."""

    def least_gain(runs: Runs) -> float:
        return min(best_gain(one, metric) for one in runs.values())

    with_server = [runs for runs in field if any(one.has_server for one in runs.values())]
    without = [runs for runs in field if not any(one.has_server for one in runs.values())]
    rivalled = [runs for runs in with_server if any(not mismatches(runs, o) for o in without)]
    return max(rivalled or with_server or field, key=least_gain)


def _answer(finalists: Sequence[Contestant], fair: Sequence[Contestant], goal: str) -> Judgement:
    """Return whether the app is faster without a server, or why these runs do not tell."""
    first = finalists[0].against(finalists[-1])
    if not first.num_reached:
        subject = "No run reaches" if fair[1:] else f"{first.name} never reaches"
        return Judgement(f"{subject} {goal}.", advice="Choose an easier --target, or train longer.")
    if any(one.reached and not one.round for one in first.draws.values()):
        return Judgement(f"The untrained model has {goal} already, so there is nothing to compare.")
    if len(finalists) == 1:
        other = "Gossip or Teleportation" if first.has_server else "FedAvg"
        advice = f"To see if the app is faster without a server, add a run of {other}."
        end = ", and no other run does so earlier." if fair[1:] else "."
        return Judgement(judge.arrival_text(first, goal) + end, judge.spread_text(first), advice)
    rival = finalists[1].against(first)
    if any(one not in fair for one in finalists):
        facts = judge.facts_of(first, rival, goal)
        return Judgement("These runs cannot tell if a server is faster.", facts)
    found = judge.judge(first, rival, fair, goal)
    most = median(num_devices(one)[1] for one in first.draws.values())
    least = median(num_devices(one)[0] for one in rival.draws.values())
    if not found.is_clear or 2 * most >= least:
        return found
    return Judgement(
        f"{found.headline}, but with far fewer devices",
        f"{found.facts} Until then, at most {most:,.0f} devices trained in {first.name}, and at "
        f"least {least:,.0f} in {rival.name}.",
    )


def _further(first: Contestant, others: Sequence[Contestant], metric: str) -> str:
    """Return a sentence if another contestant got clearly further while the first one ran."""
    own = first.typical
    end = own.run_data.curve(metric)[-1].seconds
    gains = {one.name: best_gain(one.typical.run_data, metric, end) for one in others}
    top = max([own.gain, *gains.values()])
    if not own.reached or math.isclose(top, own.gain, rel_tol=_FURTHER):
        return ""
    best, worse = (as_text(metric, sign(metric) * gain) for gain in (top, own.gain))
    return f"But {max(gains, key=gains.__getitem__)} gets further: to {best}, against {worse}."


def _warnings(
    readings: Sequence[RunData], finalists: list[Contestant], others: list[Contestant], metric: str
) -> Iterator[str]:
    """Yield the reasons to distrust single runs, and name those that were left out."""
    for contestant in finalists:
        verdicts = (
            str(one.run_data.verdict) for one in (contestant.typical, *contestant.draws.values())
        )
        if text := next(filter(None, verdicts), ""):
            yield f"{contestant.name}: {text}"
    if doubted := [one.name for one in others if str(one.typical.run_data.verdict)]:
        yield f"The report has doubts about the final model of {format_list(doubted, 2)}."
    arrivals = [one for contestant in finalists + others for one in contestant.draws.values()]
    statuses = [(one.run_data, one.run_data.run.config.status) for one in arrivals]
    groups = {
        "Failed early": [one for one, status in statuses if status == "failed"],
        "Still going, or killed": [one for one, status in statuses if status == "running"],
        "Too early, since the time to collect the global model is unknown (it takes a finished run "
        "on a network with server_bytes_per_s)": [
            one.run_data for one in arrivals if one.reached and math.isnan(one.reached.collection_s)
        ],
        "Left out, since real and simulated times cannot be compared": [
            one for one in readings if not one.is_simulated and not one.is_alone
        ],
        f"Left out for lack of the metric {metric}": [
            one for one in readings if one.is_simulated and not one.last(metric)
        ],
    }
    for text, group in groups.items():
        if group:
            yield f"{text}: {format_list([*dict.fromkeys(one.name for one in group)])}."


def _remarks(finalists: Sequence[Contestant], metric: str) -> Iterator[str]:
    """Yield what else the answer rests on."""
    for one in (contestant.typical for contestant in finalists):
        if text := late_start(one.run_data):
            yield text
        if one.reached and one.reached.collection_s > 0:
            name, seconds = one.run_data.name, time_text(one.reached.collection_s)
            yield f"The time of {name} includes {seconds} to collect the global model."
        if one.reached and one.reached.collection_s != 0 and not _is_of_mean(one, metric):
            yield f"The {metric} of {one.run_data.name} is that of the nodes' own models."
        if one.run_data.idle_note and not _is_of_mean(one, metric):
            yield one.run_data.idle_note
    first = finalists[0].against(finalists[-1])
    if len(finalists) > 1 and len(first.draws) == 1 and is_random(first.typical.run_data):
        yield (
            "This is a random network with one seed. To see if the answer holds, repeat the runs "
            "with flwr-gossip simulate --network-seed 1 and 2, and report all together."
        )


def _is_of_mean(one: Arrival, metric: str) -> bool:
    """Return whether the global model was evaluated, as the nodes do after the last round."""
    is_last = one.round == one.run_data.run.last_round
    return metric.endswith(SERVED) or (is_last and one.run_data.has_one_model)
