"""Show how a change of the simulated network moves the time and the traffic of exact means.

Runs ``serverless(FedAvg())`` on a grid of sizes, networks and options. Save the figures before the
change, and compare afterwards. A case with outages is the median of five seeds.

    python benchmarks/simulated_means.py FILE [--compare] [--only WORD ...]
"""

from __future__ import annotations

import argparse
import json
import logging
import random
from functools import cache
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Network, gossip_mod, serverless
from flwr_gossip.server_free.simulation import InProcessGrid

ROUNDS = 4
SIZES = {"small": 10_000, "large": 1_100_000}
"""The numbers of parameters."""
NETWORKS: dict[str, Any] = {
    "equal": lambda **k: Network(upload_bytes_per_s=1e6, download_bytes_per_s=1e6, **k),
    "sites": Network.sites,
    "home": Network.home,
    "mobile": Network.mobile,
}
KINDS: dict[str, dict[str, Any]] = {
    "planned": {},
    "directed": {"train_metrics_aggr_fn": lambda *_: MetricRecord()},
}
MASKS: dict[str, dict[str, Any]] = {"masked": {}, "unmasked": {"secure": False}}
CODECS = ("none", "update:int8")
TOLERANCES = {False: 0.1, True: 0.2}
"""By whether the network has outages."""

app = ClientApp(mods=[gossip_mod])


@cache
def noise(size: int) -> np.ndarray:
    """Return normal numbers, from which the initial model and all updates are made."""
    return np.random.default_rng(0).standard_normal(size, np.float32)


@app.train()
def train(message: Message, context: Context) -> Message:
    """Add an update that differs between the nodes."""
    (weights,) = message.content.array_records["arrays"].to_numpy_ndarrays()
    update = 1e-3 * np.roll(noise(weights.size), int(context.node_config["partition-id"]))
    metrics = MetricRecord({"num-examples": 1})
    content = RecordDict({"arrays": ArrayRecord([weights + update]), "metrics": metrics})
    return Message(content, reply_to=message)


def simulate(case: str, seed: int) -> tuple[float, int]:
    """Return the simulated seconds and all bytes of a run."""
    nodes, size, network, kind, masks, codec = case.split()
    random.seed(seed)
    project = FedAvg(fraction_evaluate=0.0, **KINDS[kind])
    strategy = serverless(project, codec=codec, folder="", **MASKS[masks])
    links = NETWORKS[network](compute_s=5.0, server_bytes_per_s=12.5e6, seed=seed)
    # A directed run also reads each mean.
    read = (lambda *_: MetricRecord()) if KINDS[kind] else None
    with InProcessGrid(app, int(nodes), network=links) as grid:
        result = strategy.start(grid, ArrayRecord([noise(SIZES[size])]), ROUNDS, evaluate_fn=read)
    traffic = result.traffic
    return result.simulated_seconds, traffic.bytes_between_clients + traffic.bytes_through_server


def main() -> None:
    """Add the cases to the file, or print how far each is from it."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("file", type=Path)
    parser.add_argument("--compare", action="store_true")
    parser.add_argument("--only", nargs="+", default=[], help="words that a case must have")
    arguments = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.ERROR)
    saved = json.loads(arguments.file.read_text()) if arguments.file.exists() else {}
    for words in product(("4", "12", "33", "100"), SIZES, NETWORKS, KINDS, MASKS, CODECS):
        if not set(arguments.only) <= set(words):
            continue
        case, has_outages = " ".join(words), "mobile" in words
        runs = [simulate(case, seed) for seed in range(5 if has_outages else 1)]
        figures = [median(column) for column in zip(*runs, strict=True)]
        if arguments.compare:
            time, traffic = np.divide(figures, saved[case]) - 1
            mark = " !" * bool(max(abs(time), abs(traffic)) > TOLERANCES[has_outages])
            print(f"{case:48} {figures[0]:7.1f} s {time:+7.1%}, traffic {traffic:+7.1%}{mark}")
        else:
            saved[case] = figures
            arguments.file.write_text(json.dumps(saved, indent=1))


if __name__ == "__main__":
    main()
