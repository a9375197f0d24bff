"""Teleportation against D-SGD, with LeNet on Fashion-MNIST.

All nodes have equally many images, whose classes follow a Dirichlet distribution. A local update is
one step of SGD with momentum. The learning rate is constant, so one run gives the accuracy both at
equal rounds and at equal updates. An idle node has the model that it had when it was last active.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from common.learning_data import equal_dirichlet, load
from common.sweeps import sweep, train_once, warn_at_edge

if TYPE_CHECKING:
    from torch import nn

ALPHAS = (0.1, 10.0)
LEARNING_RATES = (0.001, 0.01, 0.1)
BATCH, MOMENTUM = 32, 0.9


@dataclass(frozen=True, slots=True)
class Training:
    """One run, in which ``num_active`` of the nodes train in each round."""

    data_dir: str
    alpha: float = ALPHAS[0]
    topology: str = "ring"
    num_nodes: int = 25
    num_active: int = 25
    num_rounds: int = 500
    evaluate_every: int = 50
    test_images: int = 2_000
    learning_rate: float = 0.0
    seed: int = 0

    @property
    def method(self) -> str:
        """The name of the method."""
        if self.num_active == self.num_nodes:
            return f"D-SGD, {self.topology}"
        return f"Teleportation, {self.num_active} active, {self.topology}"


@dataclass(frozen=True, slots=True)
class Curves:
    """The test accuracies after each of the ``rounds``; all are empty if the run has diverged.

    ``mean`` and ``worst`` are over all nodes. ``averaged`` is that of the active nodes' mean model.
    """

    rounds: list[int]
    mean: list[float]
    worst: list[float]
    averaged: list[float]


Results = list[tuple[Training, list[Curves]]]


def lenet() -> nn.Module:
    """Return LeNet with group normalization, which keeps no statistics of a node's data."""
    from torch import nn

    layers: list[nn.Module] = [nn.Unflatten(1, (1, 28, 28))]
    for inputs, outputs, groups in ((1, 6, 2), (6, 16, 4)):
        layers += [nn.Conv2d(inputs, outputs, 5), nn.MaxPool2d(2), nn.ReLU()]
        layers.append(nn.GroupNorm(groups, outputs))
    layers += [nn.Flatten(), nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(84, 10))


def train(run: Training) -> Curves:
    """Run one training in the vectorized simulator."""
    import torch

    from flwr_gossip import Gossip, Teleportation
    from flwr_gossip.server_free.simulation import NodeData, simulate

    torch.set_num_threads(1)
    torch.manual_seed(run.seed)
    data = load("fashion-mnist", Path(run.data_dir))
    parts = equal_dirichlet(data.train[1], run.num_nodes, run.alpha, run.seed)
    teleports = run.num_active < run.num_nodes
    images, labels = data.test
    result = simulate(
        lenet(),
        torch.nn.functional.cross_entropy,
        NodeData.from_partition(*data.train, parts),
        Teleportation(run.num_active, run.topology, seed=run.seed)
        if teleports
        else Gossip(run.topology),
        num_rounds=run.num_rounds,
        learning_rate=run.learning_rate,
        momentum=MOMENTUM,
        batch_size=BATCH,
        seed=run.seed,
        test_data=(images[: run.test_images], labels[: run.test_images]),
        evaluate_every=run.evaluate_every,
        evaluate_nodes=teleports,  # in D-SGD, the nodes' models are those of the active ones
        progress=False,
    )
    rows = [row for row in result.history if "served_accuracy" in row]
    if result.diverged_at is not None:
        rows = []
    of_nodes = "nodes_accuracy" if teleports else "test_accuracy"
    columns = ("round", of_nodes, f"{of_nodes}_min", "served_accuracy")
    return Curves(*([row[column] for row in rows] for column in columns))


def methods(dsgd: Training, num_active: int) -> list[Training]:
    """Return D-SGD on two graphs, and Teleportation with as many local updates."""
    num_rounds = dsgd.num_rounds * dsgd.num_nodes // num_active
    # Its evaluations must include the round in which D-SGD ends.
    longer = {"num_rounds": num_rounds, "evaluate_every": 2 * dsgd.evaluate_every}
    return [
        dsgd,
        replace(dsgd, topology="base-graph:1"),
        replace(dsgd, num_active=num_active, **longer),
    ]


def tuned(runs: Sequence[Training], num_seeds: int, file: Path, workers: int | None) -> Results:
    """Return each run with the best learning rate of seed 0, and the curves of all seeds.

    Each training is added to ``file``, and not repeated if it is there already.
    """
    work = partial(train_once, train, Curves, file)
    grid = [replace(run, learning_rate=rate) for run in runs for rate in LEARNING_RATES]
    found = sweep(work, grid, "tuning", workers)
    scores = {job: one.mean[-1] if one.mean else 0.0 for job, one in zip(grid, found, strict=True)}
    best = [
        max((replace(run, learning_rate=rate) for rate in LEARNING_RATES), key=scores.__getitem__)
        for run in runs
    ]
    for run in best:
        warn_at_edge(f"{run.method}, alpha {run.alpha:g}", run.learning_rate, LEARNING_RATES)
    final = [replace(run, seed=seed) for run in best for seed in range(num_seeds)]
    curves = iter(sweep(work, final, "further seeds", workers))
    return [(run, [next(curves) for _ in range(num_seeds)]) for run in best]
