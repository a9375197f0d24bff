"""A torch model that is a point, whose distance to each node's targets is minimized."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn


class Point(nn.Module):
    """Every sample's output is the point, which consists of one or several parameters."""

    def __init__(self, **start: np.ndarray) -> None:
        super().__init__()
        for name, array in start.items():
            self.register_parameter(name, nn.Parameter(torch.from_numpy(array.copy())))

    def forward(self, inputs: Tensor) -> Tensor:
        point = torch.cat([parameter.reshape(-1) for parameter in self.parameters()])
        return point.expand(len(inputs), -1)


def half_square(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return 1/2 ||x - b||^2, the mean over the samples b."""
    return 0.5 * ((outputs - targets) ** 2).sum(dim=1).mean()
