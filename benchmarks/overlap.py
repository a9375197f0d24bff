"""Measure what the option ``overlap`` gains in time, and what it costs in accuracy.

    python benchmarks/overlap.py time [--parameters 1000000] [--seconds 2] [--rounds 12]
    python benchmarks/overlap.py accuracy [--rates 0.8] [--seeds 3] [--folder runs/overlap]

``time`` runs four nodes, each with a client process and a gRPC peer. A training sleeps, as the
processor does while a GPU works. Each node's upload is limited so that the bytes of a round take as
long as a training. The table shows the share of a node's time in its train function: from the start
of its third training, when all nodes have begun, to that of its last; and over the whole run, with
its start and its final mean.

``accuracy`` trains small networks on 16 nodes in the vectorized simulation. If a transfer takes as
long as a training, 60 rounds with overlap take the time of 30 without. The learning rate of each
row is tuned on training data that are held out from all nodes.

benchmarks/README.md sums up the results of ``accuracy --rates 0.8``, with MNIST-1D, alpha 0.1 and
five steps in a round. They are the test accuracies of the mean model, over three seeds whose
deviation is 1 to 5 points:

    topology                 momentum   60 rounds   60 rounds with overlap   30 rounds
    "complete"                      0      45.3 %                   39.6 %      34.5 %
    "complete"                    0.9      52.8 %                   47.2 %      42.7 %
    "one-peer-exponential"          0      37.7 %                   36.8 %      30.8 %
    "one-peer-exponential"        0.9      47.4 %                   45.3 %      35.5 %

At that rate, overlap needs about 1.1 to 1.45 times the rounds for the same accuracy.
"""

from __future__ import annotations

import argparse
import logging
import multiprocessing
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from rich.console import Console
from rich.table import Table

from flwr_gossip.clients import gossip_mod
from flwr_gossip.strategies import Gossip, GossipResult
from support.process_grid import PRELOADED, ProcessGrid, context, machines

NODES, EPOCHS, WORKERS = 4, 4, 2


@dataclass(frozen=True, slots=True)
class Case:
    """A way to exchange, in which a node sends so many ``models`` in a round.

    With ``forks``, each training has ``EPOCHS`` epochs of a DataLoader with ``WORKERS`` workers.
    """

    topology: str
    models: float
    codec: str = "none"
    forks: bool = False


CASES = {
    "one-peer-exponential": Case("one-peer-exponential", 1.0),
    "complete, in parts": Case("complete", 1.5),
    "complete, in parts, update:int4": Case("complete", 1.5 / 7.8, "update:int4"),
    "complete, in parts, forking workers": Case("complete", 1.5, forks=True),
}


@dataclass(frozen=True, slots=True)
class Timed:
    """The shares of time in training, the bytes that passed the lines, and the run's result."""

    in_rounds: float
    in_run: float
    sent: int
    result: GossipResult


