"""Compare methods after the same time over slow links, such as those between companies.

    python benchmarks/slow_links.py [--quick] [--folder runs/slow-links]

64 nodes with very different data (alpha 0.1) train a network of about 85,000 parameters for 15
simulated minutes. Each sends and receives 100 kB/s, and needs 20 ms for a local step. A round has
five of these, and then the exchange, which takes much longer. In Teleportation, 16 nodes are
active. "int8" is the codec "block-int8:lossy".

The learning rate of each row is tuned on training data that are held out from all nodes. The table
shows the accuracy of the mean model, and of the models that all 64 nodes have at the end. With
Teleportation most nodes are idle then. Such a node has the averaged model from which it trained
last.

``--quick`` runs three methods with two learning rates and one seed, for 3 simulated minutes. All
take hours. Each finished training is a line in ``results.jsonl`` in the folder. If the script is
stopped and started again, it only runs the trainings that are missing there.
"""

from __future__ import annotations

import argparse
import math
import re
import sys
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from common.comparisons import comparison
from common.learning_data import by_dirichlet, load
from common.networks import TUNING_SEED, VALIDATION
from common.sweeps import train_once

if TYPE_CHECKING:
    from torch import nn

DATA = ("mnist1d", "mnist5k")
NUM_NODES, ACTIVE, ALPHA, LOCAL_STEPS, BATCH, MOMENTUM = 64, 16, 0.1, 5, 16, 0.9
SECONDS, STEP_S, LATENCY_S, BYTES_PER_S = 900.0, 0.02, 0.001, 1e5
PARAMETERS = 85_354
LEARNING_RATES = (0.03, 0.1, 0.3, 1.0)
QUICK = ("Gossip, groups of 8", "Gossip, one-peer exp.", "Teleportation, complete, int8")


@dataclass(frozen=True, slots=True)
class Training:
    """One run, evaluated on the validation or the test set; for Gossip, ``num_active`` is 0.

    ``in_parts`` is whether nodes that average exactly share the work, as they do by default.
    """

    data: str
    topology: str
    num_active: int = 0
    codec: str = "none"
    momentum: float = 0.0
    in_parts: bool = True
    seconds: float = SECONDS
    learning_rate: float = 0.0
    seed: int = TUNING_SEED
    on_test: bool = False


@dataclass(frozen=True, slots=True)
class Outcome:
    """Rounds, bytes that all nodes sent, and accuracies at the end; these are 0 if it diverged."""

    rounds: int
    sent: int
    served: float = 0.0
    mean: float = 0.0
    worst: float = 0.0


def methods(data: str) -> dict[str, Training]:
    """Return the rows of the table for a data set."""
    groups, changing, int8 = "groups:8", "one-peer-exponential", "block-int8:lossy"
    return {
        "Gossip, ring": Training(data, "ring"),
        "Gossip, one-peer exp.": Training(data, changing),
        "Gossip, one-peer exp., momentum": Training(data, changing, momentum=MOMENTUM),
        "Gossip, groups of 8, whole models": Training(data, groups, in_parts=False),
        "Gossip, groups of 8": Training(data, groups),
        "Gossip, groups of 8, int8": Training(data, groups, codec=int8),
        "Teleportation, one-peer exp.": Training(data, changing, ACTIVE),
        "Teleportation, one-peer exp., bf16": Training(data, changing, ACTIVE, "bf16"),
        "Teleportation, one-peer exp., int8": Training(data, changing, ACTIVE, int8),
        "Teleportation, complete": Training(data, "complete", ACTIVE),
        "Teleportation, complete, int8": Training(data, "complete", ACTIVE, int8),
        "Teleportation, complete, int8, momentum": Training(
            data, "complete", ACTIVE, int8, MOMENTUM
        ),
    }


def network(num_features: int, seed: int) -> nn.Module:
    """Return a network with two equal hidden layers and about ``PARAMETERS`` parameters."""
    import torch

    # w^2 + (features + 12) w + 10 = PARAMETERS
    half = (num_features + 12) / 2
    width = round(math.sqrt(half**2 + PARAMETERS - 10) - half)
    torch.manual_seed(seed)
    layers = [torch.nn.Linear(num_features, width), torch.nn.Linear(width, width)]
    relu, last = torch.nn.ReLU(), torch.nn.Linear(width, 10)
    return torch.nn.Sequential(layers[0], relu, layers[1], relu, last)


