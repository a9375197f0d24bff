"""Compare Teleportation with D-SGD and FedAvg: on quadratics, on networks, and by the clock.

Y. Takezawa, S. U. Stich, ICLR 2025, arXiv:2501.15259. Prints the tables and writes figures:

    python benchmarks/reproduce_teleportation.py quadratics [--quick]
    python benchmarks/reproduce_teleportation.py networks [--data-dir FOLDER] [--quick]
    python benchmarks/reproduce_teleportation.py clocks --data mnist1d [--quick]

- ``quadratics``: rounds until a target on n = 25 to 1600 nodes, with different and with equal data.
  Computed from the exact moments, and simulated with ten seeds.
- ``networks``: LeNet on Fashion-MNIST with 25 nodes, at equal rounds and at equal local updates.
  It takes up to an hour on two cores. The same command goes on after an interruption, so delete its
  .jsonl file in ``--out`` to train anew.
- ``clocks``: an MLP in equal simulated time, with slow and fast nodes and links.

The other two take minutes. "one-peer" is the one-peer exponential graph.

**Quadratics.** Node i minimizes |x - b_i|^2 / 2 in 16 dimensions. The variance of the gradient
noise is 1, and so is the mean of |b_i - mean b|^2. That mean is 0 in the column "equal", which has
1600 nodes. The squared distance at the start is 10. The table has the rounds until the mean squared
error of the active nodes' models is below 0.01, so only the rows with all nodes active count every
node. The first number is computed by ``theory.rounds_to_reach``, with the best learning rate. The
one in brackets is the median of ten simulated runs.

                             active      n = 25           100        400          1600    equal
    Gossip, ring                all  488 (508)*  2456 (2300)*  6412 (-)*  8966 (8944)*  48 (48)
    Gossip, one-peer            all     79 (77)       83 (83)    86 (86)       87 (87)  42 (42)
    Teleportation, ring         all     73 (69)       78 (79)    80 (81)       80 (80)  48 (48)
    Teleportation, one-peer     all     63 (60)       61 (60)    61 (62)       62 (62)  42 (42)
    FedAvg                      all     11 (10)        1 (1)*      1 (1)         1 (1)    1 (1)
    Teleportation, ring          16     74 (70)       79 (72)    80 (78)       80 (76)  48 (46)
    Teleportation, one-peer      16     66 (65)       70 (66)    72 (69)       72 (69)  46 (44)
    FedAvg                       16     22 (22)       30 (29)    32 (27)       32 (28)  16 (16)

A star means that some runs had not reached the target after twice the computed rounds: 1, 2, 6 and
4 of the ten on the ring, and 3 with FedAvg. The best learning rate lets the expected error settle
just below the target, and a single run may stay above it. The problem favours exact averages: with
enough nodes, one step with a learning rate of 1 solves it.

**Networks.** ``common/lenet.py`` has the set-up, and docs/benchmarks.md the results.

**Clocks.** 32 nodes train an MLP with 128 hidden units, with three seeds. A local update is one
step of SGD with 16 examples. Each method gets the best of the learning rates 0.25, 0.5, 1, 2 and 4,
on held-out data. Teleportation has four active nodes. All nodes have equally many examples, which
are split at random ("alike") or with alpha 0.1 ("skewed"). A step takes one second. Three slow
nodes take ten; with "slow at times", every node does in a tenth of its rounds. A slow link sends a
model in two seconds, and receives one in half a second. A run lasts 200 s with equal nodes, 1,000 s
with slow links, and 2,000 s otherwise, and is evaluated about 20 times. Teleportation on "complete"
makes the updates of FedAvg with four nodes, but its traffic and transfer times are not those of a
server. Its results with skewed data are:

                  rounds   mean model   worst node
    equal nodes      199   44.1 ± 1.7   42.0 ± 1.4
    slow links       111   36.9 ± 2.4   28.9 ± 1.5
    slow nodes       500   58.0 ± 0.9   52.9 ± 0.7

For the same scenarios, these are the simulated seconds until the worst node has 30 %, and the
traffic of the whole run. A dash means that some run did not get there.

                         Gossip   Teleportation   on "complete"
    equal nodes       -, 167 MB    123 s, 40 MB    108 s, 81 MB
    slow links    704 s, 279 MB    624 s, 40 MB        -, 45 MB
    slow nodes        -, 167 MB   607 s, 108 MB   570 s, 202 MB

A learning rate of 2 is close to diverging, so the accuracies of a repetition can differ by some
points.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from dataclasses import asdict, replace
from pathlib import Path

from rich.console import Console

from common import clocks, lenet, quadratics
from common.learning_data import FASHION_MNIST, NAMES
from common.networks import LEARNING_RATES
from common.sweeps import sweep, warn_at_edge
from common.teleportation_figures import draw_clocks, draw_networks, draw_quadratics
from common.teleportation_tables import (
    clocks_table,
    networks_table,
    quadratics_table,
    targets_table,
)

SIZES = (25, 100, 400, 1600)
SETTINGS = (quadratics.Setting(1.0, 1.0), quadratics.Setting(1.0, 0.0))


def simulated(job: tuple[quadratics.Row, int]) -> quadratics.Run:
    """Return one simulated run of a row of the table."""
    return quadratics.measure(*job)


def quadratics_part(arguments: argparse.Namespace, console: Console) -> None:
    """Print a table for each setting, and draw the rounds over n."""
    sizes = SIZES[:2] if arguments.quick else SIZES
    settings = SETTINGS[:1] if arguments.quick else SETTINGS
    seeds = 3 if arguments.quick else arguments.seeds or 10
    tables = {}
    for setting in settings:
        rows = list(quadratics.rows(sizes, setting))
        jobs = [(row, seed) for row in rows if row.reached for seed in range(seeds)]
        found = sweep(simulated, jobs, "simulating", arguments.workers)
        tables[setting] = runs = {row: [] for row in rows}
        for (row, _), run in zip(jobs, found, strict=True):
            runs[row].append(run)
        console.print(quadratics_table(setting, runs, seeds))
    draw_quadratics(tables, arguments.out / "quadratics.png")


def networks_part(arguments: argparse.Namespace, console: Console) -> None:
    """Print the table of accuracies, and draw the learning curves."""
    dsgd = lenet.Training(arguments.data_dir or str(FASHION_MNIST))
    num_active, seeds = 8, arguments.seeds or 3
    if arguments.quick:
        small = {"num_rounds": 4, "evaluate_every": 2, "test_images": 200}
        dsgd, num_active, seeds = replace(dsgd, num_nodes=6, num_active=6, **small), 3, 1
    runs = [
        run
        for alpha in (lenet.ALPHAS[:1] if arguments.quick else lenet.ALPHAS)
        for run in lenet.methods(replace(dsgd, alpha=alpha), num_active)
    ]
    name = arguments.out / "networks-fashion-mnist"
    results = lenet.tuned(runs, seeds, name.with_suffix(".jsonl"), arguments.workers)
    console.print(networks_table(results))
    draw_networks(results, name.with_suffix(".png"))


def clocks_part(arguments: argparse.Namespace, console: Console) -> None:
    """Print and draw the results of each method in simulated time."""
    scenarios, seeds = clocks.SCENARIOS, arguments.seeds or 3
    task = clocks.Task(arguments.data, 32, data_dir=arguments.data_dir)
    if arguments.quick:
        task, seeds = replace(task, num_nodes=8, active=(2,)), 1
        scenarios = tuple(replace(s, budget_s=s.budget_s / 10) for s in scenarios[:2])
    results = clocks.tuned(task, scenarios, seeds, arguments.workers)
    for run, _ in results:
        described = f"{run.method}, {run.topology}, {run.scenario.name}"
        warn_at_edge(described, run.learning_rate, LEARNING_RATES)
    name = arguments.out / f"clocks-{arguments.data}"
    plain = [asdict(run) | {"curves": [list(map(asdict, c)) for c in cs]} for run, cs in results]
    name.with_suffix(".json").write_text(json.dumps(plain))
    console.print(clocks_table(results, task))
    for target in arguments.targets:
        console.print(targets_table(results, target))
    draw_clocks(results, name.with_suffix(".png"))


PARTS = {"quadratics": quadratics_part, "networks": networks_part, "clocks": clocks_part}


def main() -> None:
    """Run one of the experiments."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--data", choices=NAMES, help="for clocks (default: mnist1d)")
    parser.add_argument("--data-dir", help="folder with the files of fashion-mnist or cifar10")
    parser.add_argument(
        "--targets", type=float, nargs="+", default=[0.3, 0.4], help="accuracies for clocks"
    )
    parser.add_argument("--seeds", type=int, help="default: 10 for quadratics, 3 for the others")
    parser.add_argument("--workers", type=int, help="number of processes (default: one per core)")
    parser.add_argument("--quick", action="store_true", help="a small version of the part")
    parser.add_argument("--out", type=Path, default=Path("runs/teleportation"))
    arguments = parser.parse_args()
    if arguments.data and arguments.part != "clocks":
        parser.error("only clocks takes --data")
    arguments.data = arguments.data or "mnist1d"
    arguments.out.mkdir(parents=True, exist_ok=True)
    console = Console(width=None if sys.stdout.isatty() else 140)
    began = time.monotonic()
    PARTS[arguments.part](arguments, console)
    console.print(f"{time.monotonic() - began:.0f} s; figure in {arguments.out}")


if __name__ == "__main__":
    main()
