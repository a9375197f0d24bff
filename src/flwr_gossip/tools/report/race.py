"""The HTML report's *race*: ranks simulated runs by the time that they need to reach a target.

A *competitor* is a strategy with its settings, and its *draws* are runs with different network
seeds. The answer compares the two *sides*: the fastest competitor with a server and the fastest
without one, by the time at which somebody first held a model that reaches the target
(:mod:`.delivery`). A metric whose name suggests a loss has to fall to it, and any other has to
rise. The default target comes from the best competitor with a server, or else from the best of all
(:mod:`.targets`). Competitors that cannot be compared with this reference, or whose devices trained
alone, count only if their side has no other. Runs without a simulated network are left out, with a
warning.

The verdict is that of :mod:`.judge`. If less than half as many devices took part in the winner as
in the other, the headline says so. For "These runs cannot tell", see :mod:`.competitors`.

If another competitor got over 5 % further in the time that the first one ran, the answer says that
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
from .run_data import SERVED, RunData, by_folder, common_metrics, sign
from .simulated_network import is_random, late_start
from .targets import default_target, parse_target, target_text, wrong_direction
from .verdicts import as_text

_FURTHER = 0.05  # a smaller share of a better value is not worth a word

Competitor = judge.Competitor[Arrival]
Runs = dict[Draw, RunData]
"""The runs of one competitor."""


@dataclass(frozen=True, slots=True)
class Race:
    """The competitors in the order of their arrival at a target, and the conclusion in words.

    ``finalists`` are those of which the answer speaks. ``headline`` is its short form, and
    ``facts`` are the sentences that follow.
    """

    metric: str
    target: float
    competitors: list[Competitor]
    finalists: list[Competitor]
    headline: str
    facts: str
    warnings: list[str]
    remarks: list[str]

    @property
    def answer(self) -> str:
        """The headline and the facts."""
        separator = " " if self.headline.endswith(".") else ": "
        return self.headline + separator + self.facts if self.facts else self.headline


def race_of(all_runs: Sequence[RunData], target_spec: str | None = None) -> Race | None:
    """Return the race of the runs on a simulated network; None if none of them has a metric.

    Runs of the same name are draws of one competitor. ``target_spec`` is the target as "VALUE" or
    "METRIC=VALUE". Raises ``RunError`` if it is invalid.
    """
    all_runs = by_folder(all_runs)
    eligible = [run for run in all_runs if run.is_simulated and run.is_timed and not run.is_alone]
    values = {
        metric: found for metric in _metrics(eligible) if (found := _values(eligible, metric))
    }
    if not values:
        if target_spec is not None:
            raise RunError(
                "--target needs a run that was evaluated on a simulated network; make one with "
                "flwr-gossip simulate --network, or leave --target out."
            )
        return None
    metric, explicit = next(iter(values)), None
    if target_spec is not None:
        metric, explicit = parse_target(target_spec, values)
    groups = draws_of(run for run in eligible if run.finite_curve(metric))
    reference = _reference(groups, metric)
    curves = [_values([run], metric) for run in reference.values()]
    target = default_target(curves, is_loss(metric)) if explicit is None else explicit

    reference_name = next(iter(reference.values())).name
    obstacles: dict[Competitor, list[str]] = {}
    for draws in groups:
        run_data = next(iter(draws.values()))
        arrivals: dict[object, Arrival] = {
            d: arrival(run, metric, target) for d, run in draws.items()
        }
        competitor = Competitor(run_data.name, run_data.has_server, arrivals)
        obstacles[competitor] = [*filter(None, [isolation(competitor)])]
        if draws is not reference and (unequal := mismatches(draws, reference)):
            text = f"{competitor.name} and {reference_name} differ in {format_list(unequal)}."
            obstacles[competitor].append(text)
    fair = [c for c in obstacles if not obstacles[c]]
    fair_sides = {c.has_server for c in fair}
    finalists = judge.finalists(fair + [c for c in obstacles if c.has_server not in fair_sides])
    others = [c for c in obstacles if c not in finalists]
    competitors = sorted(finalists + others, key=lambda c: c.seconds)

    headline, facts, advice, _ = _answer(finalists, fair, target_text(metric, target))
    facts = " ".join(filter(None, [facts, _further(finalists[0], fair, metric)]))
    warnings = [text for c in competitors for text in obstacles[c]]
    warnings += filter(None, [wrong_direction(metric, curves)])
    warnings += _warnings(all_runs, finalists, others, metric)
    remarks = [*filter(None, [advice]), *_remarks(finalists, metric)]
    if target_spec is None:
        remarks.append(f"The target is near the best of {reference_name}; --target sets another.")
    return Race(metric, target, competitors, finalists, headline, facts, warnings, remarks)


def _metrics(runs: Sequence[RunData]) -> list[str]:
    """Return the metrics, with both sides' shared ones first, so a new run keeps the choice."""
    with_server = [run for run in runs if run.has_server]
    without = [run for run in runs if not run.has_server]
    of_both = [
        metric
        for metric in common_metrics(with_server, limit=100)
        if any(run.finite_curve(metric) for run in without)
    ]
    return [*dict.fromkeys(sorted(of_both, key=metric_kind) + common_metrics(runs, limit=100))]


def _values(runs: Sequence[RunData], metric: str) -> list[float]:
    return [e.metrics[metric].mean for run in runs for e in run.finite_curve(metric)]


