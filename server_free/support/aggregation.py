"""Aggregation of the nodes' metrics into one mapping per round, as Flower's FedAvg does it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from logging import WARNING
from typing import Any

from .logs import log


def aggregate(
    nodes: Sequence[Mapping[str, Any]], weighted_by_key: str, spread: bool = False
) -> dict[str, Any]:
    """Return each metric as ``key``, its mean by examples, which is NaN if any node's value is.

    ``key-weighted`` has the same value. If a node has no number of examples, ``key`` is the plain
    mean, and ``key-weighted`` is left out. If the nodes report a metric with such a name
    themselves, it keeps that name.

    Parameters
    ----------
    nodes : sequence of mappings
        Metric -> number or list of numbers, for each node.
    weighted_by_key : str
        The metric with a node's number of examples. It is not in the result.
    spread : bool (default: False)
        Whether to add ``key-min`` and ``key-max`` over the nodes that have examples.
    """
    merged: dict[str, Any] = {}
    for key in dict.fromkeys(key for node in nodes for key in node):
        if key == weighted_by_key:
            continue
        reporters = [node for node in nodes if key in node]
        values = [node[key] for node in reporters]
        if len({len(value) if isinstance(value, list) else -1 for value in values}) > 1:
            log(WARNING, "metric %r is left out: its values differ in length between nodes.", key)
            continue
        weights = [node.get(weighted_by_key) for node in reporters]
        examples = [float(w) for w in weights if isinstance(w, int | float) and w >= 0]
        is_weighted = len(examples) == len(values) and sum(examples) > 0
        if not is_weighted:
            examples = [1.0] * len(values)
        merged[key] = _mean(values, examples)
        if is_weighted:
            merged.setdefault(f"{key}-weighted", merged[key])
        if spread and not isinstance(values[0], list):
            counted = [value for value, count in zip(values, examples, strict=True) if count]
            counted = [math.nan] if any(map(math.isnan, counted)) else counted
            merged.setdefault(f"{key}-min", min(counted))
            merged.setdefault(f"{key}-max", max(counted))
    return merged


def _mean(values: Sequence[Any], weights: Sequence[float]) -> Any:
    if isinstance(values[0], list):
        return [_mean(column, weights) for column in zip(*values, strict=True)]
    return float(sum(v * w for v, w in zip(values, weights, strict=True)) / sum(weights))
