"""Guesses from a metric's name whether lower is better, for the log, ``watch`` and the report."""

from __future__ import annotations

import re

_LOSS = re.compile("perplexity|ms[el]|map?e|nll|entropy|(?<![a-z])(wer|cer|ppl)(?![a-z])", re.I)
_GAIN = re.compile("acc|f1|auc|precision|recall|score|r2|iou|dice|bleu", re.I)


def metric_kind(metric: str) -> int:
    """Return 0 for an accuracy or a similar score, 1 for a loss, and 2 for any other metric."""
    if re.search("loss|error", metric, re.I):  # also "dice_loss"
        return 1
    return 0 if _GAIN.search(metric) else 1 if _LOSS.search(metric) else 2


def is_loss(metric: str) -> bool:
    """Return whether lower values of the metric are better."""
    return metric_kind(metric) == 1
