"""Compare the cost of a client update in our simulations with Flower's own.

One Flower app (common/in_process_app) trains three models on 1,000 nodes with FedAvg, Gossip on
a ring and Teleportation. Each runs in Flower's simulation, in an InProcessGrid, and in a
ShardedGrid with 1, 2 and 4 processes. The time of a
round is measured from its first message to the aggregation of its replies, so it does not include
the start of Ray or the first contact with the nodes. The first round is left out.

The table has the updates per second (median over the rounds) and the CPU milliseconds per update
(of all processes together). There are two ratios of the updates per second: "to same" compares with
the same strategy in Flower's simulation, and "to FedAvg" with FedAvg there, which neither mixes nor
stores models. FedAvg in this process shows the cost of Flower's messages and records and of the
train function. The models have 650 parameters in 2 tensors, or 50,826 in 6. A round of FedAvg uses
only some of the nodes, which hardly changes the cost per update.

The results are in benchmarks/README.md.

A second table is about the ShardedGrid. "together" is the share of a round in which both halves of
the nodes trained. The updates per second with 16 and 64 cores are computed: the ServerApp's process
works alone, and the rest of the CPU time is divided by the number of shards. With the torch model,
two shards of Gossip made 1.7 times as many updates as one process.

With --scaling, the only table has the CPU seconds of a round with all nodes in an InProcessGrid,
for Flower's FedAvg and for serverless(FedAvg()). The time of a run of one round is subtracted.

With --overhead, the only table has the CPU time and the Python calls of an update with the small
model, and their ratios to plain FedAvg on the same grid. The strategies take turns, since a busy
machine changes its speed within seconds. The CPU ratios still vary by a tenth; calls do not.

    python benchmarks/in_process.py --overhead 24 --rounds 3
    python benchmarks/in_process.py --scaling 10,100,1000 [--rounds R]
    python benchmarks/in_process.py [--quick] [--nodes N] [--sampled S] [--rounds R]
        [--cases linear,mlp,mlp-torch] [--shards 1,2,4]
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table

from common import update_costs
from common.in_process_app.in_process_app.client_app import app as client_app
from common.in_process_app.in_process_app.task import (
    CASES,
    NUM_ACTIVE,
    Case,
    Measured,
    Play,
    initial,
    measure,
)
from flwr_gossip.server_free.simulation import InProcessGrid, ShardedGrid
from flwr_gossip.server_free.simulation.sharded import start_ray
from flwr_gossip.strategies import serverless
from support.local_flower import run_app, simulation_superlink

APP = Path(__file__).parent / "common" / "in_process_app"
LIMIT_S = 1800.0

STRATEGIES = ("FedAvg", "Gossip", "Teleportation")
TELEPORTATION_TIMES = 10
"""Its rounds are short, so this many more are measured."""
OVERHEAD_TURNS = 15


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of an update: updates per second in the median round, and CPU milliseconds.

    ``driver_ms`` is the part of the ServerApp's process. ``together`` is the share of the median
    round in which both halves of the nodes trained.
    """

    speed: float
    cpu_ms: float
    driver_ms: float
    together: float

    @staticmethod
    def of(measured: Measured) -> Cost:
        """Return the cost, from the times of the rounds."""
        rounds = zip(measured.updates, measured.seconds, strict=True)
        speed = median(updates / seconds for updates, seconds in rounds)
        overlaps = [
            max(0.0, min(a[1], b[1]) - max(a[0], b[0])) / (max(a[1], b[1]) - min(a[0], b[0]))
            for a, b in measured.spans
        ]
        updates = sum(measured.updates)
        driver_ms = 1e3 * measured.driver_s / updates
        return Cost(speed, 1e3 * measured.cpu_s / updates, driver_ms, median(overlaps))

    def with_cores(self, cores: int) -> float:
        """Return the computed updates per second of a ShardedGrid with this many shards."""
        return 1e3 / (self.driver_ms + (self.cpu_ms - self.driver_ms) / cores)


def by_flower(plays: list[Play], nodes: int, sampled: int) -> dict[Play, Cost]:
    """Run all trainings in one run of Flower's simulation."""
    with simulation_superlink(nodes) as link:
        file = link.home / "result.json"
        config: dict[str, str | int | float | bool] = {
            "plays": ",".join(map(str, plays)),
            "sampled": sampled,
            "result-file": str(file),
        }
        run_app(APP, link, config, timeout_s=LIMIT_S)
        found = json.loads(file.read_text())
    return {play: Cost.of(Measured(**found[str(play)])) for play in plays}


def ours(play: Play, nodes: int, sampled: int, shards: int = 0) -> Cost:
    """Run a training in this process, or in those of a ShardedGrid."""
    sharded = {"shards": shards} if shards else {}
    with (ShardedGrid if shards else InProcessGrid)(client_app, nodes, **sharded) as grid:
        return Cost.of(measure(play, grid, sampled))


def plays_of(case: str, fedavg: int, gossip: int, teleportation: int) -> list[Play]:
    """Return the trainings of a case with this number of rounds."""
    rounds = (fedavg, gossip, teleportation)
    return [Play(case, name, times) for name, times in zip(STRATEGIES, rounds, strict=True)]


def add_rows(table: Table, case: str, runtimes: dict[str, list[Cost]]) -> None:
    """Add the rows of a case: each strategy in each runtime, and its ratios to Flower's."""
    shown, flower = f"{CASES[case].num_parameters:,}, {CASES[case].training}", runtimes["Flower"]
    for runtime, costs in runtimes.items():
        for name, cost, same in zip(STRATEGIES, costs, flower, strict=True):
            ratios = f"{cost.speed / same.speed:.1f}", f"{cost.speed / flower[0].speed:.1f}"
            values = f"{cost.speed:,.0f}", f"{cost.cpu_ms:.2f}", *ratios
            table.add_row(shown, f"{runtime}: {name}", *values)
    table.add_section()