def make_app(seconds: float, forks: bool) -> ClientApp:
    """Return an app whose training takes ``seconds`` or more, and reports when it ran."""
    app = ClientApp(mods=[gossip_mod])
    if forks:
        from torch.utils.data import DataLoader

        # Left to itself, this process would start workers as it was started: by a fork server.
        loader = DataLoader(range(8), None, num_workers=WORKERS, multiprocessing_context="fork")
        multiprocessing.current_process().daemon = False  # as a ClientApp's; else it has no workers

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        began = time.monotonic()
        (x,) = msg.content["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([0.9 * x + int(ctxt.node_config["partition-id"])])
        for epoch in range(1, EPOCHS + 1):
            if forks and sum(loader) != 28:
                raise RuntimeError("the workers have lost examples")
            time.sleep(max(0.0, began + seconds * epoch / EPOCHS - time.monotonic()))
        metrics = MetricRecord({"num-examples": 1, "began": began, "ended": time.monotonic()})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    return app


def measure(case: Case, overlap: bool, parameters: int, seconds: float, rounds: int) -> Timed:
    """Train in one segment; the times are means over the nodes, which share a clock."""
    strategy = Gossip(
        case.topology,
        overlap=overlap,
        codec=case.codec,
        rounds_per_message=rounds,
        fraction_evaluate=0.0,
        peer_timeout=60.0,
        folder="",
    )
    arrays = ArrayRecord([np.random.default_rng(0).normal(size=parameters).astype(np.float32)])
    with machines(NODES) as (_, sites), ProcessGrid(sites, make_app, (seconds, case.forks)) as grid:
        for site in sites:
            site.line.bytes_per_s = case.models * 4 * parameters / seconds
        started = time.monotonic()
        result = strategy.start(grid, arrays, rounds)
        run_s, sent = time.monotonic() - started, sum(site.line.answered for site in sites)
    if result.failures or result.missing_models:
        raise RuntimeError(f"the run is not complete: {result.failures or result.missing_models}")
    metrics: Any = result.train_metrics_clientapp.values()
    began, ended = np.array([(one["began"], one["ended"]) for one in metrics]).T
    busy = ended - began
    return Timed(busy[2:-1].sum() / (began[-1] - began[2]), busy.sum() / run_s, sent, result)


def times(parameters: int, seconds: float, rounds: int) -> Table:
    """Return the table of the shares of time in training."""
    title = f"{parameters:,} parameters, {rounds} rounds of {seconds:g} s: % of time in training"
    table = Table("exchange", "rounds", "with overlap", "whole run", "with overlap", title=title)
    for name, case in CASES.items():
        both = [measure(case, overlap, parameters, seconds, rounds) for overlap in (False, True)]
        shares = [one.in_rounds for one in both] + [one.in_run for one in both]
        table.add_row(name, *(f"{100 * share:.0f}" for share in shares))
        print(f"{name}: {shares[0]:.1%}, with overlap {shares[1]:.1%}", flush=True)
    table.caption = f"{os.cpu_count()} cores"
    return table


def accuracies(topology: str, rates: Sequence[float], seeds: int, file: Path) -> Table:
    """Return the table of test accuracies at equal rounds and at equal time."""
    # Not at the top: each client process of the other part imports this file.
    from common.comparisons import comparison
    from common.networks import TUNING_SEED, Outcome, Problem, Training, train
    from common.sweeps import train_once

    def row(rounds: int, **options: Any) -> Training:
        problem = Problem("mnist1d", 0.1, 16, topology, rounds * 16 * 5)
        return Training(problem, 0, 0.0, TUNING_SEED, False, 5, **options)

    rows = {}
    for momentum in (0.0, 0.9):
        rows[f"momentum {momentum}, 60 rounds"] = row(60, momentum=momentum)
        rows[f"momentum {momentum}, 60 with overlap"] = row(60, momentum=momentum, overlap=True)
        rows[f"momentum {momentum}, 30 rounds"] = row(30, momentum=momentum)
    title = f"mnist1d, 16 nodes, Dirichlet(0.1), {topology}: test accuracy in %"
    work = partial(train_once, train, Outcome, file)
    return comparison(title, work, rows, {}, rates, seeds, workers=1)


def main() -> None:
    """Print the tables of one of the two parts."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("part", choices=["time", "accuracy"])
    parser.add_argument("--parameters", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=2.0, help="of a training")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rates", type=float, nargs="+", default=[0.2, 0.4, 0.8, 1.6])
    parser.add_argument("--folder", type=Path, default=Path("runs/overlap"))
    arguments, console = parser.parse_args(), Console(width=120)
    logging.getLogger("flwr").setLevel(logging.ERROR)
    if arguments.part == "time":
        context.set_forkserver_preload([*PRELOADED, "torch.utils.data"])
        console.print(times(arguments.parameters, arguments.seconds, arguments.rounds))
        return
    arguments.folder.mkdir(parents=True, exist_ok=True)
    file = arguments.folder / "results.jsonl"
    for topology in ("complete", "one-peer-exponential"):
        console.print(accuracies(topology, arguments.rates, arguments.seeds, file))


if __name__ == "__main__":
    main()
