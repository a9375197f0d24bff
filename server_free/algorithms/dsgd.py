"""Decentralized SGD: every slot publishes the model that it has trained.

X. Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?", NeurIPS 2017,
arXiv:1705.09056, Algorithm 1, in the order "train, then mix".
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from .algorithm import Algorithm, State, Vector


@dataclass(frozen=True)
class DSGD(Algorithm):
    """The default algorithm, which keeps no state besides the model."""

    name: ClassVar[str] = "d-sgd"

    def after_training(self, trained: Vector, kept: None) -> State:
        """Publish the trained model."""
        return State(trained)