def round_cpu_s(case: Case, nodes: int, rounds: int, has_server: bool) -> float:
    """Return the CPU seconds of a round of FedAvg over all nodes, with or without a server."""

    def run(num_rounds: int) -> float:
        strategy = FedAvg(fraction_evaluate=0.0, min_available_nodes=nodes)
        config = ConfigRecord({"training": case.training})
        began = time.process_time()
        with InProcessGrid(client_app, nodes) as grid:
            start = (strategy if has_server else serverless(strategy)).start
            start(grid, initial(case), num_rounds, train_config=config)
        return time.process_time() - began

    return (run(1 + rounds) - run(1)) / rounds


def scaling_table(sizes: list[int], rounds: int) -> Table:
    """Return the cost of a round for each number of nodes. Fewer nodes train more rounds."""
    table = Table("parameters", "nodes", "FedAvg, CPU s", "serverless, CPU s", "ratio")
    round_cpu_s(CASES["linear"], 2, 1, has_server=False)  # for the imports
    for case in (CASES["linear"], Case((64, 512, 128, 10), "trivial")):
        for nodes in sizes:
            times = max(rounds, min(50, rounds * max(sizes) // nodes // 4))
            theirs, own = (round_cpu_s(case, nodes, times, server) for server in (True, False))
            values = f"{theirs:.4f}", f"{own:.4f}", f"{own / theirs:.1f}"
            table.add_row(f"{case.num_parameters:,}", f"{nodes:,}", *values)
    return table


def overhead_table(active: int, rounds: int) -> Table:
    """Return the cost of an update for each strategy, with this many trainings in a round."""
    names = update_costs.STRATEGIES
    turns = [
        {name: update_costs.cpu_s(name, active, rounds) for name in names}
        for _ in range(OVERHEAD_TURNS)
    ]
    calls = {name: update_costs.calls(name, active) for name in names}
    table = Table("strategy", "CPU ms", "to FedAvg", "calls", "to FedAvg")
    for name in names:
        cpu_ms = 1e3 * median(turn[name] for turn in turns)
        ratio = median(turn[name] / turn["FedAvg"] for turn in turns)
        called = f"{calls[name]:,.0f}", f"{calls[name] / calls['FedAvg']:.2f}"
        table.add_row(name, f"{cpu_ms:.2f}", f"{ratio:.2f}", *called)
    return table


def parsed() -> argparse.Namespace:
    """Return the command-line options."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--sampled", type=int, default=100, help="nodes in a round of FedAvg")
    parser.add_argument("--rounds", type=int, default=5, help="measured rounds")
    parser.add_argument("--cases", default=",".join(CASES), help="of " + ", ".join(CASES))
    parser.add_argument("--shards", default="1,2,4", help="sizes of the ShardedGrid")
    parser.add_argument("--scaling", help="numbers of nodes for serverless(FedAvg()) and FedAvg")
    parser.add_argument("--overhead", type=int, help="trainings a round, for ratios to FedAvg")
    parser.add_argument("--quick", action="store_true", help="the smallest model only, 2 rounds")
    options = parser.parse_args()
    options.shards = [int(size) for size in options.shards.split(",")]
    options.cases = [name for name in options.cases.split(",") if name in CASES]
    if options.quick:
        options.cases, options.rounds, options.shards = options.cases[:1], 2, [2]
    return options


def main() -> None:
    """Measure, and print a table."""
    options = parsed()
    rounds, nodes, sampled = options.rounds, options.nodes, options.sampled
    console = Console()
    logging.getLogger("flwr").setLevel(logging.ERROR)
    if options.overhead or options.scaling:
        console.print(f"{os.cpu_count()} cores", highlight=False)
        if options.overhead:
            console.print(overhead_table(options.overhead, rounds))
        else:
            console.print(scaling_table([int(size) for size in options.scaling.split(",")], rounds))
        return
    console.print(
        f"{nodes:,} nodes; in a round: FedAvg {sampled}, Gossip all (ring), "
        f"Teleportation {NUM_ACTIVE}. {os.cpu_count()} cores",
        highlight=False,
    )
    flower_rounds = rounds, max(1, rounds // 4), 4 * rounds
    theirs = {case: plays_of(case, *flower_rounds) for case in options.cases}
    flower = by_flower([play for plays in theirs.values() for play in plays], nodes, sampled)
    start_ray(address="local", num_cpus=max(options.shards), include_dashboard=False)
    table = Table("model, training", "runtime", "updates/s", "CPU ms", "to same", "to FedAvg")
    scaling = Table("model, training", "shards", "strategy", "driver ms", "together", "16", "64")
    for case, plays in theirs.items():
        runtimes = {"Flower": [flower[play] for play in plays]}
        own = plays_of(case, rounds, rounds, TELEPORTATION_TIMES * rounds)
        runtimes["in-process"] = [ours(play, nodes, sampled) for play in own]
        for size in options.shards:
            costs = [ours(play, nodes, sampled, size) for play in own]
            runtimes[f"{size} shard(s)"] = costs
            for name, cost in zip(STRATEGIES, costs, strict=True):
                computed = [f"{cost.with_cores(cores):,.0f}" for cores in (16, 64)]
                measured = f"{cost.driver_ms:.2f}", f"{cost.together:.0%}"
                scaling.add_row(case, str(size), name, *measured, *computed)
        add_rows(table, case, runtimes)
    console.print(table, scaling)


if __name__ == "__main__":
    main()
