"""The vectorized simulation's training data: one tensor of samples, which all nodes index.

Samples are stored once, so their memory does not grow with the number of nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation.network.distributions import Ints

ArrayOrTensor = Tensor | NDArray[Any]
Pair = tuple[ArrayOrTensor, ArrayOrTensor]


@dataclass(frozen=True, slots=True, eq=False)
class NodeData:
    """The training data of all nodes: the samples, and their partition over the nodes.

    Create it with :meth:`from_pairs` or :meth:`from_partition`.

    Parameters
    ----------
    inputs, targets : tensors of N samples
        Samples along the first axis.
    indices : (M,) int64
        The samples of node 0, then those of node 1, and so on. Several nodes may have the same
        sample.
    starts : (n + 1,) int64
        Node i has the samples ``indices[starts[i] : starts[i + 1]]``, at least one.
    """

    inputs: Tensor
    targets: Tensor
    indices: Ints
    starts: Ints

    def __post_init__(self) -> None:
        _check_samples("the data", self.inputs, self.targets)
        if len(self.starts) < 2:
            raise PlanError("the data must cover at least 1 node, got 0 nodes.")
        empty = np.flatnonzero(np.diff(self.starts) < 1)
        if len(empty):
            raise PlanError(
                f"node {empty[0]} has no samples ({len(empty)} nodes have none), but every node "
                "needs at least 1: leave such nodes out, or partition the data differently."
            )
        for extreme in (self.indices.min(), self.indices.max()):  # needs no temporary array
            if not 0 <= extreme < len(self.inputs):
                raise PlanError(
                    f"the partition must name samples between 0 and {len(self.inputs) - 1}, "
                    f"got {extreme}."
                )

    @staticmethod
    def from_pairs(pairs: Sequence[Pair]) -> NodeData:
        """Return the data from one pair (inputs, targets) of tensors or arrays for each node."""
        if isinstance(pairs, Mapping | str) or not isinstance(pairs, Iterable):
            raise PlanError(
                "data must be NodeData or a list with one pair (inputs, targets) for each node, "
                f"got {type(pairs).__name__}."
            )
        tensors = [checked_pair(f"the data of node {n}", pair) for n, pair in enumerate(pairs)]
        if not tensors:
            raise PlanError("the data must have at least one pair (inputs, targets), got 0 nodes.")
        for node, pair in enumerate(tensors):
            for name, values, first in zip(("inputs", "targets"), pair, tensors[0], strict=True):
                if values.shape[1:] != first.shape[1:] or values.dtype != first.dtype:
                    raise PlanError(
                        f"the {name} of node {node} are {values.dtype} of shape "
                        f"{tuple(values.shape[1:])} a sample, those of node 0 {first.dtype} of "
                        f"{tuple(first.shape[1:])}; they must agree."
                    )
        starts = np.cumsum([0, *(len(inputs) for inputs, _ in tensors)])
        return NodeData(
            torch.cat([inputs for inputs, _ in tensors]),
            torch.cat([targets for _, targets in tensors]),
            np.arange(starts[-1]),
            starts,
        )

    @staticmethod
    def from_partition(
        inputs: ArrayOrTensor,
        targets: ArrayOrTensor,
        partition: Sequence[ArrayLike] | NDArray[Any],
    ) -> NodeData:
        """Return the data from one set of samples and the indices that each node has.

        Parameters
        ----------
        inputs, targets : tensors or numpy arrays of N samples
            Stored once, for any number of nodes.
        partition : sequence of n integer arrays, or one (n, m) integer array
            For each node the indices of its samples, at least one, in 0..N-1.
        """
        if isinstance(partition, np.ndarray) and partition.ndim == 2 and len(partition):
            starts = np.arange(len(partition) + 1) * partition.shape[1]
            indices = _checked_indices(0, partition.ravel())
        else:
            rows = [_checked_indices(node, row) for node, row in enumerate(partition)]
            starts = np.cumsum([0, *map(len, rows)], dtype=np.int64)
            indices = np.concatenate(rows) if rows else np.zeros(0, dtype=np.int64)
        return NodeData(as_tensor(inputs), as_tensor(targets), indices, starts)

    @property
    def num_nodes(self) -> int:
        """Number of nodes n."""
        return len(self.starts) - 1

    def sizes(self, nodes: Ints) -> Ints:
        """Return how many samples each of these nodes has, (c,) int64."""
        return self.starts[nodes + 1] - self.starts[nodes]

    def batch(self, nodes: Ints, positions: Ints) -> tuple[Tensor, Tensor]:
        """Return inputs and targets, (c, b, ...), at the given positions of each node's own data.

        ``nodes`` is (c,). ``positions`` is (c, b), each below the node's number of samples.
        """
        indices = torch.from_numpy(self.indices[self.starts[nodes][:, None] + positions].ravel())
        indices = indices.to(self.inputs.device)
        inputs, targets = (
            values.index_select(0, indices).view(*positions.shape, *values.shape[1:])
            for values in (self.inputs, self.targets)
        )
        return inputs, targets

    def extremes(self) -> tuple[list[int], Tensor, Tensor]:
        """Return the samples with the smallest and the largest integer target, and their nodes.

        A class index that is out of range shows up in one of them. The result is (nodes, inputs,
        targets) of c = 2 nodes, or c = 0 if the targets are floats. Inputs and targets are
        (c, 2, ...): each sample appears twice, as a batch of two.
        """
        samples: list[int] = []
        if not self.targets.is_floating_point() and self.targets.numel():
            is_used = np.zeros(len(self.targets), dtype=bool)
            is_used[self.indices] = True
            in_use = torch.from_numpy(np.flatnonzero(is_used)).to(self.targets.device)
            values = self.targets[in_use]
            width = values[0].numel()
            samples = [int(in_use[int(at) // width]) for at in (values.argmin(), values.argmax())]
        positions = [int((self.indices == sample).argmax()) for sample in samples]
        nodes = (np.searchsorted(self.starts, positions, side="right") - 1).tolist()
        twice = torch.tensor(samples, dtype=torch.int64).repeat(2, 1).T
        return nodes, self.inputs[twice], self.targets[twice]

    def examples(self) -> tuple[Tensor, Tensor]:
        """Return inputs and targets of 30 evenly spaced samples, and of the :meth:`extremes`."""
        spread = np.linspace(0, len(self.indices) - 1, 30).astype(np.int64)
        indices = torch.from_numpy(self.indices[spread]).to(self.inputs.device)
        _, inputs, targets = self.extremes()
        return (
            torch.cat([self.inputs[indices], inputs[:, 0]]),
            torch.cat([self.targets[indices], targets[:, 0]]),
        )

    def placed(self, device: torch.device, dtype: torch.dtype) -> NodeData:
        """Return the data on a device: floats in the model's dtype, integer targets as int64."""
        inputs, targets = (
            values.to(device, dtype if values.is_floating_point() else int_dtype).contiguous()
            for values, int_dtype in ((self.inputs, self.inputs.dtype), (self.targets, torch.int64))
        )
        return NodeData(inputs, targets, self.indices, self.starts)


