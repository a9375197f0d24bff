"""Compare serverless training with FedAvg after the same number of local updates.

    python benchmarks/accuracy.py [--quick] [--data mnist1d] [--nodes 64] [--alphas 0.1]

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

The results are in benchmarks/README.md.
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
    parser.add_argument("--data", nargs="+", choices=DATA, default=DATA)
    parser.add_argument("--nodes", nargs="+", type=int, choices=ACTIVE, default=list(ACTIVE))
    parser.add_argument("--alphas", nargs="+", type=float, default=ALPHAS)
    parser.add_argument("--rounds", type=int, default=100, help="of FedAvg, with 5 local steps")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--workers", type=int, help="number of processes (default: one per core)")
    parser.add_argument(
        "--quick", action="store_true", help="one table, with 2 seeds and 3 learning rates"
    )
    parser.add_argument("--folder", type=Path, default=Path("runs/accuracy"))
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    settings = list(product(arguments.nodes, arguments.data, arguments.alphas))
    rates, seeds = LEARNING_RATES, arguments.seeds
    if arguments.quick:
        settings, rates, seeds = settings[:1], LEARNING_RATES[1:4], 2
    console = Console(width=None if sys.stdout.isatty() else 120)
    file = arguments.folder / "results.jsonl"
    for setting in settings:
        rows = methods(*setting, arguments.rounds)
        console.print(compare(rows, rates, seeds, file, arguments.workers))


if __name__ == "__main__":
    main()
