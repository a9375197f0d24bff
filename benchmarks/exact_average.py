"""Measure the traffic and the simulated time of an exact average, and the CPU time of its clock.

All averages are without masks.

``traffic``
    The models that a node sends in a round on ``home`` links, on average and at most, once the
    speeds are known. The timeline counts them without any arrays, so 100 MB need no memory. The
    other side is a simpler rule: a part for each node if it has 16 kB, else whole models. The
    manual promises about two models on average, so the exit code is 1 above 2.2.
``time``
    The simulated seconds of ``serverless(FedAvg(), secure=False)`` and of FedAvg with a server of
    1 Gbit/s, for a model of 308 kB and trainings of 1 s. Both have an ``evaluate_fn``, so the mean
    goes to the server in each round. The last column is without it.
``cpu``
    The CPU seconds of a whole run with a tiny model: an ordered one without and with a network, and
    a planned one, which has no ``evaluate_fn``.

The times are in benchmarks/README.md. A round with a server has two transfers in a row. Without
one, it has an average in two levels, the upload, and the hand-over to the next devices. A server
also waits for offline devices only once in a round. Without one, each level can wait
``peer_timeout`` on the way up and on the way down, in up to three passes.

    python benchmarks/exact_average.py [--tables traffic time cpu] [--rounds 10] [--seeds 3]
"""

from __future__ import annotations

import argparse
import logging
import os
import random
import sys
import time
from collections.abc import Sequence
from itertools import product
from statistics import fmean
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.simulation import InProcessGrid, Network, Timeline
from flwr_gossip.server_free.support.logs import size_text
from flwr_gossip.strategies import Gossip, serverless

TABLES = ("traffic", "time", "cpu")
NETWORKS = {"home": Network.home, "mobile": Network.mobile}
SERVER_BYTES_PER_S = 125e6
MODEL_BYTES, TINY_BYTES = 308_000, 40
MOST_MODELS = 2.2

CASES = ((50, 50), (500, 20), (500, 500))
"""The devices, and the active ones."""


def models_sent(nodes: int, model_bytes: int) -> tuple[float, float]:
    """Return the models that a node sends in a round, on average and at most."""
    plan = Gossip("complete").plan(nodes, 4)
    timeline = Timeline(Network.home(), plan, model_bytes, whole_bytes=model_bytes, replan_every=2)
    *_, step = (timeline.play(round) for round in (1, 2, 3))
    return step.bytes / nodes / model_bytes, max(step.sent.values()) / model_bytes


def models_sent_before(nodes: int, model_bytes: int) -> float:
    """Return the models that each node sends with one part for each, or else with whole models."""
    return 2 * (nodes - 1) / nodes if parts.count(nodes, model_bytes, one_each=True) else nodes - 1


def simulated_s(
    network: Network | None,
    nodes: int,
    active: int,
    rounds: int,
    *,
    has_server: bool = False,
    reads_mean: bool = True,
    model_bytes: int = MODEL_BYTES,
) -> float:
    """Run FedAvg, with or without a server, and return the simulated seconds."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        (weights,) = message.content.array_records["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([weights + np.float32(1.0)])
        metrics = MetricRecord({"num-examples": 10})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    fedavg = FedAvg(fraction_train=active / nodes, fraction_evaluate=0.0)
    strategy = fedavg if has_server else serverless(fedavg, secure=False)
    initial = ArrayRecord([np.zeros(model_bytes // 4, np.float32)])
    evaluate_fn = _first_weight if reads_mean else None
    random.seed(0)
    with (
        TemporaryDirectory() as runs,
        patch.dict(os.environ, FLWR_GOSSIP_RUNS=runs),
        InProcessGrid(app, num_nodes=nodes, network=network) as grid,
    ):
        result = strategy.start(grid, initial, num_rounds=rounds, evaluate_fn=evaluate_fn)
        return (grid if has_server else result).simulated_seconds or 0.0


def _first_weight(round: int, arrays: ArrayRecord) -> MetricRecord:
    """Read the mean; otherwise ``serverless`` would not fetch it."""
    return MetricRecord({"first": float(arrays.to_numpy_ndarrays()[0][0])})


def cpu_s(network: Network | None, nodes: int, rounds: int, reads_mean: bool = True) -> float:
    """Return the CPU seconds of a run with a tiny model."""
    began = time.process_time()
    simulated_s(network, nodes, nodes, rounds, reads_mean=reads_mean, model_bytes=TINY_BYTES)
    return time.process_time() - began


def traffic_table() -> tuple[Table, list[str]]:
    """Return the table, and the cases that send more than the manual promises."""
    table, errors = Table("nodes", "model", "before", "in trees", "busiest node"), []
    for nodes, size in product((8, 50, 200, 1000), (10**5, 10**6, 10**7, 10**8)):
        mean, most = models_sent(nodes, size)
        figures = (models_sent_before(nodes, size), mean, most)
        table.add_row(f"{nodes:,}", size_text(size), *(f"{one:.2f}" for one in figures))
        if mean > MOST_MODELS:
            errors.append(f"{nodes} nodes send {mean:.2f} models of {size_text(size)}")
    return table, errors


def time_table(rounds: int, seeds: int) -> Table:
    """Return the table with the means over the networks' seeds."""
    table = Table("network", "active", "FedAvg", "secure=False", "ratio", "without reading")
    for (name, preset), (nodes, active) in product(NETWORKS.items(), CASES):
        networks = [preset(server_bytes_per_s=SERVER_BYTES_PER_S, seed=n) for n in range(seeds)]
        theirs, ours, planned = (
            fmean(simulated_s(network, nodes, active, rounds, **side) for network in networks)
            for side in ({"has_server": True}, {}, {"reads_mean": False})
        )
        case, ratio = f"{active} of {nodes}", ours / theirs
        figures = f"{theirs:.1f}", f"{ours:.1f}", f"{ratio:.2f}"
        table.add_row(name, case, *figures, f"{planned:.1f} ({planned / theirs:.2f})")
    return table


def cpu_table(sizes: Sequence[int]) -> Table:
    """Return the table for two rounds on ``mobile``."""
    network = Network.mobile(server_bytes_per_s=SERVER_BYTES_PER_S)
    table = Table("devices", "CPU s", "with clock", "ms for each device", "planned")
    cpu_s(network, 20, 2)  # the imports
    for nodes in sizes:
        plain, timed = cpu_s(None, nodes, 2), cpu_s(network, nodes, 2)
        figures = plain, timed, 1e3 * timed / nodes, cpu_s(network, nodes, 2, reads_mean=False)
        table.add_row(f"{nodes:,}", *(f"{one:.1f}" for one in figures))
    return table


def main() -> None:
    """Print the tables, and fail if the nodes send too much."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tables", nargs="+", choices=TABLES, default=TABLES)
    parser.add_argument("--rounds", type=int, default=10, help="for the simulated time")
    parser.add_argument("--seeds", type=int, default=3, help="draws of each network")
    parser.add_argument("--devices", nargs="+", type=int, default=(500, 2000, 10_000))
    parser.add_argument("--quick", action="store_true", help="only the traffic")
    options = parser.parse_args()
    if options.quick:
        options.tables = ["traffic"]
    logging.getLogger("flwr").setLevel(logging.ERROR)
    console, errors = Console(width=110), []
    if "traffic" in options.tables:
        table, errors = traffic_table()
        console.print(table)
    if "time" in options.tables:
        console.print(time_table(options.rounds, options.seeds))
    if "cpu" in options.tables:
        console.print(cpu_table(options.devices))
    if errors:
        sys.exit("\n".join(errors))


if __name__ == "__main__":
    main()