def as_tensor(values: ArrayOrTensor) -> Tensor:
    """Return the values as a tensor, sharing their memory if possible."""
    if isinstance(values, Tensor):
        return values.detach()
    try:
        return torch.from_numpy(np.asarray(values, order="C"))
    except (TypeError, ValueError) as error:
        raise PlanError(
            f"{type(values).__name__} cannot be converted to a tensor; pass tensors or numpy "
            f"arrays of numbers, with all samples of one shape: {error}"
        ) from error


def checked_pair(name: str, pair: Pair) -> tuple[Tensor, Tensor]:
    """Return a validated pair as tensors. A ``PlanError`` refers to the pair as ``name``."""
    if not isinstance(pair, Sequence) or isinstance(pair, str) or len(pair) != 2:
        raise PlanError(
            f"{name} must be a pair (inputs, targets) of tensors or numpy arrays, "
            f"got {type(pair).__name__}."
        )
    inputs, targets = as_tensor(pair[0]), as_tensor(pair[1])
    _check_samples(name, inputs, targets)
    return inputs, targets


def _check_samples(name: str, inputs: Tensor, targets: Tensor) -> None:
    shapes = f"inputs of shape {tuple(inputs.shape)} and targets of {tuple(targets.shape)}"
    if inputs.ndim < 1 or targets.ndim < 1 or len(inputs) != len(targets):
        raise PlanError(
            f"{name} must have as many targets as inputs, with samples along the first axis, "
            f"got {shapes}."
        )
    if len(inputs) == 0:
        raise PlanError(f"{name} must have at least 1 sample, got {shapes}.")


def _checked_indices(node: int, row: ArrayLike) -> Ints:
    indices = np.asarray(row)
    if indices.ndim != 1 or (indices.size and not np.issubdtype(indices.dtype, np.integer)):
        raise PlanError(
            f"the partition must give node {node} a list of sample indices, got {indices.dtype} "
            f"values of shape {indices.shape}."
        )
    return indices.astype(np.int64, copy=False)
