"""Compare the traffic that ``flwr-gossip simulate`` reports with that of a deployment.

Runs one app in a simulation, and on a SuperLink with four SuperNodes and their peers, on loopback.
The nodes evaluate in each round. Four nodes exchange the small model whole, and average the large
one in parts. Both sides count the same messages, so a simulated figure that is more than 15 % off
is wrong, and the exit code is then 1. No strategy masks its updates here.

    python benchmarks/traffic.py [--rounds N]
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from itertools import product
from pathlib import Path

from rich.console import Console
from rich.table import Table

from flwr_gossip.server_free.support.logs import size_text
from harness.local_processes import program_path
from support.local_flower import run_app, superlink, supernodes

APP = Path(__file__).parent / "common" / "timed_app"
NUM_NODES = 4
PARAMETERS = (19_210, 250_000)
STRATEGIES = ("Gossip", "Teleportation", "serverless")
TOLERANCE = 0.15


def simulate(config: dict[str, str | int | bool], folder: Path) -> None:
    """Run the app in one process."""
    values = " ".join(f"{key}={json.dumps(value)}" for key, value in config.items())
    command = [program_path("flwr-gossip"), "simulate", str(APP), "--nodes", str(NUM_NODES)]
    subprocess.run([*command, "--run-config", values], cwd=folder, check=True, capture_output=True)


def take(file: Path) -> tuple[int, int]:
    """Return the bytes between clients and through the server that a run has saved."""
    (result,) = json.loads(file.read_text())["runs"].values()
    file.unlink()
    return result["between_clients"], result["through_server"]


def main() -> None:
    """Print one row for each strategy, model and way."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=10)
    rounds = parser.parse_args().rounds
    table = Table("strategy", "model", "bytes", "real", "simulated", "ratio")
    ratios = []
    with superlink() as link, supernodes(link, NUM_NODES, peers=True):
        file = link.home / "measured.json"
        for strategy, parameters in product(STRATEGIES, PARAMETERS):
            config: dict[str, str | int | bool] = {
                "strategies": strategy,
                "topology": "ring" if strategy == "Gossip" else "one-peer-exponential",
                "train-seconds": 0,
                "rounds": rounds,
                "num-parameters": parameters,
                "evaluate": True,
                "result-file": str(file),
            }
            simulate(config, link.home)
            simulated = take(file)
            run_app(APP, link, config, timeout_s=900.0)
            ways = ("between clients", "through the server")
            for way, real, one in zip(ways, take(file), simulated, strict=True):
                ratios.append(one / real)
                sizes = size_text(4 * parameters), way, size_text(real), size_text(one)
                table.add_row(strategy, *sizes, f"{one / real:.2f}")
    Console().print(table)
    print(f"{os.cpu_count()} cores")
    if any(abs(ratio - 1) > TOLERANCE for ratio in ratios):
        sys.exit(f"A simulated figure is more than {TOLERANCE:.0%} off.")


if __name__ == "__main__":
    main()
