"""Chooses the metric by which ``TeleportationSearch`` ranks candidates, if the user has named none.

The choice is a heuristic on the names of the evaluation metrics. It prefers a loss that differs
between the candidates, and then the name that looks most like an overall accuracy. Measures of
dispersion (*spreads*), such as "acc_std", are skipped.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence

from flwr_gossip.server_free.runs.metric_names import metric_kind

LOSSES = ("loss", "eval_loss", "eval-loss", "test_loss", "val_loss")

_ACCURACY = re.compile(r"(?:(?<![a-zA-Z])a|A)(?i:cc(?:uracy)?)(?![a-z])")
"""Matches the word in "accuracy", "val_acc" and "testAcc", but not in "accepted" or "jaccard"."""

_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+")
_SPREAD = re.compile(
    "std.*|sd|sigma|var|varia(nce|tion|bility)|deviation"
    "|iqr|range|spread|gap|disparity|dispersion|gini",
    re.I,
)
_SPREAD_AT_END = re.compile("dev|cv|sem?|mad|ci|pm|err|diff.*", re.I)
"""These mark a spread except as the first word, where "dev" and "cv" name the evaluation data."""

_NEUTRAL = re.compile(
    "val|valid.*|test|eval.*|dev|cv|mean|avg|average|overall|total|global|central.*|server", re.I
)
"""Words that do not narrow an accuracy down, so that it still counts as the overall accuracy."""

_VARIANT = re.compile("balanced|macro|micro|weighted|sparse|categorical|binary", re.I)
"""Words for the way in which an overall accuracy is computed."""


def default_metric(evaluations: Sequence[Mapping[str, float]]) -> str:
    """Return the first loss that tells the candidates apart, else the accuracy, else "".

    ``evaluations`` has the metrics of each candidate. If neither a loss nor the accuracy varies,
    the first of them that exists is returned anyway.
    """
    names = {name for metrics in evaluations for name in metrics}
    varying = {name for name in names if varies(name, evaluations)}
    for usable in (varying, names):
        if options := [name for name in LOSSES if name in usable] + best_accuracies(usable):
            return options[0]
    return ""


def best_accuracies(names: Collection[str]) -> list[str]:
    """Return the names that are most likely the overall accuracy, the shortest one first."""
    accuracies = [name for name in without_spreads(names) if _ACCURACY.search(name)]
    ranks = {
        name: _rank(name)
        for name in accuracies
        # Skip derived names: this package's aggregation adds "acc_test-min" for "acc_test".
        if metric_kind(name) == 0 and name.rpartition("-")[0] not in accuracies
    }
    best = [name for name, rank in ranks.items() if rank == min(ranks.values())]
    return sorted(best, key=lambda name: (len(name), name))


def is_overall(accuracy: str) -> bool:
    """Return whether no word of this name narrows the accuracy down, as "0" does in "acc_0"."""
    words = _other_words(accuracy)
    return all(_NEUTRAL.fullmatch(word) or _VARIANT.fullmatch(word) for word in words)


def without_spreads(names: Collection[str]) -> list[str]:
    """Return the names that do not denote a spread such as "acc_std"."""
    return [name for name in names if not _is_spread(_WORD.findall(name))]


def _is_spread(words: list[str]) -> bool:
    return any(map(_SPREAD.fullmatch, words)) or any(map(_SPREAD_AT_END.fullmatch, words[1:]))


def _rank(name: str) -> tuple[bool, ...]:
    """Return a sort key that prefers "accuracy" to "val_acc", "acc_0" and "train_acc" in turn."""
    words = _other_words(name)
    is_variant = any(map(_VARIANT.fullmatch, words))
    return "train" in name.lower(), not is_overall(name), is_variant, bool(words)


def _other_words(accuracy: str) -> list[str]:
    return _WORD.findall(_ACCURACY.sub(" ", accuracy))


def varies(name: str, evaluations: Sequence[Mapping[str, float]]) -> bool:
    """Return whether a metric's finite values differ. A single one does not count as constant."""
    values = (metrics.get(name, math.nan) for metrics in evaluations)
    finite = list(filter(math.isfinite, values))
    # The means of a constant over different nodes can differ in their last bits.
    return len(finite) == 1 or any(not math.isclose(value, finite[0]) for value in finite)
