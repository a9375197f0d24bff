"""Train an MLP on heterogeneous data in the vectorized simulator.

Every method is judged by the models of all n nodes. An idle node has the model from which it
trained last, also in FedAvg.

FedAvg is computed with the topology "complete": k random nodes start from the mean of the k models
of the round before. That is Flower's FedAvg with sampling if all nodes have equally many examples.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from common.learning_data import IntArray, by_dirichlet, load

if TYPE_CHECKING:
    from torch import nn

__all__ = [
    "BATCH",
    "LEARNING_RATES",
    "TUNING_SEED",
    "VALIDATION",
    "Outcome",
    "Problem",
    "Training",
    "mlp",
    "train",
]

LEARNING_RATES = (0.25, 0.5, 1.0, 2.0, 4.0)
HIDDEN, BATCH = 128, 16
TUNING_SEED = 1000
VALIDATION = 0.15


@dataclass(frozen=True, slots=True)
class Problem:
    """The data, how much the nodes differ, and the number of local updates."""

    data: str
    alpha: float
    num_nodes: int
    topology: str
    updates: int
    data_dir: str | None = None


@dataclass(frozen=True, slots=True)
class Training:
    """One run, evaluated on the validation or the test set; ``num_active`` 0 means all nodes."""

    problem: Problem
    num_active: int
    learning_rate: float
    seed: int
    on_test: bool
    local_steps: int = 1
    algorithm: str = "d-sgd"
    momentum: float = 0.0
    overlap: bool = False

    @property
    def method(self) -> str:
        """The name of the method."""
        if self.problem.topology == "complete":
            return "FedAvg"
        name = "Teleportation" if self.num_active else "D-SGD"
        return f"{name}, {self.problem.topology}"

    @property
    def num_slots(self) -> int:
        """The number of nodes that train in a round."""
        return self.num_active or self.problem.num_nodes

    @property
    def num_rounds(self) -> int:
        """The number of rounds that make the problem's local updates."""
        return self.problem.updates // (self.num_slots * self.local_steps)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The accuracies after the last round; all 0 if the run diverged.

    ``served`` is that of the mean of all slots' models. ``worst`` and ``mean`` are over the models
    of all nodes.
    """

    served: float
    worst: float
    mean: float
    rounds: int = 0


def mlp(num_features: int, seed: int) -> nn.Module:
    """Return the network that all methods train, initialized with the seed."""
    import torch

    torch.manual_seed(seed)
    first, last = torch.nn.Linear(num_features, HIDDEN), torch.nn.Linear(HIDDEN, 10)
    return torch.nn.Sequential(first, torch.nn.ReLU(), last)


def train(
    training: Training,
    *,
    split: Callable[[IntArray, int, float, int], list[IntArray]] = by_dirichlet,
) -> Outcome:
    """Run one training, and evaluate all nodes at its end."""
    import torch

    from flwr_gossip.server_free.simulation import NodeData, simulate
    from flwr_gossip.strategies import Gossip, Teleportation

    torch.set_num_threads(1)
    problem = training.problem
    data = load(problem.data, Path(problem.data_dir) if problem.data_dir else None)
    x, y, held_out = data.without_validation(VALIDATION, TUNING_SEED)
    parts = split(y, problem.num_nodes, problem.alpha, training.seed)
    options = {
        "seed": training.seed,
        "algorithm": training.algorithm,
        "momentum": training.momentum,
        "overlap": training.overlap,
    }
    test_data = data.test if training.on_test else held_out
    result = simulate(
        mlp(data.num_features, training.seed),
        torch.nn.functional.cross_entropy,
        NodeData.from_partition(x, y, parts),
        Teleportation(training.num_active, problem.topology, **options)
        if training.num_active
        else Gossip(problem.topology, **options),
        num_rounds=training.num_rounds,
        learning_rate=training.learning_rate,
        batch_size=BATCH,
        local_steps=training.local_steps,
        seed=training.seed,
        test_data=test_data,
        evaluate_every=training.num_rounds,
        evaluate_nodes=True,
        progress=False,
    )
    if result.diverged_at is not None:
        return Outcome(0.0, 0.0, 0.0)
    last = result.history[-1]
    names = ("served_accuracy", "nodes_accuracy_min", "nodes_accuracy", "round")
    return Outcome(*(last[name] for name in names))
