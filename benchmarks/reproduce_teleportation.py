"""Compare Teleportation with D-SGD and FedAvg: on quadratics, on networks, and by the clock.

Y. Takezawa, S. U. Stich, ICLR 2025, arXiv:2501.15259. Prints the tables and writes figures:

    python benchmarks/reproduce_teleportation.py quadratics [--quick]
    python benchmarks/reproduce_teleportation.py networks --data mnist1d [--quick]
    python benchmarks/reproduce_teleportation.py clocks --data mnist1d [--quick]

- ``quadratics``: rounds until a target on n = 25 to 1600 nodes, with different and with equal data.
  Computed from the exact moments, and simulated with ten seeds.
- ``networks``: accuracy on 100 nodes after equal numbers of local updates, with three seeds. All
  methods are tuned in the same way, and judged by the models of all nodes.
- ``clocks``: the same in equal simulated time, with slow and fast nodes and links.

In ``clocks``, the learning rates are chosen as in ``networks``, and all nodes have equally many
examples, which are split at random if they are "similar". A run lasts 200 s with equal nodes, 1,000
s with slow links, and 2,000 s otherwise, and is evaluated about 20 times. A slow link receives a
model in half a second. Teleportation on "complete" makes the updates of FedAvg with four nodes, but
its traffic and transfer times are not those of a server.

Each takes minutes.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path

from rich.console import Console

from common import clocks, networks, quadratics
from common.learning_data import NAMES
from common.networks import Outcome, Problem, Training
from common.sweeps import sweep
from common.teleportation_figures import draw_clocks, draw_networks, draw_quadratics
from common.teleportation_tables import (
    clocks_table,
    networks_table,
    quadratics_table,
    targets_table,
)

SIZES = (25, 100, 400, 1600)
SETTINGS = (quadratics.Setting(1.0, 1.0), quadratics.Setting(1.0, 0.0))
ALPHAS = (0.1, 10.0)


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
    updates = 2_000 if arguments.quick else arguments.updates
    num_nodes = 25 if arguments.quick else 100
    problems = [
        Problem(
            arguments.data, alpha, num_nodes, "one-peer-exponential", updates, arguments.data_dir
        )
        for alpha in (ALPHAS[:1] if arguments.quick else ALPHAS)
    ]
    seeds = 1 if arguments.quick else arguments.seeds or 3
    results = networks.tuned(problems, seeds, arguments.workers)
    console.print(networks_table(results, arguments.data))
    name = arguments.out / f"networks-{arguments.data}"
    name.with_suffix(".json").write_text(json.dumps([_plain(*result) for result in results]))
    draw_networks(results, name.with_suffix(".png"))


def _plain(training: Training, outcomes: Sequence[Outcome]) -> dict[str, object]:
    return asdict(training) | {"outcomes": [asdict(outcome) for outcome in outcomes]}


def clocks_part(arguments: argparse.Namespace, console: Console) -> None:
    """Print and draw the results of each method in simulated time."""
    scenarios, seeds = clocks.SCENARIOS, arguments.seeds or 3
    task = clocks.Task(arguments.data, 32, data_dir=arguments.data_dir)
    if arguments.quick:
        task, seeds = replace(task, num_nodes=8, active=(2,)), 1
        scenarios = tuple(replace(s, budget_s=s.budget_s / 10) for s in scenarios[:2])
    results = clocks.tuned(task, scenarios, seeds, arguments.workers)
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
    parser.add_argument("--data", choices=NAMES, default="mnist1d")
    parser.add_argument("--data-dir", help="folder with the files of fashion-mnist or cifar10")
    parser.add_argument("--updates", type=int, default=6_000, help="local updates of all nodes")
    parser.add_argument(
        "--targets", type=float, nargs="+", default=[0.3, 0.4], help="accuracies for clocks"
    )
    parser.add_argument("--seeds", type=int, help="default: 10 for quadratics, 3 for the others")
    parser.add_argument("--workers", type=int, help="number of processes (default: one per core)")
    parser.add_argument("--quick", action="store_true", help="a small version of the part")
    parser.add_argument("--out", type=Path, default=Path("runs/teleportation"))
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True, exist_ok=True)
    console = Console(width=None if sys.stdout.isatty() else 140)
    began = time.monotonic()
    PARTS[arguments.part](arguments, console)
    console.print(f"{time.monotonic() - began:.0f} s; figure in {arguments.out}")


if __name__ == "__main__":
    main()
