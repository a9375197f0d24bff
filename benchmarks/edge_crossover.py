"""Find the number of devices from which training without a server is faster than FedAvg.

The app is ``examples/edge_simulation``, with a model of 0.6 MB. The devices send 20 Mbit/s and
receive 100 Mbit/s, and the measure is the simulated time to the same test accuracy.

All strategies have the same data, links and cost of a Flower message. For each, three learning
rates are tried to find the first round in which it can reach the target. The timed run ends with
that round, so it includes the way of the first model from the server and of the last one back.

The results are in docs/accuracy.md, for trainings of 0.2 s. With one seed, the rounds are noisy:
Gossip wins with 4 devices only because it happens to need three rounds fewer.

    rounds for so many devices       4    8   16   24
    FedAvg, serverless(FedAvg)      14    7    7    9
    Gossip                          11    8    8    7
    FedAvg, 4 active                14   11   12   12
    Teleportation, 4 active         11   10   13   13

A slower server (``--server-rate``) favours ``serverless``, and sampling relieves the server. With
an ``evaluate_fn``, ``serverless`` would also upload the mean in each round. The longer a round, the
less messages matter.

    python benchmarks/edge_crossover.py [--nodes 4 8 16 32] [--server-rate 250] [--seeds 3]
"""

from __future__ import annotations

import argparse
import logging
import os
from contextlib import suppress
from math import inf
from pathlib import Path
from statistics import fmean
from typing import Any

from flwr.app import ArrayRecord, MetricRecord, UserConfig
from rich.console import Console
from rich.table import Table

from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.server_free.simulation.app_folder import app_table, make_importable

APP = Path(__file__).parents[1] / "examples" / "edge_simulation"
WIDTH, IMAGES, TRAIN_S = 2048, 128, 0.2
TARGET, MOST_ROUNDS = 0.9, 40
LEARNING_RATES = (0.1, 0.03, 0.3)
MBIT = 125_000
SAMPLED = 4

METHODS = {
    "FedAvg": ("fedavg", 0),
    "serverless(FedAvg)": ("serverless", 0),
    "Gossip": ("gossip", 0),
    f"FedAvg, {SAMPLED} active": ("fedavg", SAMPLED),
    f"Teleportation, {SAMPLED} active": ("teleportation", SAMPLED),
}
"""The app's strategy, and the devices that train in a round; 0 means all."""


class Reached(BaseException):  # not an Exception, which a strategy might catch
    """Ends a training that has reached the target; Flower's strategies have no other way."""


def settings(method: str, nodes: int, seed: int, width: int = WIDTH) -> UserConfig:
    """Return the run config of a method."""
    strategy, active = METHODS[method]
    own = {"strategy": strategy, "num-active": active or nodes, "width": width, "seed": seed}
    return {**app_table(APP)["config"], **own, "images": IMAGES, "local-steps": 1}


def train(
    config: UserConfig, nodes: int, rounds: int, network: Network | None = None, **hooks: Any
) -> Any:
    """Run the app, and return its result."""
    from edge import client_app, server_app

    with InProcessGrid(
        client_app.app, nodes, run_config=config, network=network, progress=False
    ) as grid:
        return server_app.train(grid, config, rounds, **hooks)


def rounds_to(target: float, config: UserConfig, nodes: int, most: int) -> int | None:
    """Return the first round whose model reaches the target, or None if none does."""
    from edge.server_app import evaluator

    evaluate = evaluator(config["width"])
    found = None

    def stop_at_target(round: int, arrays: ArrayRecord) -> MetricRecord:
        nonlocal found
        metrics = evaluate(round, arrays)
        if metrics["accuracy"] >= target:
            found = round
            raise Reached
        return metrics

    with suppress(Reached):
        train(config, nodes, most, evaluate_fn=stop_at_target)
    return found


def links(server_rate: float, message_s: float) -> Network:
    """Return the network, with the server's rate in Mbit/s."""
    return Network(
        compute_s=TRAIN_S,
        latency_s=0.01,
        upload_bytes_per_s=20 * MBIT,
        download_bytes_per_s=100 * MBIT,
        server_bytes_per_s=server_rate * MBIT,
        message_s=message_s,
    )


def seconds_to(
    target: float, config: UserConfig, nodes: int, networks: list[Network]
) -> tuple[float, list[float]]:
    """Return the rounds to the target, and the seconds on each network; infinite if never."""
    best, rounds = None, MOST_ROUNDS + 1
    for rate in LEARNING_RATES:
        tried = {**config, "learning-rate": rate}
        if rounds > 1 and (found := rounds_to(target, tried, nodes, rounds - 1)):
            best, rounds = tried, found
    if best is None:
        return inf, [inf] * len(networks)
    return rounds, [train(best, nodes, rounds, one).simulated_seconds for one in networks]


def main() -> None:
    """Print a table for each cost of a message."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[4, 8, 16, 24, 32])
    parser.add_argument("--server-rate", type=float, default=250.0, help="Mbit/s")
    parser.add_argument("--message-seconds", type=float, nargs="+", default=[0.0, 6.0])
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--quick", action="store_true", help="only four devices")
    options = parser.parse_args()
    if options.quick:
        options.nodes = [4]
    networks = [links(options.server_rate, seconds) for seconds in options.message_seconds]
    title = f"simulated seconds (and rounds) to {TARGET:.0%}; a message costs {{:g}} s"
    tables = [Table("devices", *options.methods, title=title.format(n.message_s)) for n in networks]
    for nodes in options.nodes:
        found = [
            [
                seconds_to(TARGET, settings(method, nodes, seed), nodes, networks)
                for seed in range(options.seeds)
            ]
            for method in options.methods
        ]
        for place, table in enumerate(tables):
            cells = [
                f"{fmean(s[place] for _, s in runs):.1f} ({fmean(r for r, _ in runs):.3g})"
                for runs in found
            ]
            table.add_row(str(nodes), *cells)
    Console(width=120).print(*tables)


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ.setdefault("FLWR_GOSSIP_RUNS", "")  # no run folders
    logging.getLogger("flwr").setLevel(logging.ERROR)
    make_importable(APP)
    main()
