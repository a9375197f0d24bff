"""Evaluation in the vectorized simulation: each slot's model and their mean, on one test set.

The k slots' mixed models are the rows of the matrix ``z``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from flwr_gossip.server_free.errors import ModelError, PlanError, one_line
from flwr_gossip.server_free.simulation.network.distributions import Floats

from .batched import BatchedModel
from .node_data import NodeData, Pair, checked_pair

Metric = Callable[[Any, Tensor], Any]
"""``(outputs, targets) -> number``, on the whole test set."""

_SAMPLES_AT_ONCE = 2048  # samples times slots in one batched forward
_BLOCK_ELEMENTS = 1 << 22


class Evaluator:
    """Computes metrics of models on test data.

    All metrics are tried on the initial model: otherwise a mistake shows up only at the first
    evaluation. The data and the metrics are as in :func:`.simulate`; errors call the data ``name``.

    Raises
    ------
    PlanError
        If the data are no pair, or the metrics do not map names to functions.
    ModelError
        If the model fails on the data, or a metric does not give a number.
    """

    def __init__(
        self, model: BatchedModel, name: str, data: Pair, metrics: Mapping[str, Metric] | None
    ) -> None:
        samples = NodeData.from_pairs([checked_pair(name, data)])
        samples = samples.placed(model.start.device, model.layout.dtype)
        self.model, self.inputs, self.targets = model, samples.inputs, samples.targets
        if metrics is None:
            metrics = {"loss": model.loss}
            if not self.targets.is_floating_point():
                metrics["accuracy"] = accuracy
        if not isinstance(metrics, Mapping):
            raise PlanError(
                f"metrics must map names to functions, as in {{'accuracy': accuracy}}, "
                f"got {type(metrics).__name__}."
            )
        subject = f"{name} with inputs of shape {tuple(self.inputs.shape)}"
        try:
            views = model.layout.views(model.start[None])
            outputs = model.outputs(views, self.inputs[:2])[0]
        except Exception as error:
            raise ModelError(
                f"the model fails on {subject} ({self.inputs.dtype}): {one_line(error)}"
            ) from error
        for title, metric in metrics.items():
            if not isinstance(title, str) or not callable(metric):
                raise PlanError(
                    "metrics must map names to functions (outputs, targets) -> number, "
                    f"got {title!r}: {metric!r}."
                )
            try:
                self._measure(model.start[None], {title: metric})
            except Exception as error:
                raise ModelError(
                    f"metrics: {title!r} gives no number on {subject}, targets of "
                    f"{tuple(self.targets.shape)} ({self.targets.dtype}) and outputs of "
                    f"{tuple(outputs.shape)} for 2 samples: {one_line(error)}"
                ) from error
        self.metrics = dict(metrics)

    def slots(self, z: Tensor) -> dict[str, Floats]:
        """Return each metric of the slots' models, (k, width), as (k,) float64."""
        return self._measure(z, self.metrics)

    def _measure(self, z: Tensor, metrics: Mapping[str, Metric]) -> dict[str, Floats]:
        slots = max(1, min(16, _SAMPLES_AT_ONCE // len(self.inputs)))
        batches = torch.split(self.inputs, max(1, _SAMPLES_AT_ONCE // slots))
        values = []
        for rows in torch.split(z, slots):
            views = self.model.layout.views(rows)
            parts = [self.model.outputs(views, inputs) for inputs in batches]
            for outputs in torch.cat(parts, dim=1):
                values.append([float(f(outputs, self.targets)) for f in metrics.values()])
        return dict(zip(metrics, np.array(values, dtype=np.float64).T, strict=False))

    def record(self, mean: Tensor, slots: Mapping[str, Floats]) -> dict[str, float]:
        """Return the history's entries for the metrics of the slots and of their mean model.

        ``test_NAME`` is the mean over the slots, ``test_NAME_min`` and ``test_NAME_max`` are the
        smallest and the largest value, and ``served_NAME`` is the metric of the mean model.
        """
        served = self.slots(mean[None])
        return spread("test", slots) | {
            f"served_{name}": float(values[0]) for name, values in served.items()
        }


def spread(prefix: str, metrics: Mapping[str, Floats]) -> dict[str, float]:
    """Return the mean, the smallest and the largest value of each metric, for the history."""
    record = {}
    for name, values in metrics.items():
        record[f"{prefix}_{name}"] = float(values.mean())
        # A user's metric with the same name takes precedence.
        record.setdefault(f"{prefix}_{name}_min", float(values.min()))
        record.setdefault(f"{prefix}_{name}_max", float(values.max()))
    return record


def accuracy(outputs: Tensor, targets: Tensor) -> float:
    """Return the share of samples whose largest output is the target."""
    return (outputs.argmax(dim=1) == targets).double().mean().item()


def mean_model(z: Tensor, shares: Floats | None) -> Tensor:
    """Return the mean of the rows of z, weighted by the ``shares``, (k,), if there are any."""
    if shares is None or not shares.any():
        return z.mean(dim=0)
    return z.new_tensor(shares / shares.sum()) @ z


def consensus_distance(z: Tensor) -> float:
    """Return ``(1/k) sum_i ||z_i - mean z||^2`` of the rows of z, exactly (no sketch)."""
    mean = z.mean(dim=0)
    rows = max(1, _BLOCK_ELEMENTS // z.shape[1])
    sums = [((block - mean) ** 2).sum(dtype=torch.float64) for block in torch.split(z, rows)]
    return float(torch.stack(sums).sum().item()) / len(z)
