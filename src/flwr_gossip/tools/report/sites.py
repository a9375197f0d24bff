"""For the HTML report, tests whether each site gains from the common model over training alone.

A strategy's option ``compare`` adds a second run, the *baseline*, in which each site trains alone.

The intervals are Wilson's 95 % intervals of an accuracy; for other metrics up to 1, such as an AUC,
they are rough. A site gained if Newcombe's interval of the difference lies above 0. In the mean of
the sites each counts alike, and it can show a gain that is too small for a single one. If a site
evaluated only one of the models, the page also gives the mean without it.

With ``compare="cross-site"``, the table also has the best of the others' models, and each site's
own model on the data of all. That takes n (n - 1) evaluations.

In Teleportation, each node trains alone for as many rounds as the average node did. What the app
keeps in its Flower context is still there in the second run. A run that was stopped is not
compared.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from flwr_gossip.server_free.runs.metric_names import is_loss
from flwr_gossip.server_free.runs.reader import ALONE
from flwr_gossip.server_free.support.logs import format_list

from .run_data import RunData, is_finite, measured, sign

FEWEST = 10
"""Examples that a site needs for a verdict of its own."""

SMALL = 0.02
"""A difference that does not matter, as a share. If chance explains more, a test set is too small.
"""

GAINED, NOTHING, BETTER_ALONE = "gained", "gained nothing", "better alone"
TOO_FEW, UNCLEAR = "too few examples to tell", "no clear difference"
_PREDICATES = {
    GAINED: GAINED,
    NOTHING: NOTHING,
    BETTER_ALONE: "did better alone",
    TOO_FEW: "had too few test examples for a separate verdict",
}
_Z = 1.96  # 95 % of a normal distribution lie within this many standard deviations


class Score(NamedTuple):
    """A metric, and the ends of its 95 % confidence interval, NaN if they are not known."""

    value: float
    low: float = math.nan
    high: float = math.nan


class SiteComparison(NamedTuple):
    """The models that a site could use, evaluated on its own data.

    ``other`` is the best model that another site has trained alone. ``alone_everywhere`` is the own
    one on the data of all sites. Both are NaN unless the models were evaluated across sites.
    ``node`` is -1 for the mean over the sites.
    """

    node: int
    examples: float
    alone: Score
    together: Score
    verdict: str
    other: float = math.nan
    alone_everywhere: float = math.nan


def baseline(runs: Sequence[RunData], together: RunData) -> RunData | None:
    """Return the run in which the nodes of the run ``together`` trained alone, if there is one.

    It must have finished: a model that was trained for only a few rounds makes any other look good.
    If there are several, it is the one inside the folder of ``together``.
    """
    if together.is_alone:
        return None
    baselines = [
        run_data
        for run_data in runs
        if run_data.is_alone
        and run_data.run.config.status == "finished"
        and run_data.run.config.nodes == together.run.config.nodes
    ]
    inside = together.run.folder / ALONE
    return min(baselines, key=lambda run_data: run_data.run.folder != inside, default=None)


def sites(together: RunData, baseline: RunData, metric: str) -> list[SiteComparison]:
    """Compare the last evaluations of two runs, for each node that took part in both."""
    ends = [run_data.last(metric) for run_data in (baseline, together)]
    local, common = (end.nodes if end else {} for end in ends)
    others = {row.owner: row.nodes for row in baseline.run.cross_site}
    best = min if is_loss(metric) else max
    comparisons = []
    for node in sorted(local.keys() & common.keys()):
        alone, with_others = _estimate(local[node], metric), _estimate(common[node], metric)
        gain = with_others.value - alone.value
        margin = _margin(alone, with_others)
        verdict = _verdict(sign(metric) * gain, margin, alone.value)
        size = _examples(local[node])
        site = SiteComparison(
            node,
            size,
            alone,
            with_others,
            TOO_FEW if size < FEWEST or math.isnan(gain) else verdict,
            best(
                filter(is_finite, (measured(o.get(node, {}), metric) for o in others.values())),
                default=math.nan,
            ),
            _mean({node: local[node], **others[node]}, metric) if node in others else math.nan,
        )
        comparisons.append(site)
    return comparisons


def overall(comparisons: Sequence[SiteComparison], metric: str) -> SiteComparison | None:
    """Return the mean over the sites that evaluated both models; None if there are none.

    If all sites have the same clear verdict, so has their mean. Otherwise two margins bound the
    part of chance, and the smaller one counts. One follows from the sites' intervals, and suits a
    few large sites. The other is that of a paired t-test, and suits many small ones.
    """
    from scipy.special import stdtrit  # the quantile of Student's t; scipy.stats takes a second

    valid = [site for site in comparisons if math.isfinite(site.together.value - site.alone.value)]
    if not valid:
        return None
    rows = [(s.examples, s.alone.value, s.together.value) for s in valid]
    sizes, alone, together = np.array(rows).T
    weights = sizes if np.isfinite(sizes).all() else np.ones(len(valid))
    weights = weights / weights.sum()
    mean_alone, mean_together = float(weights @ alone), float(weights @ together)
    verdict = valid[0].verdict
    if len(valid) > 1 and (verdict == TOO_FEW or any(site.verdict != verdict for site in valid)):
        gains = sign(metric) * (together - alone)
        gain = float(weights @ gains)
        error = np.linalg.norm(weights * (gains - gain)) * math.sqrt(len(valid) / (len(valid) - 1))
        combined = np.linalg.norm(weights * [_margin(s.alone, s.together) for s in valid])
        margin = np.fmin(combined, stdtrit(len(valid) - 1, 0.975) * error)
        verdict = _verdict(gain, margin, mean_alone, UNCLEAR)
    return SiteComparison(-1, float(sizes.sum()), Score(mean_alone), Score(mean_together), verdict)


def summary(comparisons: Sequence[SiteComparison]) -> str:
    """Return in a sentence how many of several sites have each verdict."""
    counts = Counter(site.verdict for site in comparisons)
    if len(counts) == 1:
        return f"Each of the {len(comparisons):,} sites {_PREDICATES[comparisons[0].verdict]}."
    texts = [f"{counts[key]:,} {text}" for key, text in _PREDICATES.items() if counts[key]]
    return f"Of the {len(comparisons):,} sites, {format_list(texts)}."


def _examples(metrics: Mapping[str, Any]) -> float:
    size = metrics.get("num-examples", metrics.get("num_examples"))
    return size if is_finite(size) and size > 0 else math.nan


def _mean(nodes: Mapping[int, Mapping[str, Any]], metric: str) -> float:
    """Return the mean of a metric over the nodes, weighted by their examples, or NaN."""
    pairs = [(_examples(o), o[metric]) for o in nodes.values() if is_finite(measured(o, metric))]
    if not pairs:  # for instance the loss of a model that has diverged
        return math.nan
    sizes, values = zip(*pairs, strict=True)
    return float(np.average(values, weights=sizes))


def _estimate(metrics: Mapping[str, Any], metric: str) -> Score:
    """Return a metric, and its interval if it is a share (Wilson 1927), which lies in 0..1."""
    value, size = measured(metrics, metric), _examples(metrics)
    if is_loss(metric) or not 0 <= value <= 1:
        return Score(value)
    centre = (value * size + _Z**2 / 2) / (size + _Z**2)
    half = _Z * math.sqrt(value * (1 - value) * size + _Z**2 / 4) / (size + _Z**2)
    low, high = np.clip([centre - half, centre + half], 0, 1)  # only rounding can exceed these
    return Score(value, float(low), float(high))


def _margin(first: Score, second: Score) -> float:
    """Return how much of the difference of two shares chance explains, NaN if it is not known.

    This is the side towards 0 of the interval of Newcombe (1998, method 10), which lies in -1..1.
    """
    smaller, larger = sorted((first, second))
    return math.hypot(smaller.high - smaller.value, larger.value - larger.low)


def _verdict(gain: float, margin: float, alone: float, otherwise: str = TOO_FEW) -> str:
    """Judge a gain by its margin, NaN if that is not known, and the metric of a site alone.

    If the margin is too large, the verdict is ``otherwise``.
    """
    if math.isnan(margin):
        margin = SMALL * abs(alone)
    if abs(gain) > margin:
        return GAINED if gain > 0 else BETTER_ALONE
    return NOTHING if margin <= SMALL * max(1.0, abs(alone)) else otherwise
