"""Measure the time to FedAvg's accuracy on real SuperNodes with slow links.

A SuperLink and 8 SuperNodes with peers run in network namespaces, each on 100 Mbit/s. They train a
perceptron of 10 million parameters on MNIST-1D for 50 rounds: with ``serverless(FedAvg)`` with and
without a codec, and with Flower's FedAvg. A time runs from the call of ``start`` until the server
has the final model. A method has FedAvg's accuracy if that model is at most one point below.
Needs root, and takes over an hour, nearly all of it for FedAvg.

A training takes about 1 s. FedAvg's 32 GB alone need 2,680 s on the server's link (computed).

    sudo python benchmarks/time_to_accuracy.py [--rounds 5] [--methods update:int4,FedAvg]
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from rich.console import Console
from rich.table import Table

from common.learning_data import equal_dirichlet, load
from support.local_flower import Value, run_app
from support.machines import Link, as_script, machines
from support.sites import deployed

APP = Path(__file__).parent / "common" / "mlp_app"
AIM, MOST_SHARE, MOST_LOSS = "update:int4", 0.1, 0.01
TIMEOUT_S = 3 * 3600.0

Results = dict[str, dict[str, float]]


def write_data(folder: Path, nodes: int) -> None:
    """Write the test set, and the nodes' data with classes by Dirichlet(1)."""
    data = load("mnist1d")
    np.savez(folder / "test.npz", x=data.test[0], y=data.test[1])
    x, y = data.train
    for node, part in enumerate(equal_dirichlet(y, nodes, alpha=1.0, seed=0)):
        np.savez(folder / f"node-{node}.npz", x=x[part], y=y[part])


def deploy(nodes: int, mbits: float, config: dict[str, Value]) -> Results:
    """Run the app on SuperNodes, and return the results of each method."""
    names = ["superlink", *(f"node-{node}" for node in range(nodes))]
    with TemporaryDirectory() as folder:
        write_data(Path(folder), nodes)
        with (
            machines(names, Link(f"{mbits:g}mbit")) as network,
            deployed(network) as link,
            network.all[0].inside(),
        ):
            config = config | {"folder": folder, "num-nodes": nodes}
            run_app(APP, link, config, timeout_s=TIMEOUT_S, on_line=print)
        return json.loads((Path(folder) / "results.json").read_text())


def misses_aim(results: Results) -> bool:
    """Return true if the codec needs over a tenth of FedAvg's time, or loses over a point."""
    ours, fedavg = results[AIM], results["FedAvg"]
    is_slow = ours["seconds"] > MOST_SHARE * fedavg["seconds"]
    return is_slow or ours["accuracy"] < fedavg["accuracy"] - MOST_LOSS


def main() -> None:
    """Run the methods, print a table, and fail if the aim is missed."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--mbits", type=float, default=100.0, help="of each machine's link")
    parser.add_argument("--width", type=int, default=3140, help="of the two hidden layers")
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--methods", default=f"{AIM},none,FedAvg", help="FedAvg, or a codec")
    options = vars(parser.parse_args())
    results = deploy(options.pop("nodes"), options.pop("mbits"), options)
    fedavg = results.get("FedAvg")
    table = Table("method", "seconds", "of FedAvg's", "accuracy", "a training, s")
    for method, one in results.items():
        share = f"{one['seconds'] / fedavg['seconds']:.3f}" if fedavg else ""
        cells = f"{one['seconds']:.0f}", share, f"{one['accuracy']:.1%}", f"{one['train_s']:.2f}"
        table.add_row(method if method == "FedAvg" else f"serverless, codec {method}", *cells)
    Console().print(table)
    print("load average:", ", ".join(f"{value:.1f}" for value in os.getloadavg()))
    if fedavg and AIM in results and misses_aim(results):
        sys.exit(f"{AIM} needs over a tenth of FedAvg's time, or loses over a point of accuracy.")


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # for the nodes, which share the cores
    with as_script():
        main()
