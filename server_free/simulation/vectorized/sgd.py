"""SGD with heavy-ball momentum and weight decay, as in ``torch.optim.SGD``, for many slots.

This is the local optimizer of the vectorized simulation, in which each slot's model is a row of one
matrix.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation.network.distributions import Ints
from flwr_gossip.server_free.support.validation import check_number

from .batched import Views

LearningRate = float | Callable[[int], float]
"""A constant, or a schedule that maps the round (from 1) to a learning rate."""


@dataclass(frozen=True, slots=True)
class SGD:
    """The update ``g += weight_decay * p; v = momentum * v + g; p -= learning_rate * v``.

    The momentum is Polyak's heavy ball (1964). The fields are arguments of :func:`.simulate`.
    """

    learning_rate: LearningRate
    momentum: float = 0.0
    weight_decay: float = 0.0
    momentum_travels: bool = True

    def __post_init__(self) -> None:
        if not callable(self.learning_rate):
            check_number("learning_rate", self.learning_rate)
        check_number("momentum", self.momentum, below=1.0)
        check_number("weight_decay", self.weight_decay)
        if not isinstance(travels := self.momentum_travels, bool):
            raise PlanError(f"momentum_travels must be True or False, got {travels!r}.")

    def rate(self, round: int) -> float:
        """Return the learning rate of a round."""
        if not callable(self.learning_rate):
            return float(self.learning_rate)
        rate = self.learning_rate(round)
        check_number(f"learning_rate({round})", rate)
        return float(rate)

    def step(self, views: Views, gradients: Views, buffers: Views | None, rate: float) -> None:
        """Take one step in place, for parameters, gradients and buffers of the same shapes."""
        for index, (parameter, gradient) in enumerate(zip(views, gradients, strict=True)):
            if self.weight_decay:
                gradient = gradient.add(parameter, alpha=self.weight_decay)
            if buffers is not None:
                gradient = buffers[index].mul_(self.momentum).add_(gradient)
            parameter.add_(gradient, alpha=-rate)


class Momenta:
    """The momentum buffers of all slots or of all nodes, which are zero at first.

    A slot's buffer is handed over with the slot's model to its next holder, but not mixed. A node's
    buffer stays on the node. Only nodes that have been active take memory.
    """

    def __init__(self, num_owners: int, like: Tensor) -> None:
        self._rows = torch.zeros_like(like)
        self._row_indices = np.full(num_owners, -1, dtype=np.int64)
        self._num_used = 0

    def rows(self, owners: Ints) -> AbstractContextManager[Tensor]:
        """Return the buffers of these slots or nodes, (c, width), as :func:`rows_of` does."""
        fresh = owners[self._row_indices[owners] < 0]
        self._row_indices[fresh] = np.arange(self._num_used, self._num_used + len(fresh))
        self._num_used += len(fresh)
        if self._num_used > len(self._rows):
            capacity = min(len(self._row_indices), max(self._num_used, 2 * len(self._rows)))
            more = self._rows.new_zeros(capacity - len(self._rows), self._rows.shape[-1])
            self._rows = torch.cat([self._rows, more])
        return rows_of(self._rows, self._row_indices[owners])


@contextmanager
def rows_of(matrix: Tensor, indices: Ints) -> Iterator[Tensor]:
    """Yield rows of a matrix, to be changed in place.

    They are a view if the indices are consecutive, otherwise a copy that is written back.
    """
    if (np.diff(indices) == 1).all():
        yield matrix[int(indices[0]) : int(indices[-1]) + 1]
    else:
        rows = matrix[indices]
        yield rows
        matrix[indices] = rows
