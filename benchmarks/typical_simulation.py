"""Measure the CPU time of ``flwr-gossip simulate`` for apps before and after ``convert --apply``.

The first three apps are the variants of ``typical_app.py``. Their training takes no time at all,
so they show the largest ratio that an app of this size can have. The last one trains a small
network with PyTorch. Each figure is the median of whole processes, and the two sides take turns.

With 16 nodes and six rounds without training, the converted apps take 1.1 to 1.6 times FedAvg's CPU
time, at most 0.8 s more. With the PyTorch network, they take 1.02 times as much.

    python benchmarks/typical_simulation.py [--quick] [--nodes 16] [--rounds 6] [--turns 5]
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from flwr_gossip.server_free.runs.writer import RUNS_VARIABLE
from harness.local_processes import private_folder, program_path
from typical_app import VARIANTS, Case, write_app

LONGEST_S = 3600.0
TORCH = "PyTorch"
TORCH_APP = Path(__file__).parents[1] / "examples" / "convert_existing" / "fedavg"


def cpu_seconds(arguments: Sequence[str], folder: Path) -> float:
    """Run ``flwr-gossip``, and return the CPU time of its process."""
    environment = os.environ | {RUNS_VARIABLE: str(folder / "runs"), "OMP_NUM_THREADS": "1"}
    command = [program_path("flwr-gossip"), *arguments]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=LONGEST_S
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        raise RuntimeError(f"flwr-gossip {arguments[0]} has failed:\n{done.stderr[-3000:]}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def prepared(folder: Path, app: str, case: Case, is_converted: bool) -> list[str]:
    """Write one side of an app into a new folder, and return the arguments that simulate it."""
    folder.mkdir()
    if app == TORCH:
        path = Path(shutil.copytree(TORCH_APP, folder / "app"))
        config = {"num-server-rounds": case.rounds}
    else:
        path, config = write_app(folder, app), case.run_config(app, folder)
    if is_converted:
        cpu_seconds(["convert", str(path), "--apply"], folder)
    settings = " ".join(f"{key}={json.dumps(value)}" for key, value in config.items())
    return ["simulate", str(path), "--nodes", str(case.nodes), "--run-config", settings]


def measure(app: str, case: Case, turns: int) -> list[tuple[float, float]]:
    """Return the CPU seconds of FedAvg and of the converted app in each turn."""
    with private_folder() as folder:
        plain = prepared(folder / "plain", app, case, is_converted=False)
        converted = prepared(folder / "converted", app, case, is_converted=True)
        return [(cpu_seconds(plain, folder), cpu_seconds(converted, folder)) for _ in range(turns)]


def main() -> None:
    """Print a row for each app."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help="one turn of one app")
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    case = Case(options.rounds, parameters=60_000, nodes=options.nodes, train_s=0.0)
    title = f"CPU seconds of {case.nodes} nodes and {case.rounds} rounds"
    table = Table("app", "FedAvg", "converted", "ratio", "its range", title=title)
    for app in VARIANTS[:1] if options.quick else (*VARIANTS, TORCH):
        pairs = measure(app, case, 1 if options.quick else options.turns)
        ratios = [converted / plain for plain, converted in pairs]
        medians = [f"{median(one):.2f}" for one in (*zip(*pairs, strict=True), ratios)]
        table.add_row(app, *medians, f"{min(ratios):.2f} to {max(ratios):.2f}")
    Console(width=120).print(table, f"Load average: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