def _reference(groups: Sequence[Runs], metric: str) -> Runs:
    """Return the best competitor with a server, if possible one that has a fair rival."""

    def least_gain(draws: Runs) -> float:
        return min(best_gain(run, metric) for run in draws.values())

    with_server = [draws for draws in groups if any(run.has_server for run in draws.values())]
    without = [draws for draws in groups if not any(run.has_server for run in draws.values())]
    rivalled = [draws for draws in with_server if any(not mismatches(draws, o) for o in without)]
    return max(rivalled or with_server or groups, key=least_gain)


def _answer(finalists: Sequence[Competitor], fair: Sequence[Competitor], goal: str) -> Judgement:
    """Return whether the app is faster without a server, or why these runs do not tell."""
    first = finalists[0].against(finalists[-1])
    if not first.num_reached:
        subject = "No run reaches" if fair[1:] else f"{first.name} never reaches"
        return Judgement(f"{subject} {goal}.", advice="Choose an easier --target, or train longer.")
    if any(draw.reached and not draw.round for draw in first.draws.values()):
        return Judgement(f"The untrained model has {goal} already, so there is nothing to compare.")
    if len(finalists) == 1:
        other = "Gossip or Teleportation" if first.has_server else "FedAvg"
        advice = f"To see if the app is faster without a server, add a run of {other}."
        end = ", and no other run does so earlier." if fair[1:] else "."
        return Judgement(judge.arrival_text(first, goal) + end, judge.spread_text(first), advice)
    rival = finalists[1].against(first)
    if any(c not in fair for c in finalists):
        facts = judge.facts_of(first, rival, goal)
        return Judgement("These runs cannot tell if a server is faster.", facts)
    verdict = judge.judge(first, rival, fair, goal)
    max_devices = median(num_devices(draw)[1] for draw in first.draws.values())
    min_devices = median(num_devices(draw)[0] for draw in rival.draws.values())
    if not verdict.is_clear or 2 * max_devices >= min_devices:
        return verdict
    return Judgement(
        f"{verdict.headline}, but with far fewer devices",
        f"{verdict.facts} Until then, at most {max_devices:,.0f} devices trained in "
        f"{first.name}, and at least {min_devices:,.0f} in {rival.name}.",
    )


def _further(first: Competitor, others: Sequence[Competitor], metric: str) -> str:
    """Return a sentence if another competitor got clearly further while the first one ran."""
    leader = first.typical
    end = leader.run_data.curve(metric)[-1].seconds
    gains = {c.name: best_gain(c.typical.run_data, metric, end) for c in others}
    top = max([leader.gain, *gains.values()])
    if not leader.reached or math.isclose(top, leader.gain, rel_tol=_FURTHER):
        return ""
    best, worse = (as_text(metric, sign(metric) * gain) for gain in (top, leader.gain))
    return f"But {max(gains, key=gains.__getitem__)} gets further: to {best}, against {worse}."


def _warnings(
    runs: Sequence[RunData], finalists: list[Competitor], others: list[Competitor], metric: str
) -> Iterator[str]:
    """Yield the reasons to distrust single runs, and name the runs that were left out."""
    for competitor in finalists:
        verdicts = (
            str(draw.run_data.verdict) for draw in (competitor.typical, *competitor.draws.values())
        )
        if text := next(filter(None, verdicts), ""):
            yield f"{competitor.name}: {text}"
    if doubted := [c.name for c in others if str(c.typical.run_data.verdict)]:
        yield f"The report has doubts about the final model of {format_list(doubted, 2)}."
    arrivals = [draw for competitor in finalists + others for draw in competitor.draws.values()]
    statuses = [(draw.run_data, draw.run_data.run.config.status) for draw in arrivals]
    groups = {
        "Failed early": [run for run, status in statuses if status == "failed"],
        "Still going, or killed": [run for run, status in statuses if status == "running"],
        "Too early, since the time to collect the global model is unknown (it takes a finished run "
        "on a network with server_bytes_per_s)": [
            a.run_data for a in arrivals if a.reached and math.isnan(a.reached.collection_s)
        ],
        "Left out, since real and simulated times cannot be compared": [
            run for run in runs if not run.is_simulated and not run.is_alone
        ],
        f"Left out for lack of the metric {metric}": [
            run for run in runs if run.is_simulated and not run.finite_curve(metric)
        ],
    }
    for text, group in groups.items():
        if group:
            yield f"{text}: {format_list([*dict.fromkeys(run.name for run in group)])}."


def _remarks(finalists: Sequence[Competitor], metric: str) -> Iterator[str]:
    """Yield what else the answer rests on."""
    for draw in (competitor.typical for competitor in finalists):
        if text := late_start(draw.run_data):
            yield text
        if draw.reached and draw.reached.collection_s > 0:
            name, seconds = draw.run_data.name, time_text(draw.reached.collection_s)
            yield f"The time of {name} includes {seconds} to collect the global model."
        if draw.reached and draw.reached.collection_s != 0 and not _is_of_mean(draw, metric):
            yield f"The {metric} of {draw.run_data.name} is that of the nodes' own models."
        if draw.run_data.idle_note and not _is_of_mean(draw, metric):
            yield draw.run_data.idle_note
    first = finalists[0].against(finalists[-1])
    if len(finalists) > 1 and len(first.draws) == 1 and is_random(first.typical.run_data):
        yield (
            "This is a random network with one seed. To see if the answer holds, repeat the runs "
            "with flwr-gossip simulate --network-seed 1 and 2, and report all together."
        )


def _is_of_mean(draw: Arrival, metric: str) -> bool:
    """Return whether the global model was evaluated, as the nodes do after the last round."""
    is_last = draw.round == draw.run_data.run.last_round
    return metric.endswith(SERVED) or (is_last and draw.run_data.has_one_model)