def train(training: Training) -> Outcome:
    """Run one training in simulated time."""
    import torch

    from flwr_gossip.server_free.arrays import parts
    from flwr_gossip.server_free.simulation import Network, NodeData, simulate
    from flwr_gossip.strategies import Gossip, Teleportation

    torch.set_num_threads(1)
    data = load(training.data)
    x, y, held_out = data.without_validation(VALIDATION, TUNING_SEED)
    nodes = by_dirichlet(y, NUM_NODES, ALPHA, training.seed)
    options = {
        "seed": training.seed,
        "codec": training.codec,
        "momentum": training.momentum,
    }
    with nullcontext() if training.in_parts else patch.object(parts, "count", return_value=0):
        result = simulate(
            network(data.num_features, training.seed),
            torch.nn.functional.cross_entropy,
            NodeData.from_partition(x, y, nodes),
            Teleportation(training.num_active, training.topology, **options)
            if training.num_active
            else Gossip(training.topology, **options),
            num_rounds=int(training.seconds / (LOCAL_STEPS * STEP_S)),
            max_seconds=training.seconds,
            learning_rate=training.learning_rate,
            batch_size=BATCH,
            local_steps=LOCAL_STEPS,
            seed=training.seed,
            test_data=data.test if training.on_test else held_out,
            evaluate_every=10**9,  # only at the end
            evaluate_nodes=True,
            network=Network(
                compute_s=STEP_S,
                latency_s=LATENCY_S,
                upload_bytes_per_s=BYTES_PER_S,
                download_bytes_per_s=BYTES_PER_S,
            ),
            progress=False,
        )
    rounds, sent = len(result.history), sum(record["bytes"] for record in result.history)
    if result.diverged_at is not None:
        return Outcome(rounds, sent)
    last = result.history[-1]
    accuracies = (last[f"{name}_accuracy"] for name in ("served", "nodes"))
    return Outcome(rounds, sent, *accuracies, last["nodes_accuracy_min"])


def compare(
    rows: dict[str, Training],
    learning_rates: Sequence[float],
    num_seeds: int,
    file: Path,
    workers: int | None = None,
) -> Table:
    """Tune and train all rows, and return the table of their test accuracies."""
    first = next(iter(rows.values()))
    title = (
        f"{first.data}, {NUM_NODES} nodes, Dirichlet({ALPHA:g}): test accuracy in % after "
        f"{first.seconds:g} simulated seconds"
    )
    columns = {
        "rounds": lambda _, outcome: str(outcome.rounds),
        "GB sent": lambda _, outcome: f"{outcome.sent / 1e9:.1f}",
    }
    work = partial(train_once, train, Outcome, file)
    return comparison(title, work, rows, columns, learning_rates, num_seeds, workers)


def main() -> None:
    """Print a table for each data set."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", nargs="+", choices=DATA, default=DATA)
    parser.add_argument("--methods", default="", metavar="REGEX", help="only rows that match")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="simulated, of a training")
    parser.add_argument("--rates", type=float, nargs="+", default=LEARNING_RATES)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--workers", type=int, help="number of processes (default: one per core)")
    parser.add_argument(
        "--quick", action="store_true", help="three methods for 3 simulated minutes, with 1 seed"
    )
    parser.add_argument("--folder", type=Path, default=Path("runs/slow-links"))
    arguments = parser.parse_args()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    console = Console(width=None if sys.stdout.isatty() else 130)
    file = arguments.folder / "results.jsonl"
    for data in arguments.data[:1] if arguments.quick else arguments.data:
        rows, rates, seeds = methods(data), arguments.rates, arguments.seeds
        if arguments.quick:
            rows = {name: replace(rows[name], seconds=180.0) for name in QUICK}
            rates, seeds = LEARNING_RATES[1:3], 1
        else:
            names = [name for name in rows if re.search(arguments.methods, name)]
            if not names:
                parser.error(f"--methods {arguments.methods!r} matches none of {list(rows)}")
            rows = {name: replace(rows[name], seconds=arguments.seconds) for name in names}
        console.print(compare(rows, rates, seeds, file, arguments.workers))


if __name__ == "__main__":
    main()
