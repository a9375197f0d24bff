"""``make demo``: train with Gossip and Teleportation over gRPC, and compare them with FedAvg.

Twelve nodes learn handwritten digits. Each is a thread with its own ``flwr-gossip peer``, a
process with a gRPC server on 127.0.0.1, from which the others fetch its models. Flower's FedAvg
calls the same clients directly, and its messages are counted. All methods have the same data,
initial model, learning rate and number of local updates. Both strategies name a sparse topology,
and so run the published algorithms, with a few global averages added. All methods evaluate at most
ten times. The fetches in the table are counted by the peers.

The runs and their report go to a new folder in runs/. ``make deploy-demo`` trains on a real
SuperLink and SuperNodes instead.
"""

from __future__ import annotations

import argparse
import logging
import os
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr.serverapp.strategy import FedAvg
from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from safetensors.numpy import load_file

from flwr_gossip import Gossip, Teleportation, gossip_mod
from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.plans import auto_period
from flwr_gossip.server_free.runs import MODEL, Run, read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from harness import demo_app, demo_fedavg
from harness.demo_commands import run_here
from harness.demo_peers import Peer, fetches_served, peers
from harness.local_processes import LocalError

NUM_NODES = 12
NUM_ACTIVE = 4
LOCAL_UPDATES = 192
SEED = 0
TOPOLOGY = "one-peer-exponential"

NOTES = """\
Gossip and Teleportation take the traffic off the server. Fewer active nodes get
more rounds out of the same updates, also with FedAvg. FedAvg runs without a
network here, so the demo does not tell which method is faster."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """A method's label, its run, and the fetches that its peers served, if it has peers."""

    label: str
    run: Run
    fetches: int | None = None


def main() -> None:
    """Run the comparison, print its table and write its report."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # to stop everything that was started
    if not os.environ.get("FLWR_LOG_LEVEL"):
        logging.getLogger("flwr").setLevel(logging.WARNING)
    runs = Path(os.environ.get("FLWR_GOSSIP_RUNS") or "runs").expanduser()
    folder = runs / time.strftime("demo-%Y-%m-%d-%H%M%S")
    output = Console()
    if not output.is_terminal:
        output = Console(width=132)
    say(
        output,
        f"{NUM_NODES} nodes learn handwritten digits, of which each has only a few kinds.\n"
        f"Every method makes {LOCAL_UPDATES} local updates.",
    )
    outcomes = compare(folder, output)
    output.print(table(outcomes))
    say(output, NOTES)
    page = folder / "report.html"
    run_here(["report", f"--out={page}", *(str(outcome.run.folder) for outcome in outcomes)])
    say(output, f"\nThe report, for your browser: {page.resolve()}")


def say(output: Console, text: str) -> None:
    """Print text without line breaks of our own; the terminal wraps long lines."""
    output.print(text, highlight=False, soft_wrap=True)


def compare(folder: Path, output: Console) -> list[Outcome]:
    """Return both strategies' outcomes, each followed by FedAvg's with as many active nodes."""
    started_at = time.monotonic()

    def step(text: str) -> None:
        say(output, f"{time.monotonic() - started_at:4.0f} s  {text}")

    few_rounds, many_rounds = LOCAL_UPDATES // NUM_NODES, LOCAL_UPDATES // NUM_ACTIVE
    share = NUM_ACTIVE / NUM_NODES
    gossip = Gossip(
        TOPOLOGY,
        strategy=FedAvg(),
        weighting="equal",
        average_every="auto",
        evaluate_every=auto_period(few_rounds),
        seed=SEED,
        folder=folder / "gossip",
    )
    teleportation = Teleportation(
        strategy=FedAvg(fraction_train=share),
        num_active="sampled",
        topology=TOPOLOGY,
        weighting="equal",
        average_every="auto",
        evaluate_every=auto_period(many_rounds),
        seed=SEED,
        folder=folder / "teleportation",
    )
    config = {"active": NUM_ACTIVE, "updates": LOCAL_UPDATES, "seed": SEED}

    step("Starting a gRPC server for each node, and FedAvg in the background")
    with demo_fedavg.in_background(NUM_NODES, config, folder), peers(NUM_NODES) as running:
        step("Gossip")
        gossip_fetches = over_grpc(gossip, few_rounds, running)
        step("Teleportation")
        teleport_fetches = over_grpc(teleportation, many_rounds, running)
    fedavg = {run.last_round: run for run in map(read_run, folder.glob("*-fedavg*"))}
    return [
        Outcome("Gossip", read_run(folder / "gossip"), gossip_fetches),
        Outcome("FedAvg", fedavg[few_rounds]),
        Outcome(
            f"Teleportation, {NUM_ACTIVE} active",
            read_run(folder / "teleportation"),
            teleport_fetches,
        ),
        Outcome(f"FedAvg, {NUM_ACTIVE} active", fedavg[many_rounds]),
    ]


def over_grpc(strategy: Gossip | Teleportation, rounds: int, running: Sequence[Peer]) -> int:
    """Train as in a deployment, with threads for SuperNodes; return the peers' count of fetches."""
    fetches_before = fetches_served(running)
    with InProcessGrid(
        demo_app.client_app([gossip_mod]),
        NUM_NODES,
        run_config={"seed": SEED},
        node_config=lambda node: {"gossip-peer": running[node].local},
        max_workers=NUM_NODES,
        progress=False,
    ) as grid:
        demo_app.start(strategy, grid, rounds, SEED)
    return fetches_served(running) - fetches_before


def table(outcomes: Sequence[Outcome]) -> Table:
    """Return the comparison: the accuracy of each saved model, and the recorded traffic."""
    comparison = Table("method", box=SIMPLE_HEAD, pad_edge=False, collapse_padding=True)
    for column in (
        "rounds",
        "accuracy",
        "through\nthe server",
        "between\nclients",
        "gRPC\nfetches",
    ):
        comparison.add_column(column, justify="right")
    for outcome in outcomes:
        totals, model = outcome.run.segments[-1], load_file(outcome.run.folder / MODEL)
        comparison.add_row(
            outcome.label,
            str(outcome.run.last_round),
            f"{100 * demo_app.accuracy([model[name] for name in sorted(model)]):.1f} %",
            f"{totals.bytes_through_server / 1e6:.1f} MB",
            f"{totals.bytes_between_clients / 1e6:.1f} MB",
            "-" if outcome.fetches is None else str(outcome.fetches),
        )
    return comparison


if __name__ == "__main__":
    try:
        main()
    except (GossipError, LocalError, OSError) as error:
        sys.exit(f"The demo failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
