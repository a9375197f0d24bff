"""``make demo``: train with Gossip and Teleportation over gRPC, and compare them with FedAvg.

Sixteen nodes learn handwritten digits. Each node is a thread with a real peer, a gRPC server on its
own port of 127.0.0.1, from which the others fetch its models. Flower's FedAvg calls the same
clients directly, and its messages are counted. All methods have the same data, initial model,
learning rate and number of local updates.

The runs and their report go to a new folder in runs/. ``make deploy-demo`` trains on a real
SuperLink and SuperNodes instead.
"""

from __future__ import annotations

import argparse
import logging
import os
import random
import signal
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr.app import ArrayRecord, ConfigRecord, Message
from flwr.serverapp import Grid, strategy
from rich.box import SIMPLE_HEAD
from rich.table import Table

from flwr_gossip import Gossip, Teleportation, gossip_mod
from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.report import read_all, write_report
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.simulation.baselines.flower_loops import recorded_starts
from harness import demo_app
from harness.demo_peers import fetches_served, peers
from harness.demo_report import console, say

NUM_NODES = 16
NUM_ACTIVE = 4
LOCAL_UPDATES = 256
EVALUATIONS = 4
LEARNING_RATE = 0.6
SEED = 0

NOTES = """\
The fetches were counted by the nodes' gRPC servers. With Gossip and
Teleportation, only the first and the last model pass the server. FedAvg runs
without a network here, so the times say nothing about which is faster.
Fewer active nodes get more rounds out of the same updates. That helps FedAvg
too: what Teleportation saves is traffic at the server."""


class FedAvg(strategy.FedAvg):
    """Flower's FedAvg, with as few evaluations as the others, so that its traffic is comparable."""

    def __init__(self, num_active: int, evaluate_every: int) -> None:
        super().__init__(
            fraction_train=num_active / NUM_NODES,
            fraction_evaluate=1 / NUM_NODES,  # all have the same model and the same test set
            min_evaluate_nodes=1,
        )
        self.evaluate_every = evaluate_every

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Request an evaluation only in the rounds that are due."""
        if server_round % self.evaluate_every:
            return []
        return super().configure_evaluate(server_round, arrays, config, grid)


@dataclass(frozen=True, slots=True)
class Method:
    """A strategy, its label in the table, and its number of rounds."""

    label: str
    strategy: strategy.Strategy
    rounds: int


@dataclass(frozen=True, slots=True)
class Outcome:
    """The folder of a method's run, its final model's accuracy, and the peers' count for it."""

    method: Method
    folder: Path
    accuracy: float
    fetches: int


def main() -> None:
    """Run the comparison, print its table and write its report."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # to stop everything that was started
    if not os.environ.get("FLWR_LOG_LEVEL"):
        logging.getLogger("flwr").setLevel(logging.WARNING)
    runs = Path(os.environ.get("FLWR_GOSSIP_RUNS") or "runs").expanduser()
    folder = runs / time.strftime("demo-%Y-%m-%d-%H%M%S")
    os.environ["FLWR_GOSSIP_RUNS"] = str(folder)
    output, began, outcomes = console(), time.monotonic(), []
    say(
        output,
        f"{NUM_NODES} nodes learn handwritten digits, of which each has only a few kinds.\n"
        f"Each has a gRPC server on 127.0.0.1. Every method makes {LOCAL_UPDATES} local updates.",
    )
    with peers(NUM_NODES) as hosts:
        for method in methods():
            say(output, f"{time.monotonic() - began:4.0f} s  {method.label}")
            outcomes.append(train(method, hosts, folder))
    output.print(table(outcomes))
    say(output, NOTES)
    page = folder / "report.html"
    write_report(read_all([outcome.folder for outcome in outcomes]), page)
    say(output, f"\nThe report, for your browser: {page.resolve()}")


def methods() -> list[Method]:
    """Return both strategies, each followed by FedAvg with as many active nodes."""
    few, many = LOCAL_UPDATES // NUM_NODES, LOCAL_UPDATES // NUM_ACTIVE
    gossip = Gossip(evaluate_every=few // EVALUATIONS, seed=SEED)
    teleportation = Teleportation(NUM_ACTIVE, evaluate_every=many // EVALUATIONS, seed=SEED)
    return [
        Method("Gossip", gossip, few),
        Method("FedAvg", FedAvg(NUM_NODES, few // EVALUATIONS), few),
        Method(f"Teleportation, {NUM_ACTIVE} active", teleportation, many),
        Method(f"FedAvg, {NUM_ACTIVE} active", FedAvg(NUM_ACTIVE, many // EVALUATIONS), many),
    ]


def train(method: Method, hosts: Sequence[PeerHost], parent: Path) -> Outcome:
    """Train with one method, whose run gets a folder in ``parent``."""
    has_server = isinstance(method.strategy, FedAvg)
    earlier_runs, earlier_fetches = set(parent.glob("*")), fetches_served(hosts)
    random.seed(SEED)  # FedAvg samples its nodes with it
    grid = InProcessGrid(
        demo_app.client_app([] if has_server else [gossip_mod]),
        NUM_NODES,
        run_config={"seed": SEED},
        node_config=lambda node: {"gossip-peer": hosts[node].local_address},
        max_workers=1 if has_server else NUM_NODES,
        progress=False,
    )
    with grid, recorded_starts(grid):
        result = method.strategy.start(
            grid=grid,
            initial_arrays=ArrayRecord(demo_app.initial_weights(SEED)),
            num_rounds=method.rounds,
            train_config=ConfigRecord({"learning-rate": LEARNING_RATE}),
        )
    (folder,) = set(parent.glob("*")) - earlier_runs
    accuracy = demo_app.accuracy(result.arrays.to_numpy_ndarrays())
    return Outcome(method, folder, accuracy, fetches_served(hosts) - earlier_fetches)


def table(outcomes: Sequence[Outcome]) -> Table:
    """Return the comparison, with the traffic that the runs have recorded."""
    shown = Table("method", box=SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    for column in (
        "rounds",
        "accuracy",
        "through\nthe server",
        "between\nclients",
        "gRPC\nfetches",
    ):
        shown.add_column(column, justify="right")
    for outcome in outcomes:
        totals = read_run(outcome.folder).segments[-1]
        shown.add_row(
            outcome.method.label,
            str(outcome.method.rounds),
            f"{100 * outcome.accuracy:.1f} %",
            f"{totals.bytes_through_server / 1e6:.1f} MB",
            f"{totals.bytes_between_clients / 1e6:.1f} MB",
            str(outcome.fetches),
        )
    return shown


if __name__ == "__main__":
    try:
        main()
    except (GossipError, OSError) as error:
        sys.exit(f"The demo failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
