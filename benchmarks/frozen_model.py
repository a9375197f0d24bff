"""Compare the memory and traffic of Gossip and FedAvg for a model that is almost entirely frozen.

    python benchmarks/frozen_model.py [--model NAME] [--nodes N] [--rounds R]

The same ClientApp runs in an InProcessGrid with both strategies, each in a new process. As a torch
app does, it returns a new copy of the whole state dict, but it changes only the last vector: 3 kB
of distilgpt2. The peak is that of the whole process during the run. The traffic is compared with
that of a model that has only this vector. The exit code is 1 if the final models differ. It needs
Linux, transformers and about 6 GB of memory, and downloads the model.

The results for four nodes and two rounds:

             peak memory   through the server   CPU time
    FedAvg       5.52 GB              7.71 GB     10.0 s
    Gossip       2.79 GB              0.96 GB     15.1 s
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import get_context
from tempfile import TemporaryDirectory

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.arrays.broadcast import MIN_NODES
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.planning.initial_model import MIN_PASSED_BYTES
from support.workers import peak_bytes, reset_peak, rss_bytes


@dataclass(frozen=True, slots=True)
class Measured:
    """The cost of a run in bytes and seconds, and how far it moved the arrays."""

    before: int
    peak: int
    between_clients: int
    initial: int  # the part of that which passes the initial model on
    trained_alone: int  # between the clients, for a model without the frozen arrays
    through_server: int
    cpu_s: float
    trained_change: float
    frozen_change: float


def client_app(trained: str, sizes: list[int]) -> ClientApp:
    """Return an app in which node i adds i / 100 to one array; ``sizes`` gets its record sizes."""

    def count(msg: Message, context: Context, call_next: ClientAppCallable) -> Message:
        sizes.extend(record.count_bytes() for record in msg.content.values())
        reply = call_next(msg, context)
        sizes.extend(record.count_bytes() for record in reply.content.values())
        return reply

    app = ClientApp(mods=[gossip_mod, count])

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        step = int(context.node_config["partition-id"]) / 100
        arrays = {
            name: Array(array.numpy() + step if name == trained else array.numpy())
            for name, array in msg.content["arrays"].items()
        }
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
        return Message(content, reply_to=msg)

    return app


def measure(initial: ArrayRecord, has_server: bool, nodes: int, rounds: int) -> Measured:
    """Run FedAvg or Gossip in this process."""
    trained = [name for name, array in initial.items() if len(array.shape) == 1][-1]
    strategy = (FedAvg if has_server else Gossip)(fraction_evaluate=0.0)
    sizes: list[int] = []
    reset_peak(os.getpid())
    before = rss_bytes(os.getpid())
    began = time.process_time()
    with InProcessGrid(client_app(trained, sizes), nodes, progress=False) as grid:
        result = strategy.start(grid, initial, rounds)
    cpu_s = time.process_time() - began
    peak = peak_bytes(os.getpid())
    with InProcessGrid(client_app(trained, []), nodes, progress=False) as grid:
        only_trained = ArrayRecord({trained: initial[trained]})
        alone = Gossip(fraction_evaluate=0.0).start(grid, only_trained, rounds)
    changes = {
        name: float(np.abs(result.arrays[name].numpy() - array.numpy()).max())
        for name, array in initial.items()
    }
    size = sum(array.numpy().nbytes for array in initial.values())
    return Measured(
        before=before,
        peak=peak,
        between_clients=0 if has_server else result.traffic.bytes_between_clients,
        initial=(nodes - 1) * size if nodes >= MIN_NODES and size >= MIN_PASSED_BYTES else 0,
        trained_alone=alone.traffic.bytes_between_clients,
        through_server=sum(sizes) if has_server else result.traffic.bytes_through_server,
        cpu_s=cpu_s,
        trained_change=changes.pop(trained),
        frozen_change=max(changes.values()),
    )


def measure_pretrained(model: str, has_server: bool, nodes: int, rounds: int) -> Measured:
    """Load the model, and run FedAvg or Gossip with it."""
    from transformers import AutoModelForCausalLM

    logging.getLogger("flwr").setLevel(logging.ERROR)
    initial = ArrayRecord(AutoModelForCausalLM.from_pretrained(model, dtype="float32").state_dict())
    with TemporaryDirectory() as runs:
        os.environ["FLWR_GOSSIP_RUNS"] = runs
        return measure(initial, has_server, nodes, rounds)


def table_of(fedavg: Measured, gossip: Measured) -> Table:
    """Return both runs side by side."""
    table = Table("", "FedAvg", "Gossip", "ratio")
    rows = {
        "peak memory, MB": lambda run: run.peak / 1e6,
        "its growth in the run, MB": lambda run: (run.peak - run.before) / 1e6,
        "between clients, MB": lambda run: run.between_clients / 1e6,
        "through the server, MB": lambda run: run.through_server / 1e6,
        "CPU seconds": lambda run: run.cpu_s,
    }
    for title, value in rows.items():
        theirs, own = value(fedavg), value(gossip)
        table.add_row(
            title, f"{theirs:,.2f}", f"{own:,.2f}", f"{own / theirs:.2f}" if theirs else ""
        )
    return table


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a folder")
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args()
    print(f"{os.cpu_count()} cores, load average before: {os.getloadavg()[0]:.1f}")
    runs = []
    for has_server in (True, False):
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            arguments = options.model, has_server, options.nodes, options.rounds
            runs.append(pool.submit(measure_pretrained, *arguments).result())
    fedavg, gossip = runs
    Console().print(table_of(fedavg, gossip))
    ratio = (gossip.between_clients - gossip.initial) / gossip.trained_alone
    print(f"The rounds send {ratio:.2f} times as much as with the trained array alone.")
    if gossip.frozen_change or abs(gossip.trained_change - fedavg.trained_change) > 1e-5:
        sys.exit(f"The final models differ.\nFedAvg: {fedavg}\nGossip: {gossip}")


if __name__ == "__main__":
    main()
