"""Measure the peak memory of each site over a whole run, in models. Linux only.

Some sites on loopback run ``Gossip.start`` with ``gossip_mod``: two segments, an evaluation after
each, the mean model and the final model. As in a deployment, a site has a long-lived peer and a
client process for each message. The train function returns a changed copy of its arrays, and has no
model or optimizer of its own. With "complete", models are weighted by examples, as in FedAvg.
With several numbers of ``--sites``, the table shows whether a site's memory grows with them; more
than 16 average in levels.

A site's memory is the anonymous memory of its processes, beyond that of an idle peer for each, plus
the files in shared memory, which count as the peer's. It is sampled every 20 ms. The SuperNode's
own process, through which the initial and the mean model pass, is not part of it.

The table in README.md is from one run of six rounds with 25 million parameters. The default also
runs 100 million, for which the machine needs about 16 GB (computed). The site that computes the
mean needs the most. Each round that a slow reader has not fetched yet adds one model, and buffers
of a fixed size count for more with a smaller model.

    python benchmarks/site_memory.py [--quick] [--parameters 25000000,100000000] [--topologies ...]
    python benchmarks/site_memory.py --parameters 20000000 --topologies complete --sites 4,8,17
"""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from rich.console import Console
from rich.table import Table

from flwr_gossip.clients import gossip_mod
from flwr_gossip.strategies import Gossip
from support.process_grid import Machine, ProcessGrid
from support.workers import anonymous_bytes, file_bytes

NUM_SITES = 4
NUM_TENSORS = 24
SEGMENTS, SEGMENT_ROUNDS = 2, 3
SAMPLE_S = 0.02
DIRECT: Any = SimpleNamespace(line=lambda port: SimpleNamespace(address=f"127.0.0.1:{port}"))
"""A network without proxies."""


def make_app() -> ClientApp:
    """Return an app that changes all arrays, in another way at each node."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        step = np.float32(1 + int(context.node_config["partition-id"]))
        given = msg.content.array_records["arrays"]
        arrays = ArrayRecord({name: Array(one.numpy() + step) for name, one in given.items()})
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    @app.evaluate()
    def evaluate(msg: Message, context: Context) -> Message:
        metrics = MetricRecord({"num-examples": 1, "loss": 0.0})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return app


def memory(pid: int, idle: int) -> int:
    """Return the anonymous bytes of a process beyond ``idle``; 0 if it has ended."""
    with suppress(OSError):
        return max(0, anonymous_bytes(pid) - idle)
    return 0


@contextmanager
def sampled(sites: list[Machine]) -> Iterator[list[list[tuple[int, int]]]]:
    """Yield a list that gets samples: for each site, the bytes of its clients and of its peer."""
    idle = anonymous_bytes(sites[0].peer_pid)  # clients are forked from the same process
    samples: list[list[tuple[int, int]]] = []
    done = threading.Event()

    def of(site: Machine) -> tuple[int, int]:
        clients = [one.pid for one in site.clients]
        in_files = file_bytes(site.peer_pid, *clients)
        return sum(memory(pid, idle) for pid in clients), memory(site.peer_pid, idle) + in_files

    def watch() -> None:
        while not done.wait(SAMPLE_S):
            samples.append([of(site) for site in sites])

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield samples
    finally:
        done.set()
        thread.join()


def measure(
    topology: str, parameters: int, num_sites: int = NUM_SITES, **options: Any
) -> np.ndarray:
    """Return the models in memory, (samples, sites, 2): those of the client and of the peer."""
    rng = np.random.default_rng(0)
    size = parameters // NUM_TENSORS
    initial = ArrayRecord([rng.random(size, np.float32) for _ in range(NUM_TENSORS)])
    strategy = Gossip(
        topology,
        folder="",
        evaluate_every=SEGMENT_ROUNDS,
        rounds_per_message=SEGMENT_ROUNDS,
        **options,
    )
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        sites = [Machine(Path(tempfile.mkdtemp(dir=folder)), DIRECT) for _ in range(num_sites)]
        for site in sites:
            stack.callback(site.stop)
            site.start_peer()
        grid = stack.enter_context(ProcessGrid(sites, make_app, ()))
        with sampled(sites) as samples:
            rounds = SEGMENTS * SEGMENT_ROUNDS
            result = strategy.start(grid, initial, rounds, evaluate_fn=lambda *_: None)
    if result.missing_models or result.failures:
        raise RuntimeError(f"the run had faults: {result.missing_models or result.failures}")
    return np.array(samples) / (4 * parameters)


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help="only 10 million parameters")
    parser.add_argument("--parameters", default="25000000,100000000", help="separated by commas")
    parser.add_argument("--topologies", default="complete,ring,auto", help="separated by commas")
    parser.add_argument("--sites", default=str(NUM_SITES), help="separated by commas")
    options = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.ERROR)
    columns = ("topology", "sites", "parameters", "peaks of the sites", "client", "peer", "median")
    table = Table(*columns)
    sizes = [10_000_000] if options.quick else map(int, options.parameters.split(","))
    cases = product(sizes, options.topologies.split(","), map(int, options.sites.split(",")))
    for parameters, topology, num_sites in cases:
        weighting = "examples" if topology == "complete" else "equal"
        models = measure(topology, parameters, num_sites, weighting=weighting)
        of_sites = models.sum(axis=2)
        peaks = of_sites.max(axis=0)
        figures = (*models.max(axis=(0, 1)), np.median(of_sites))
        table.add_row(
            *(topology, str(num_sites), f"{parameters:,}"),
            f"{np.median(peaks):.1f} ({peaks.min():.1f} to {peaks.max():.1f})",
            *(f"{one:.1f}" for one in figures),
        )
    Console(width=None if sys.stdout.isatty() else 110).print(table)


if __name__ == "__main__":
    main()
