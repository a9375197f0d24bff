"""Writes the HTML report's conclusions: the best run, nodes with problems, and failures.

There is no clear winner if the best accuracies differ only by chance. The page also says if a
cheaper run was better at the same cost. That is judged by the rival's first evaluation at or above
this cost, since an earlier one would understate the rival. Runs that differ at most in their seeds
count as one method, which wins only if its worst run beats the best of each other method.

The nodes *agree* if their models were at most 10 % apart after the last round: their root mean
square distance from the mean model, divided by its norm. With fewer than two models that is not
known, and if the verdict counts missing models, a small distance is not judged. If they do not
agree, try more rounds, a smaller learning rate or a better connected topology.

*Nodes with problems* failed, were unreachable, trained over twice as long (in deployments),
had most of their models clipped, or are *below the others*: their accuracy is lower than chance
explains with their ``num-examples``. If all nodes evaluated the same model, such a node only has
*other data*.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import product, takewhile
from statistics import fmean, median
from typing import Any

import numpy as np

from flwr_gossip.server_free.runs.display import outlier_text
from flwr_gossip.server_free.runs.metric_names import is_loss, is_share
from flwr_gossip.server_free.runs.verdict import OUTAGES
from flwr_gossip.server_free.support.logs import (
    DEADLINE_ADVICE,
    format_count,
    format_list,
    node_list,
    size_text,
    time_text,
)
from flwr_gossip.server_free.support.names import naming

from .faults import failure_texts, failures
from .run_data import Evaluation, RunData, by_folder, is_finite, plain, sign
from .sites import BETTER_ALONE, GAINED, NOTHING, SiteComparison, baseline, overall, sites, summary
from .story import story_of

MAX_DISTANCE = 0.1  # nodes agree if their models are closer; see RunData.distance
MAX_FALSE_ALARM = 0.01  # probability that any node is called odd if all are equally good
MAX_COUNTED = 10_000  # more examples of a node would show differences that do not matter

AXES = {"updates": "local updates", "bytes": "MB sent", "seconds": "time", "round": "rounds"}
"""Costs in an ``Evaluation``, and their names."""

BELOW, OTHER_DATA = "below the others", "other data"


def axes_of(runs: Sequence[RunData]) -> dict[str, str]:
    """Return the costs by which these runs can be compared, the most telling one first."""
    others = {axis: name for axis, name in AXES.items() if axis != "seconds"}
    if count := sum(run_data.is_simulated for run_data in runs):
        clock = {"seconds": "simulated time"}
        return clock | others if 2 * count > len(runs) else others | clock
    runtimes = {run_data.run.config.runtime for run_data in runs} - {"unknown"}
    return AXES if len(runtimes) < 2 and all(run_data.is_timed for run_data in runs) else others


def problems(runs: Sequence[RunData]) -> list[str]:
    """Return what went wrong, in a sentence for each cause."""
    by_text: dict[str, list[str]] = {}
    for run_data in runs:
        with naming(run_data.names):
            for text in _problems(run_data):
                by_text.setdefault(text, []).append(run_data.name)
    if len(runs) == 1:
        return list(by_text)
    return [f"{format_list(names, 2)}: {text}" for text, names in by_text.items()]


def _problems(run_data: RunData) -> Iterator[str]:
    run = run_data.run
    if run.config.status == "failed":
        reason = plain(run.config.error or "unknown reason", 200)
        yield f"The run failed after round {run.last_round}: {reason}"
    if run_data.missing_sites:
        yield f"Not ready at the start, and so left out: {format_list(run_data.missing_sites)}."
    training = run.rounds[-1].train if run.rounds else next(reversed(run.simulated), {})
    if any(is_loss(name) and value != value for name, value in training.items()):
        yield "The training loss is not a number any more: try a smaller learning rate."
    story = story_of(run_data)
    yield from story.losses() if story else ()
    yield from failure_texts([f for f in failures(run_data) if not story or f not in story.lost])
    for node, counts in run_data.outliers.items():
        yield outlier_text(node, *counts)
    # The wall times of earlier releases cannot tell slow training from a slow link.
    if any(segment._slow for segment in run.segments):
        yield f"Slow to train: {node_list(_slow_nodes(run_data))}. {DEADLINE_ADVICE}"


def outlier_nodes(run_data: RunData, metric: str) -> dict[int, str]:
    """Return node -> what is odd about it."""
    last = run_data.last(metric)
    below = nodes_below(last.nodes, metric) if last else []
    # If all nodes evaluated the same model, only their data can make the difference.
    outliers = dict.fromkeys(below, OTHER_DATA if run_data.has_one_model else BELOW)
    outliers |= dict.fromkeys(_slow_nodes(run_data), "slow") | dict.fromkeys(
        run_data.outliers, "clipped"
    )
    # The most frequent failure of a node counts. A lost link says nothing about its ends.
    return outliers | {f.node: f.blame for f in failures(run_data)[::-1] if f.blame != "link"}


def outlier_nodes_text(run_data: RunData, metric: str) -> str:
    """Return the nodes with problems as text, omitting nodes that only have other data."""
    outliers = outlier_nodes(run_data, metric)
    reasons = [reason for reason in dict.fromkeys(outliers.values()) if reason != OTHER_DATA]
    with naming(run_data.names):
        texts = [
            f"{node_list(n for n in outliers if outliers[n] == reason)} {reason}"
            for reason in reasons
        ]
    if run_data.missing_sites:
        texts.append(f"{format_list(run_data.missing_sites)} not ready")
    return ", ".join(texts) or ("none" if run_data.run.segments else "not recorded")


def nodes_below(nodes: Mapping[int, Mapping[str, Any]], metric: str) -> list[int]:
    """Return the nodes whose accuracy is lower than chance explains.

    This is Fisher's exact test of each node against the others, with the Bonferroni correction. It
    needs ``num-examples``, and a metric that is a share of them.
    """
    scores = [
        (node, min(size, MAX_COUNTED), metrics[metric])
        for node, metrics in nodes.items()
        if is_finite(size := metrics.get("num-examples", metrics.get("num_examples"))) and size >= 1
        if is_finite(metrics.get(metric)) and 0 <= metrics[metric] <= 1
    ]
    # Equal scores, as with a common test set, need no test and so no slow import.
    if is_loss(metric) or len({share for _, _, share in scores}) < 2:
        return []
    from scipy.stats import hypergeom  # takes a second

    indices, sizes, shares = zip(*scores, strict=True)
    examples = np.array(sizes, dtype=int)
    correct = np.rint(examples * shares).astype(int)
    chances = hypergeom.cdf(correct, examples.sum(), correct.sum(), examples)
    limit = MAX_FALSE_ALARM / len(scores)
    return [node for node, chance in zip(indices, chances, strict=True) if chance < limit]


def _slow_nodes(run_data: RunData) -> list[int]:
    """Return the sites that the run has called slow."""
    recorded = [segment._slow for segment in run_data.run.segments if segment._slow is not None]
    if recorded:
        return sorted(set().union(*recorded))
    # Earlier releases have only the wall time: it must be over twice the median for each byte sent.
    pace: dict[int, list[float]] = {}
    for segment in run_data.run.segments[1:]:  # the first one also loads libraries and data
        for node, seconds in segment.node_seconds.items():
            if published := segment.node_bytes.get(node, (0, 0))[1]:
                pace.setdefault(node, []).append(seconds / published)
    if run_data.run.config.runtime != "deployment" or not pace:
        return []
    limit = 2 * median(map(median, pace.values()))
    return [node for node in pace if median(pace[node]) > limit]


def as_text(metric: str, value: Any) -> str:
    """Return the value of a metric, as a percentage if it is a share."""
    if is_share(metric) and is_finite(value) and 0 <= value <= 1:
        return f"{100 * value:.1f} %"
    return number(value)


def reported(metric: str, value: Any) -> str:
    """Return :func:`as_text` for a value that a run has reported, in which NaN is a result."""
    return "NaN" if isinstance(value, float) and math.isnan(value) else as_text(metric, value)


def number(value: Any) -> str:
    """Return a number with about four digits; a dash if there is none."""
    if not is_finite(value):
        return "-"
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"


def ranked(runs: Sequence[RunData], metric: str) -> list[RunData]:
    """Return the runs sorted by their last value of the metric, the best one first."""

    def order(run_data: RunData) -> float:
        result = _result(run_data, metric)
        return math.inf if math.isnan(result) else -sign(metric) * result

    return sorted(runs, key=order)


def _beats(first: Evaluation, second: Evaluation, metric: str) -> bool:
    """Return whether the first is better; accuracies must differ by over two standard errors."""
    a, b = first.metrics[metric].mean, second.metrics[metric].mean
    if math.isclose(a, b, rel_tol=1e-5):  # the same training, added up in another order
        return False
    if is_loss(metric) or not (0 <= a <= 1 and 0 <= b <= 1):
        return sign(metric) * (a - b) > 0
    sizes = [[m.get("num-examples") for m in e.nodes.values()] for e in (first, second)]
    totals = [sum(size for size in counts if is_finite(size) and size > 0) for counts in sizes]
    examples = min(filter(None, totals), default=math.inf)
    return a - b > 2 * math.sqrt((a * (1 - a) + b * (1 - b)) / examples)


def _mean_site(runs: Sequence[RunData], run_data: RunData, metric: str) -> SiteComparison | None:
    """Return the sites' mean of a run and its baseline; None unless it equals the runs' results.

    They differ if a site evaluated only one model, or if the app aggregates the metrics itself.
    """
    alone = baseline(runs, run_data)
    if not alone or not (mean := overall(sites(run_data, alone, metric), metric)):
        return None
    results = _result(run_data, metric), _result(alone, metric)
    return mean if np.allclose(results, (mean.together.value, mean.alone.value)) else None


def _is_better(runs: Sequence[RunData], run: RunData, other: RunData, metric: str) -> bool:
    """Return whether a run is clearly better; the sites decide between a run and its baseline."""
    for together, alone, expected in ((run, other, GAINED), (other, run, BETTER_ALONE)):
        is_pair = baseline(runs, together) is alone
        if is_pair and (mean := _mean_site(runs, together, metric)):
            return mean.verdict == expected
    end, other_end = run.last(metric), other.last(metric)
    return bool(end and other_end and _beats(end, other_end, metric))


def _result(run_data: RunData, metric: str) -> float:
    """Return the last value of the metric, NaN if there is none."""
    return last.metrics[metric].mean if (last := run_data.last(metric)) else math.nan


def _result_text(run_data: RunData, metric: str) -> str:
    """Return "95.0 % with Gossip", or "80.0 % alone"."""
    how = "alone" if run_data.name.lower() == "alone" else f"with {run_data.name}"
    return f"{as_text(metric, _result(run_data, metric))} {how}"


def _gain_text(mean: SiteComparison, num_sites: int, how: str) -> str:
    """Return the verdict about the mean over the sites, as a sentence without its full stop."""
    subject = "On average, the sites" if num_sites > 1 else "The site"
    if mean.verdict == BETTER_ALONE:
        return f"{subject} did better alone than {how}"
    if mean.verdict in (GAINED, NOTHING):
        return f"{subject} {mean.verdict} by training {how}"
    whom = "the sites gained on average" if num_sites > 1 else "the site gained"
    return f"It is not clear whether {whom} by training {how}"


def headline(runs: Sequence[RunData], metric: str) -> str:
    """Return the reasons to distrust the final models, if there are any, and then the result."""
    doubts = [(run_data.name, text) for run_data in runs if (text := str(run_data.verdict))]
    texts = [f"{name}: {text}" if len(runs) > 1 else text for name, text in doubts]
    return " ".join([*texts, verdict(runs, metric)])


def verdict(runs: Sequence[RunData], metric: str) -> str:
    """Return the result in a sentence, with one number for each run that it names."""
    order = [run_data for run_data in ranked(runs, metric) if run_data.last(metric)]
    if not order:
        yet = " yet" if any(run_data.run.config.status == "running" for run_data in runs) else ""
        subject = "The run has not" if len(runs) == 1 else "None of the runs has"
        return f"{subject} been evaluated{yet}."
    with_nan = [run_data.name for run_data in order if math.isnan(_result(run_data, metric))]
    if not with_nan:
        return _verdict_of_numbers(runs, order, metric)
    if len(runs) == 1:
        return f"The {metric} is NaN."
    text = f"The {metric} is NaN with {format_list(with_nan, 3)}"
    numbers = order[: -len(with_nan)]
    if len(numbers) > 1:
        return f"{_verdict_of_numbers(runs, numbers, metric)} {text}."
    return f"{text}, and {_result_text(numbers[0], metric)}." if numbers else f"{text}."


def _verdict_of_numbers(runs: Sequence[RunData], order: Sequence[RunData], metric: str) -> str:
    """Return the result of the ranked runs that have ended with a number."""
    best, *others = order
    if len(runs) == 1:
        result = as_text(metric, _result(best, metric))
        return f"The {metric} is {result}{_agreement(best, metric)}."
    texts = [_result_text(run_data, metric) for run_data in order]
    if not others:
        return f"The {metric} is {texts[0]}; no other run has this metric."
    is_tie = len({as_text(metric, _result(run_data, metric)) for run_data in order}) == 1
    if best.method and not is_tie:
        return _verdict_of_methods(runs, order, metric)
    for together in order if len(runs) == 2 else ():
        if mean := _mean_site(runs, together, metric):
            gain = _gain_text(mean, together.run.config.num_nodes, "together")
            return f"{gain}: the {metric} is {format_list(texts)}."
    num_tied = 1 + len([*takewhile(lambda run: not _is_better(runs, best, run, metric), others)])
    rest = f", followed by {format_list(texts[num_tied:], 3)}" if texts[num_tied:] else ""
    if num_tied == 1:
        return f"The best {metric} is {texts[0]}{rest}."
    if len({as_text(metric, _result(run_data, metric)) for run_data in order[:num_tied]}) == 1:
        return f"The {metric} is the same: {format_list(texts[:num_tied], 3)}{rest}."
    return f"There is no clear winner: the {metric} is {format_list(texts[:num_tied], 3)}{rest}."


def _verdict_of_methods(runs: Sequence[RunData], order: Sequence[RunData], metric: str) -> str:
    """Return the result if some of the ranked runs differ only in their seeds."""
    by_method: dict[str, list[RunData]] = {}
    for run_data in order:
        by_method.setdefault(run_data.method, []).append(run_data)
    if len(by_method) == 1:
        texts = [_result_text(run_data, metric) for run_data in order]
        values = f"the {metric} is {format_list(texts, 3)}"
        return f"The recorded settings differ at most in the seed: {values}."
    means = {name: fmean(_result(r, metric) for r in group) for name, group in by_method.items()}
    names = sorted(by_method, key=lambda name: -sign(metric) * means[name])
    texts = [
        f"{as_text(metric, means[name])} with {name} (mean of {len(by_method[name])} runs)"
        if by_method[name][1:]
        else _result_text(by_method[name][0], metric)
        for name in names
    ]
    weakest, rivals = by_method[names[0]][-1], (by_method[name][0] for name in names[1:])
    if all(_is_better(runs, weakest, rival, metric) for rival in rivals):
        return f"The best {metric} is {texts[0]}, followed by {format_list(texts[1:], 3)}."
    return f"There is no clear winner: the {metric} is {format_list(texts, 3)}."


def _agreement(run_data: RunData, metric: str) -> str:
    """Return a clause on whether the nodes agree, or "" if that is unknown or there is only one."""
    if math.isnan(run_data.distance) or run_data.run.config.num_nodes == 1:
        return ""
    if run_data.distance > MAX_DISTANCE:
        return ", but the nodes do not agree yet"
    if below := [*outlier_nodes(run_data, metric).values()].count(BELOW):
        return f", but {format_count(below, 'node')} {'is' if below == 1 else 'are'} {BELOW}"
    # Untrained models agree too, and so may those of nodes that were cut off.
    is_doubtful = str(run_data.verdict) or run_data.verdict.has_gaps
    return "" if is_doubtful else f", and {run_data.compared} agree"


def notes(runs: Sequence[RunData]) -> list[str]:
    """Return a line on what each search chose, and one on the configured outages of all runs."""
    searches = [run_data for run_data in by_folder(runs) if run_data.search_note]
    texts = [f"{r.name}: {r.search_note}" if len(runs) > 1 else r.search_note for r in searches]
    affected = [run_data for run_data in by_folder(runs) if run_data.verdict.outage_note]
    if affected and len(runs) == 1:
        texts.append(affected[0].verdict.outage_note)
    elif affected:
        names = format_list([*dict.fromkeys(run_data.name for run_data in affected)], 3)
        texts.append(f"{OUTAGES} They affected {names}; the report of a single run says how.")
    return list(dict.fromkeys(texts))


def _site_remark(runs: Sequence[RunData], run_data: RunData, metric: str) -> str:
    """Return what the sites of a run gained, without what the verdict says; "" if nothing."""
    alone = baseline(runs, run_data)
    per_site = sites(run_data, alone, metric) if alone else []
    if not (mean := overall(per_site, metric)):
        return ""
    texts = [summary(per_site)] if len(per_site) > 1 else []
    gain = _gain_text(mean, len(per_site), f"with {run_data.name}")
    if not _mean_site(runs, run_data, metric):
        values = [as_text(metric, score.value) for score in (mean.together, mean.alone)]
        why = "In the mean over the sites that evaluated both models"
        texts.insert(0, f"{gain}. {why}, the {metric} is {values[0]}, against {values[1]} alone.")
    elif len(runs) > 2:
        texts.insert(0, f"{gain}.")
    return " ".join(texts)


def _secure_remark(run_data: RunData, name: str) -> str:
    text = f"The run{name} added the nodes' updates in secure sums"
    if any(e.nodes for e in run_data.evaluations) or not run_data.evaluations:
        return f"{text}."
    return f"{text}, and their metrics too: there are no figures of single nodes."


def remarks(runs: Sequence[RunData], metric: str) -> list[str]:
    """Return what else to know about the result, and what to do if nodes do not agree."""
    texts = []
    best, *others = ranked(runs, metric)
    for run_data in runs:
        name, row = f" ({run_data.name})" if others else "", run_data.run.end
        if row and row.planned_rounds:
            texts.append(
                f"The run{name} ended early, after round {row.round} of {row.planned_rounds}."
            )
        if run_data.run.config.status == "running":
            rounds = f"{run_data.run.last_round} of {run_data.run.config.num_rounds}"
            texts.append(f"The run{name} is still going, or was killed, after round {rounds}.")
        if run_data.verdict.is_secure:
            texts.append(_secure_remark(run_data, name))
    texts += filter(None, (_site_remark(runs, run_data, metric) for run_data in runs))
    if apart := [run_data for run_data in runs if run_data.distance > MAX_DISTANCE]:
        where = f" in {format_list([run_data.name for run_data in apart], 3)}" if others else ""
        texts.append(
            f"The nodes' models were still far apart after the last round{where}. More rounds, a "
            "smaller learning rate or a better connected topology can help (see flwr-gossip "
            f"topology --nodes {apart[0].run.config.num_nodes})."
        )
    for other, axis in product(others, ("updates", "bytes", "seconds")):
        if best.method:
            continue  # it may only be the luckiest seed
        if other.is_alone and axis != "updates":
            continue  # its traffic and time are those of a baseline, not of another method
        end = other.last(metric)
        if axis == "seconds" and axes_of([best, other]) != AXES:
            continue  # simulated times are compared by the race
        cost = getattr(end, axis, math.nan)
        later = next((e for e in best.finite_curve(metric) if getattr(e, axis) >= cost), None)
        if end and later and _beats(end, later, metric):
            amount = format_count(number(cost), "local update")
            if axis != "updates":
                amount = size_text(cost) if axis == "bytes" else time_text(cost)
            other_text, best_text = (as_text(metric, e.metrics[metric].mean) for e in (end, later))
            texts.append(
                f"After {amount}, {other.name} had {other_text}, while {best.name} had {best_text} "
                "at the same or a higher cost."
            )
    return texts[:5]
