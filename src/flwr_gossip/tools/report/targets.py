"""The target of a race between runs: its default, the parsing of ``--target``, and its text.

A race compares runs by the time that they need to bring a metric to the target value.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs import metric_names
from flwr_gossip.server_free.support.logs import format_list

from .run_data import SERVED
from .verdicts import as_text

_PROGRESS = 0.95  # the default target lies before the plateau, where chance decides the time


def default_target(curves: Sequence[Sequence[float]], is_loss: bool) -> float:
    """Return a round value about 95 % of the way from a strategy's first to its best value.

    ``curves`` has the values of each draw (network seed), from its first evaluation on. The weakest
    draw counts, so all reach the target. A loss that falls to under a tenth at once counts from
    there. Values that are not finite are skipped. Raises ``RunError`` if there are no others.
    """
    sign = -1 if is_loss else 1
    draws = [[sign * value for value in curve if math.isfinite(value)] for curve in curves]
    if not any(draws):
        raise RunError("The run has no finite value to take a target from; set one with --target.")
    weakest = min(filter(None, draws), key=max)
    best = max(weakest)
    # An untrained model may have any loss, so much that one round would pass for the whole way.
    is_far_off = is_loss and len(weakest) > 2 and best > weakest[1] > weakest[0] / 10
    progress = best - weakest[1 if is_far_off else 0]
    if not 1e-300 < progress < 1e300:
        return sign * best
    digits = 1 - math.floor(math.log10(progress))
    step = 10.0**-digits
    below = math.floor((best - (1 - _PROGRESS) * progress) / step) * step
    return sign * min(best, round(below, digits))


def wrong_direction(metric: str, curves: Sequence[Sequence[float]]) -> str:
    """Return a sentence if a metric that must rise, judging by its name, falls in all draws."""
    draws = [[value for value in curve if math.isfinite(value)] for curve in curves]
    falls = all(len(draw) > 1 and median(draw[1:]) < draw[0] for draw in draws)
    if metric_names.is_loss(metric) or not falls:
        return ""
    return (
        f"The {metric} falls during the training, but counts as better if it rises. If less is "
        "better, put 'loss' or 'error' into its name; or choose another metric with --target."
    )


def parse_target(text: str, values: Mapping[str, Sequence[float]]) -> tuple[str, float]:
    """Return the metric and the value of a target such as "90%", "0.9" or "loss=0.3".

    ``values`` has the values seen of each metric, the main metric first. The result names one of
    its keys; "loss" also finds "loss of the global model". Raises ``RunError`` for invalid text.
    """
    name, _, number = (part.strip() for part in text.rpartition("="))
    matches = [key for key in values if name in ("", key, key.removesuffix(SERVED))]
    if not matches:
        available = format_list([*dict.fromkeys(key.removesuffix(SERVED) for key in values)])
        raise RunError(f"--target is {text!r}, but the runs have {available or 'no metric'}.")
    metric = name if name in values else matches[0]
    is_percent = number.endswith("%")
    try:
        value = float(number.removesuffix("%"))
    except ValueError:
        value = math.nan
    if metric_names.is_loss(metric):
        if is_percent or not math.isfinite(value):
            raise RunError(
                f"--target for the {metric} must be a number, such as 0.3, got {text!r}."
            )
        return metric, value
    is_share = all(0 <= seen <= 1 for seen in values[metric] if math.isfinite(seen))
    if is_share and is_percent:
        value = round(value / 100, 12)
    if not math.isfinite(value) or (is_share and not 0 <= value <= 1):
        raise RunError(f"--target is {text!r}; write the {metric} as in 0.9 or 90%.")
    return metric, value


def target_text(metric: str, target: float) -> str:
    """Return a target as in "90.0 % accuracy" or "loss 0.3 (global model)"."""
    name, value = metric.removesuffix(SERVED), as_text(metric, target)
    goal = f"{value} {name}" if value.endswith("%") else f"{name} {value}"
    return goal if name == metric else f"{goal} (global model)"
