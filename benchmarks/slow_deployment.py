"""Compare methods after the same time in a deployment with slow links.

``slow_links.py`` does so in simulated time. Here a SuperLink and eight SuperNodes with peers run in
network namespaces, as in ``examples/multi_machine``. Each node sends and receives 50 Mbit/s, and
the model has 10 million parameters, so that an exchange takes much longer than the five local steps
before it.

The data are 4,000 handwritten digits, of which a node has few classes (Dirichlet(0.1)). In a round,
a node fetches one model with one-peer Gossip, and two with the ring and with Teleportation.

The nodes save the models that they receive. After each run, the latest ones of every minute are
evaluated, and the table has their mean test accuracy. The time starts with the call of
``Strategy.start``. It includes the first contact with the nodes and the start of their processes,
which take most of a minute on two cores. Each method runs once, so differences of two or three
points may be chance. Needs root, and 45 minutes.

    sudo python benchmarks/slow_deployment.py [--quick] [--seconds 300] [--rate 50]
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table

from common.learning_data import Dataset, by_dirichlet, load
from common.slow_deployment_app.slow_deployment_app.network import Floats, forward, initial
from harness.local_flower import SuperLink, run_app
from harness.machines import Link, Machines, as_script, machines
from harness.sites import deployed

APP = Path(__file__).parent / "common" / "slow_deployment_app"
DATA, NUM_NODES, ALPHA = "mnist5k", 8, 0.1
WIDTH, QUICK_WIDTH = 2790, 300  # 10 million parameters, and 0.3 million
SERVER_LINK = Link("1gbit")
END_S = 600.0  # for the last message, and the end of the run


@dataclass(frozen=True, slots=True)
class Method:
    """A strategy: Gossip, or Teleportation with ``num_active`` nodes."""

    topology: str
    num_active: int = 0
    codec: str = "none"
    # The best of 0.03, 0.1 and 0.3 for one-peer Gossip, simulated on validation data. With
    # Teleportation it was better than 0.03.
    learning_rate: float = 0.1


EXPONENTIAL, INT8 = "one-peer-exponential", "block-int8:lossy"
METHODS = {
    "Gossip, ring": Method("ring"),
    "Gossip, complete (in parts)": Method("complete"),
    "Gossip, one-peer exp.": Method(EXPONENTIAL),
    "Gossip, one-peer exp., int8": Method(EXPONENTIAL, codec=INT8),
    "Teleportation, k = 4": Method(EXPONENTIAL, 4),
    "Teleportation, k = 4, int8": Method(EXPONENTIAL, 4, INT8),
}
QUICK = "Teleportation, k = 4, int8"


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Accuracies at one time: the mean over the nodes' models, and that of the mean model."""

    round: int
    nodes: float
    mean: float


def prepare(folder: Path, data: Dataset, width: int) -> None:
    """Write the initial model, and the data of each node."""
    np.save(folder / "initial.npy", initial(data.num_features, width))
    x, y = data.train
    for node, part in enumerate(by_dirichlet(y, NUM_NODES, ALPHA, seed=0)):
        np.savez(folder / f"data-{node}.npz", inputs=x[part], labels=y[part])


def evaluations(
    folder: Path, data: Dataset, width: int, num_active: int, number: int
) -> Iterator[Evaluation]:
    """Evaluate the latest models that the nodes had received at the end of each interval.

    The mean model is that of the slots, which the nodes that were active last have.
    """
    x, y = data.test

    def accuracy(model: Floats) -> float:
        return float((forward(model, x, width)[-1].argmax(axis=1) == y).mean())

    latest = dict.fromkeys(range(NUM_NODES), (0, np.load(folder / "initial.npy")))
    for interval in range(number):
        for node in latest:
            file = folder / f"received-{node}-{interval}.npz"
            if file.exists():
                saved = np.load(file)
                latest[node] = int(saved["round"]), saved["model"]
        newest = sorted(latest.values(), key=lambda one: one[0])[-(num_active or NUM_NODES) :]
        mean = np.mean([model for _, model in newest], axis=0)
        nodes = float(np.mean([accuracy(model) for _, model in latest.values()]))
        yield Evaluation(newest[-1][0], nodes, accuracy(mean))


def compare(
    link: SuperLink,
    network: Machines,
    methods: dict[str, Method],
    width: int,
    seconds: float,
    interval_s: float,
) -> Table:
    """Run the methods one after another, and return the table of their accuracies."""
    number = int(seconds / interval_s)
    title = f"{DATA}, {NUM_NODES} nodes, Dirichlet({ALPHA:g}): test accuracy in %, mean over nodes"
    table = Table("method", title=title)
    times = [f"{interval_s * (index + 1):g} s" for index in range(number)]
    for name in (*times, "mean model", "rounds", "GB sent"):
        table.add_column(name, justify="right")
    data = load(DATA)
    for place, (name, method) in enumerate(methods.items()):
        folder = link.home / f"method-{place}"
        folder.mkdir()
        prepare(folder, data, width)
        config: dict[str, str | int | float | bool] = {
            "folder": str(folder),
            "seconds": seconds,
            "save-every": interval_s,
            "topology": method.topology,
            "num-active": method.num_active,
            "codec": method.codec,
            "learning-rate": method.learning_rate,
            "width": width,
        }
        with network.all[0].inside():
            output = run_app(APP, link, config, timeout_s=seconds + END_S)
        found = list(evaluations(folder, data, width, method.num_active, number))
        measured = json.loads((folder / "result.json").read_text())
        shutil.rmtree(folder)  # gigabytes
        last = found[-1]
        # The run went on until the end of a message. No models are exchanged before round 1.
        sent = measured["bytes"] * max(0, last.round - 1) / max(1, measured["rounds"] - 1)
        accuracies = (*(one.nodes for one in found), last.mean)
        cells = (*(f"{100 * one:.1f}" for one in accuracies), str(last.round), f"{sent / 1e9:.1f}")
        table.add_row(name, *cells)
        load_average = ", ".join(f"{value:.1f}" for value in os.getloadavg())
        print(output.text, name, *found, measured, sep="\n")
        print(f"load average: {load_average}", flush=True)
    return table


def main() -> None:
    """Start the deployment, train with all methods, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=300.0, help="for each method")
    parser.add_argument("--rate", type=float, default=50.0, help="Mbit/s of each node")
    parser.add_argument(
        "--quick", action="store_true", help="a minute with one method and a small model"
    )
    options = parser.parse_args()
    methods, width, seconds, interval_s = METHODS, WIDTH, options.seconds, 60.0
    if options.quick:
        methods, width = {QUICK: METHODS[QUICK]}, QUICK_WIDTH
        seconds, interval_s = 60.0, 30.0
    nodes = [f"node-{node}" for node in range(NUM_NODES)]
    line = Link(f"{options.rate:g}mbit")
    with (
        machines(["superlink", *nodes], line, {"superlink": SERVER_LINK}) as network,
        deployed(network) as link,
    ):
        table = compare(link, network, methods, width, seconds, interval_s)
    console = Console(width=None if sys.stdout.isatty() else 120)
    console.print(table, f"{os.cpu_count()} cores")


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # for the nodes, which share the cores
    with as_script():
        main()
