"""Guesses from a metric's name whether lower is better, and whether it is a share."""

from __future__ import annotations

import re

_LOSS = re.compile("perplexity|ms[el]|map?e|nll|entropy|(?<![a-z])(wer|cer|ppl)(?![a-z])", re.I)
_GAIN = re.compile("acc|f1|auc|precision|recall|score|r2|iou|dice|bleu", re.I)
_SHARE = re.compile(
    r"accuracy|precision|recall|sensitivity|specificity|jaccard|concordance|c.?index"
    r"|(?<![a-z])(accs?|f1|au(ro|pr)?c|m?iou|dice|top.?\d+)(?![a-z])"
)


def metric_kind(metric: str) -> int:
    """Return 0 for an accuracy or a similar score, 1 for a loss, and 2 for any other metric."""
    if re.search("loss|error", metric, re.I):  # also "dice_loss"
        return 1
    return 0 if _GAIN.search(metric) else 1 if _LOSS.search(metric) else 2


def is_loss(metric: str) -> bool:
    """Return whether lower values of the metric are better."""
    return metric_kind(metric) == 1


def is_share(metric: str) -> bool:
    """Return whether the metric is a share, such as an accuracy, and so reads well in percent."""
    words = re.sub("(?<=[a-z])(?=[A-Z])", " ", metric).replace("Io U", "IoU")  # as in "testAcc"
    return not is_loss(metric) and bool(_SHARE.search(words.lower()))
