"""Aggregation of the nodes' metrics into one mapping per round.

Decentralized training gives every node the same weight, while Flower's FedAvg weights nodes by
their number of examples. Both means are reported, so runs of either kind can be compared.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from logging import WARNING
from typing import Any

from .logs import log


def aggregate(
    nodes: Sequence[Mapping[str, Any]],
    weighted_by_key: str,
    spread: bool = False,
    by_examples: bool = False,
) -> dict[str, Any]:
    """Return each metric as ``key``, the mean over nodes, and ``key-weighted``, by examples.

    Nodes without examples and values that are NaN are left out, unless there are no others. If the
    nodes report a metric with a name such as ``key-weighted`` themselves, it keeps that name.

    Parameters
    ----------
    nodes : sequence of mappings
        Metric -> number or list of numbers, for each node.
    weighted_by_key : str
        The metric with a node's number of examples. It is not in the result.
    spread : bool (default: False)
        Whether to add ``key-min`` and ``key-max`` over the nodes.
    by_examples : bool (default: False)
        Whether ``key`` is the weighted mean too, as in FedAvg.
    """
    nodes = with_examples(nodes, weighted_by_key)
    merged: dict[str, Any] = {}
    for key in dict.fromkeys(key for node in nodes for key in node):
        if key == weighted_by_key:
            continue
        reporters = [node for node in nodes if key in node]
        values = [node[key] for node in reporters]
        if len({len(value) if isinstance(value, list) else -1 for value in values}) > 1:
            log(WARNING, "metric %r is left out: its values differ in length between nodes.", key)
            continue
        merged[key] = _mean(values, [1.0] * len(values))
        weights = [node.get(weighted_by_key) for node in reporters]
        examples = [float(w) for w in weights if isinstance(w, int | float) and w >= 0]
        if len(examples) == len(values) and sum(examples) > 0:
            merged.setdefault(f"{key}-weighted", _mean(values, examples))
            if by_examples:
                merged[key] = _mean(values, examples)
        if spread and not isinstance(values[0], list):
            numbers = [value for value in values if not has_nan(value)] or values
            merged.setdefault(f"{key}-min", min(numbers))
            merged.setdefault(f"{key}-max", max(numbers))
    return merged


def with_examples(
    nodes: Sequence[Mapping[str, Any]], weighted_by_key: str
) -> Sequence[Mapping[str, Any]]:
    """Drop the nodes that report nothing or 0 examples, unless no node would remain."""
    return [node for node in nodes if node and node.get(weighted_by_key) != 0] or nodes


def has_nan(value: Any) -> bool:
    """Return whether a metric is NaN, or is a list with a NaN."""
    return any(map(math.isnan, value)) if isinstance(value, list) else math.isnan(value)


def _mean(values: Sequence[Any], weights: Sequence[float]) -> Any:
    if isinstance(values[0], list):
        return [_mean(column, weights) for column in zip(*values, strict=True)]
    pairs = [(v, w) for v, w in zip(values, weights, strict=True) if not math.isnan(v)]
    total = sum(w for _, w in pairs)
    return float(sum(v * w for v, w in pairs) / total) if total else math.nan
