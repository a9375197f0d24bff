"""Measure what the simulated clock costs with 1,000 and 10,000 devices.

The app is ``examples/edge_simulation``, in PyTorch with BatchNorm and Dropout. It runs as with
``flwr-gossip simulate``, once without a network and once on mobile networks. Its model is small and
takes one step in a round, so that little training hides the cost of the clock. All devices train
in each round, or a tenth of them in Teleportation. The devices stay online, since absent ones would
save the run with a network their training.

Each run has a new process. Its CPU time and the growth of its peak memory are counted after the
imports and a run with a few devices. The speed of shared cores drifts, so the small runs are
repeated for as long as the large ones take, and their mean counts.

The clock should add at most 20 %, and ten times the devices cost at most twelve times as much.
With ``--nodes 500``, Teleportation's memory misses that aim, though it grows from very little:

                    devices   CPU s   MB with the clock   growth of time and memory
    FedAvg              500     5.0                  27
                      5,000      48                 300   9.9, 11.1 times
    Gossip              500     7.9                  61
                      5,000      82                 592   10.1, 9.7 times
    Teleportation       500     1.1                   6
                      5,000     8.8                  78   7.6, 13.4 times

    python benchmarks/edge_scale.py [--nodes 1000] [--rounds 2] [--strategies gossip fedavg]
"""

from __future__ import annotations

import argparse
import logging
import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from common.aims import at_most
from flwr_gossip.server_free.simulation import Network
from flwr_gossip.server_free.simulation.app_folder import run_flower_app
from support.workers import Took, Worker

APP = Path(__file__).parents[1] / "examples" / "edge_simulation"
STRATEGIES = ("gossip", "teleportation", "fedavg")
NETWORK = Network.mobile(availability=None, server_bytes_per_s=125e6)
WIDTH = 32
MOST_OVERHEAD, MOST_GROWTH = 0.2, 12.0


class Simulator:
    """Runs the app with one strategy, in a worker."""

    def __init__(self, strategy: str, rounds: int, network: Network | None) -> None:
        self.strategy = strategy
        self.rounds = rounds
        self.network = network
        logging.getLogger("flwr").setLevel(logging.ERROR)
        self.run(20)

    def run(self, nodes: int) -> None:
        """Run the app, and write its run folder."""
        active = nodes // 10 if self.strategy == "teleportation" else nodes
        config = (
            f"strategy='{self.strategy}' num-active={active} num-server-rounds={self.rounds} "
            f"width={WIDTH} local-steps=1"
        )
        with TemporaryDirectory() as runs, patch.dict(os.environ, FLWR_GOSSIP_RUNS=runs):
            run_flower_app(APP, nodes, [config], network=self.network)


def measure(strategy: str, nodes: int, rounds: int) -> tuple[Took, Took]:
    """Return the cost without and with a network.

    Both run at the same time, so that other programs slow them alike.
    """
    with (
        Worker(Simulator, strategy, rounds, None) as plain,
        Worker(Simulator, strategy, rounds, NETWORK) as timed,
    ):
        plain.start("run", nodes)
        timed.start("run", nodes)
        return plain.wait(), timed.wait()


def measure_sizes(strategy: str, nodes: int, rounds: int) -> list[tuple[Took, Took]]:
    """Return :func:`measure` for ``nodes`` and for ten times as many, over the same period."""
    with ThreadPoolExecutor(1) as pool:
        many = pool.submit(measure, strategy, 10 * nodes, rounds)
        few = [measure(strategy, nodes, rounds)]
        while not many.done():
            few.append(measure(strategy, nodes, rounds))
        plain, timed = zip(*few, strict=True)
        return [(_mean(plain), _mean(timed)), many.result()]


def _mean(runs: Sequence[Took]) -> Took:
    wall_s, cpu_s, extra = map(fmean, zip(*(astuple(one)[:3] for one in runs), strict=True))
    return Took(wall_s, cpu_s, round(extra))


def main() -> None:
    """Print the costs."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=1000, help="and ten times as many")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, default=STRATEGIES)
    parser.add_argument("--quick", action="store_true", help="100 and 1,000 devices")
    options = parser.parse_args()
    if options.quick:
        options.nodes = 100
    table = Table("strategy", "devices", "CPU s", "with clock", "added", "MB", "with clock")
    for strategy in options.strategies:
        costs = measure_sizes(strategy, options.nodes, options.rounds)
        for nodes, (plain, timed) in zip((options.nodes, 10 * options.nodes), costs, strict=True):
            print(strategy, nodes, plain, timed, flush=True)  # the whole table takes long
            added = at_most(timed.cpu_s / plain.cpu_s - 1, MOST_OVERHEAD, "+.0%")
            seconds = (f"{one.cpu_s:.1f}" for one in (plain, timed))
            memory = (f"{one.extra_bytes / 1e6:.0f}" for one in (plain, timed))
            table.add_row(strategy, f"{nodes:,}", *seconds, added, *memory)
        (_, few), (_, many) = costs
        growth = many.cpu_s / few.cpu_s, many.extra_bytes / max(1, few.extra_bytes)
        of_time, of_memory = (at_most(one, MOST_GROWTH, ".1f") for one in growth)
        table.add_row("", "growth", "", of_time, "", "", of_memory)
    Console(width=150).print(table)
    print("load average:", ", ".join(f"{value:.1f}" for value in os.getloadavg()))


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # idle threads of torch would count as CPU time
    main()
