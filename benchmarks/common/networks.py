"""Compare Teleportation, D-SGD and FedAvg on a neural network with heterogeneous data.

Every method is judged by the models of all n nodes. An idle node has the model from which it
trained last, also in FedAvg. The learning rate is tuned in the same way for all: by the mean
accuracy of these models on a validation set that no node has, with a separate seed.

FedAvg is computed with the topology "complete": k random nodes start from the mean of the k models
of the round before. That is Flower's FedAvg with sampling if all nodes have equally many examples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from common import sweeps
from common.learning_data import IntArray, by_dirichlet, equal_dirichlet, load

if TYPE_CHECKING:
    from torch import nn

    from flwr_gossip.server_free.simulation import SimulationResult

__all__ = [
    "BATCH",
    "LEARNING_RATES",
    "TUNING_SEED",
    "VALIDATION",
    "Outcome",
    "Problem",
    "Training",
    "methods",
    "mlp",
    "train",
    "tuned",
]

LEARNING_RATES = (0.25, 0.5, 1.0, 2.0, 4.0)
ACTIVE = (16, 4)
FETCHED = 16
"""The final model is the mean of at most so many models, as with ``fetch_models=16``."""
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

    ``served`` is that of the mean of all slots' models, and ``final`` that of the mean of at most
    ``FETCHED``. ``worst`` and ``mean`` are over the models of all nodes. ``curve`` has (local
    updates, served, worst) for each evaluation.
    """

    served: float
    worst: float
    mean: float
    curve: tuple[tuple[int, float, float], ...] = ()
    final: float = 0.0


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
    with_curve: bool = False,
) -> Outcome:
    """Run one training in the vectorized simulator.

    Evaluating all nodes takes long, so it is done only at the end, or ten times in a run on the
    test set ``with_curve``.
    """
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
    updates_per_round = training.num_slots * training.local_steps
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
        evaluate_every=None if training.on_test and with_curve else training.num_rounds,
        evaluate_nodes=True,
        progress=False,
    )
    if result.diverged_at is not None:
        return Outcome(0.0, 0.0, 0.0)
    points = [record for record in result.history if "test_accuracy" in record]
    curve = tuple(
        (r["round"] * updates_per_round, r["served_accuracy"], r["nodes_accuracy_min"])
        for r in points
    )
    _, served, worst = curve[-1]
    final = _final_accuracy(result, mlp(data.num_features, training.seed), test_data)
    return Outcome(served, worst, points[-1]["nodes_accuracy"], curve, final)


def _final_accuracy(result: SimulationResult, model: nn.Module, test_data: tuple) -> float:
    """Return the accuracy of the mean of evenly spaced slots, which ends a Flower run."""
    import torch

    num_slots = len(result.models)
    wanted = min(num_slots, FETCHED)
    states = [result.state_dict(place * num_slots // wanted) for place in range(wanted)]
    model.load_state_dict({name: sum(s[name] for s in states) / wanted for name in states[0]})
    inputs, targets = map(torch.from_numpy, test_data)
    with torch.no_grad():
        return (model(inputs).argmax(dim=1) == targets).double().mean().item()


def methods(problem: Problem) -> list[Training]:
    """Return the methods to compare, with the problem's topology and with a ring.

    All make the problem's local updates, so those with all nodes make few rounds. The last two
    therefore train all nodes for as many rounds as the larger k makes.
    """

    def method(topology: str, k: int, updates: int) -> Training:
        own = replace(problem, topology=topology, updates=updates)
        return Training(own, k, 0.0, TUNING_SEED, on_test=False)

    topologies = ("ring", problem.topology, "complete")
    longer = problem.updates // max(ACTIVE) * problem.num_nodes
    return [
        *(method(topology, k, problem.updates) for k in (0, *ACTIVE) for topology in topologies),
        method(problem.topology, 0, longer),
        method("complete", 0, longer),
    ]


def tuned(
    problems: Iterable[Problem], num_seeds: int, workers: int | None = None
) -> list[tuple[Training, list[Outcome]]]:
    """Return each problem's methods with the tuned learning rate, and their test results."""
    groups = [
        [replace(training, learning_rate=rate) for rate in LEARNING_RATES]
        for problem in problems
        for training in methods(problem)
    ]
    work = partial(train, split=equal_dirichlet, with_curve=True)
    return sweeps.tuned(work, groups, lambda outcome: outcome.mean, num_seeds, workers)
