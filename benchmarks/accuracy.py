"""Compare serverless training with FedAvg after the same number of local updates.

    python benchmarks/accuracy.py [--quick] [--folder runs/accuracy]

Prints a table of test accuracies for each data set, number of nodes and Dirichlet parameter.
``--quick`` prints the first one, in about three minutes on one core. All take hours.

- FedAvg trains all nodes in every round, and they count alike. It is computed as
  ``Gossip("complete")``. Every node then averages with all others, so that all have the same model
  after each round, as if a server had sent it.
- Teleportation trains k of the n nodes in a round. For the same number of local updates it makes
  n/k times as many rounds. Its idle nodes are judged by the averaged model that they had last.
- Momentum is the strategies' own, ``momentum=0.9``.
- The learning rate of each row is tuned on training data that are held out from all nodes.

Each finished training is a line in ``results.jsonl`` in the folder. If the script is stopped and
started again, it only runs the trainings that are missing there.

The data are handwritten digits, MNIST-1D and 5,000 MNIST images. The nodes' shares differ in size,
so Flower's FedAvg would weight them differently. All methods take the same number of SGD steps,
five in each local update: 8,000 with 16 nodes, and 32,000 with 64. Teleportation trains 4 of the 16
nodes, or 8 of the 64. "one-peer" is the one-peer exponential graph.

These are the results that benchmarks/README.md does not have. A cell has the accuracy of the mean
model and of the worst node, as means of five seeds. The standard deviations are mostly below 1 for
the mean model, up to 5 with MNIST-1D, and up to 22 for the worst node of plain averaging.

    16 nodes, alpha 0.1                        digits      MNIST-1D         MNIST
    FedAvg                                97.8 / 97.8   54.2 / 54.2   91.4 / 91.4
    FedAvg, momentum                      97.2 / 97.2   58.3 / 58.3   91.2 / 91.2
    Gossip, ring                          94.5 / 81.0   46.4 / 24.8   87.3 / 70.2
    Gossip, ring, momentum                97.6 / 95.4   52.5 / 42.1   88.7 / 83.0
    Gossip, ring, exact diffusion         97.8 / 96.6   50.3 / 39.6   90.5 / 89.1
    Gossip, one-peer                      96.4 / 85.4   47.5 / 29.3   88.8 / 75.8
    Gossip, one-peer, momentum            97.6 / 96.0   54.7 / 45.8   89.6 / 86.9
    Gossip, one-peer, gradient tracking   96.9 / 95.2   43.0 / 24.7   90.1 / 79.7
    Teleportation                         98.1 / 97.8   58.1 / 50.2   92.2 / 91.2
    Teleportation, momentum               97.1 / 97.1   57.4 / 54.1   92.1 / 92.0

    16 nodes, alpha 1                          digits      MNIST-1D         MNIST
    FedAvg                                98.6 / 98.6   60.3 / 60.3   93.1 / 93.1
    FedAvg, momentum                      97.7 / 97.7   61.1 / 61.1   91.7 / 91.7
    Gossip, ring                          98.3 / 96.1   56.2 / 43.0   92.2 / 90.0
    Gossip, ring, momentum                97.9 / 96.7   59.0 / 53.0   91.8 / 91.1
    Gossip, ring, exact diffusion         98.4 / 97.9   60.6 / 51.7   93.6 / 92.2
    Gossip, one-peer                      97.8 / 86.0   59.2 / 43.4   93.2 / 90.2
    Gossip, one-peer, momentum            98.0 / 98.0   62.1 / 56.1   92.0 / 91.9
    Gossip, one-peer, gradient tracking   98.7 / 93.3   55.0 / 38.8   92.3 / 88.4
    Teleportation                         98.4 / 98.1   63.0 / 57.6   93.2 / 93.0
    Teleportation, momentum               93.4 / 92.7   58.4 / 56.4   92.2 / 92.2

    64 nodes, alpha 0.1                        digits      MNIST-1D         MNIST
    FedAvg, momentum                      96.7 / 96.7   57.5 / 57.5   90.5 / 90.5
    Gossip, ring, momentum                94.7 / 86.0   36.6 / 24.1   87.5 / 77.0
    Gossip, one-peer, gradient tracking   94.9 / 93.6   31.2 / 25.9   88.3 / 78.7
    Teleportation, momentum               97.9 / 97.9   57.5 / 54.2   92.8 / 92.8

    64 nodes, alpha 1                          digits      MNIST-1D         MNIST
    FedAvg                                98.3 / 98.3   58.8 / 58.8   92.5 / 92.5
    FedAvg, momentum                      98.1 / 98.1   59.9 / 59.9   92.4 / 92.4
    Gossip, ring                          94.9 / 88.1   43.2 / 27.4   88.8 / 84.3
    Gossip, ring, momentum                95.8 / 93.1   45.9 / 35.4   88.4 / 86.0
    Gossip, ring, exact diffusion         98.3 / 94.8   57.0 / 45.0   92.9 / 88.3
    Gossip, one-peer                      97.9 / 94.6   54.6 / 37.1   91.9 / 85.6
    Gossip, one-peer, momentum            97.4 / 96.4   57.4 / 51.6   91.7 / 91.5
    Gossip, one-peer, gradient tracking   97.6 / 96.3   53.4 / 38.3   91.8 / 86.8
    Teleportation                         98.2 / 97.4   63.0 / 58.6   93.4 / 93.3
    Teleportation, momentum               97.8 / 97.8   61.7 / 59.4   92.1 / 92.1
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from functools import partial
from itertools import product
from pathlib import Path

from rich.console import Console
from rich.table import Table

from common.comparisons import comparison
from common.networks import TUNING_SEED, Outcome, Problem, Training, train
from common.sweeps import train_once

DATA = ("digits", "mnist1d", "mnist5k")
ACTIVE = {16: 4, 64: 8}
"""The numbers of nodes, and how many of them are active in Teleportation."""
ALPHAS = (0.1, 1.0)
LEARNING_RATES = (0.03, 0.1, 0.3, 1.0, 3.0)
LOCAL_STEPS, MOMENTUM = 5, 0.9


def methods(num_nodes: int, data: str, alpha: float, rounds: int) -> dict[str, Training]:
    """Return the rows of a table; ``rounds`` are those of the methods that train all nodes."""

    def row(topology: str, num_active: int = 0, **options: object) -> Training:
        problem = Problem(data, alpha, num_nodes, topology, rounds * num_nodes * LOCAL_STEPS)
        return Training(problem, num_active, 0.0, TUNING_SEED, False, LOCAL_STEPS, **options)

    k, changing = ACTIVE[num_nodes], "one-peer-exponential"
    return {
        "FedAvg": row("complete"),
        "FedAvg, momentum": row("complete", momentum=MOMENTUM),
        "D-SGD, ring": row("ring"),
        "D-SGD, ring, momentum": row("ring", momentum=MOMENTUM),
        "exact diffusion, ring": row("ring", algorithm="exact-diffusion"),
        "D-SGD, one-peer exp.": row(changing),
        "D-SGD, one-peer exp., momentum": row(changing, momentum=MOMENTUM),
        "gradient tracking, one-peer exp.": row(changing, algorithm="gradient-tracking"),
        f"Teleportation, k = {k}": row(changing, k),
        f"Teleportation, k = {k}, momentum": row(changing, k, momentum=MOMENTUM),
    }


def compare(
    rows: dict[str, Training],
    learning_rates: Sequence[float],
    num_seeds: int,
    file: Path,
    workers: int | None = None,
) -> Table:
    """Tune and train all rows, and return the table of their test accuracies."""
    problem = next(iter(rows.values())).problem
    title = (
        f"{problem.data}, {problem.num_nodes} nodes, Dirichlet({problem.alpha:g}): test accuracy "
        f"in % after {problem.updates:,} local updates"
    )

    def rounds(training: Training, _: Outcome) -> str:
        return str(training.num_rounds)

    work = partial(train_once, train, Outcome, file)
    return comparison(title, work, rows, {"rounds": rounds}, learning_rates, num_seeds, workers)


def main() -> None:
    """Print a table for each setting, the smallest settings first."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=100, help="of FedAvg, with 5 local steps")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--workers", type=int, help="number of processes (default: one per core)")
    parser.add_argument(
        "--quick", action="store_true", help="one table, with 2 seeds and 3 learning rates"
    )
    parser.add_argument("--folder", type=Path, default=Path("runs/accuracy"))
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    settings, rates, seeds = list(product(ACTIVE, DATA, ALPHAS)), LEARNING_RATES, arguments.seeds
    if arguments.quick:
        settings, rates, seeds = settings[:1], LEARNING_RATES[1:4], 2
    console = Console(width=None if sys.stdout.isatty() else 120)
    file = arguments.folder / "results.jsonl"
    for setting in settings:
        rows = methods(*setting, arguments.rounds)
        console.print(compare(rows, rates, seeds, file, arguments.workers))


if __name__ == "__main__":
    main()
