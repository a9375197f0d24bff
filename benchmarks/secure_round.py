"""Measure what secure aggregation costs on real SuperNodes, beside plain rounds and SecAgg+.

Four sites and a SuperLink are network namespaces with limited links and certificates of one CA.
The training takes almost no time, which is the worst case for the ratios. The parts:

``round``
    ``serverless(FedAvg())`` with and without ``secure=True``, in turns. A round lasts from one
    training of a site to its next, and its bytes are all that leave the site's namespace meanwhile.
    Both are medians.
``secagg``
    A whole run of a small model, from its first message to its final model, against Flower's
    ``SecAggPlusWorkflow``.

The error is the largest distance from FedAvg's model, computed with numpy. The exit code is 1 if it
is more than rounding, except for SecAgg+, which quantizes.

    sudo python benchmarks/secure_round.py [--parts round] [--parameters 10000000] [--rate 100]
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path
from statistics import median
from tempfile import mkdtemp
from typing import NamedTuple

import numpy as np
from rich.console import Console
from rich.table import Table

from common.secure_app.secure_app import task
from support.local_flower import SuperLink, Value, run_app
from support.machines import Link, as_script, machines
from support.sites import deployed

APP = Path(__file__).parent / "common" / "secure_app"
SITES = 4
SMALL_MODEL = 100_000
TIMEOUT_S = 3600.0
TOLERANCE = 1e-5
"""For rounding in float32. A round that lacks a site moves the model by about 1e-3 or more."""


class Run(NamedTuple):
    """The seconds of a whole run, its error, and the seconds and bytes of each site's rounds."""

    seconds: float
    error: float
    rounds: np.ndarray


def run(link: SuperLink, side: str, parameters: int, rounds: int) -> Run:
    """Run one side of the app."""
    folder = Path(mkdtemp(dir=link.home))
    config: dict[str, Value] = {"folder": str(folder), "side": side, "num-nodes": SITES}
    run_app(
        APP, link, config | {"num-parameters": parameters, "rounds": rounds}, timeout_s=TIMEOUT_S
    )
    model, weights = task.first_model(parameters), [task.examples(n) for n in range(SITES)]
    for _ in range(rounds):
        trained = [task.trained(model, node) for node in range(SITES)]
        model = np.average(trained, axis=0, weights=weights).astype(np.float32)
    result = np.load(folder / "result.npz")
    error = np.abs(result["final"] - model).max()
    if side != "secagg" and not error < TOLERANCE:
        sys.exit(f"The model of the {side} run is {error:.0e} from FedAvg's.")
    # The first round connects the sites, and waits for the last one to start.
    logs = [np.diff(np.loadtxt(path)[1:], axis=0) for path in sorted(folder.glob("site-*.txt"))]
    return Run(float(result["seconds"]), error, np.array(logs))


def compare_rounds(link: SuperLink, parameters: int, rounds: int, repeat: int) -> None:
    """Print the cost of a round."""
    runs: dict[str, list[Run]] = {"plain": [], "secure": []}
    for side in [*runs] * repeat:
        runs[side].append(run(link, side, parameters, rounds))
    table, costs = Table("", "a round, s", "MB that a site sends", "error"), {}
    for side, found in runs.items():
        seconds, sent = np.concatenate([one.rounds.mean(axis=0) for one in found]).T
        costs[side] = np.array([median(seconds), median(sent)])
        error = max(one.error for one in found)
        table.add_row(side, f"{costs[side][0]:.2f}", f"{costs[side][1] / 1e6:.1f}", f"{error:.0e}")
    time_ratio, byte_ratio = costs["secure"] / costs["plain"]
    table.add_row("ratio", f"{time_ratio:.2f}", f"{byte_ratio:.3f}", "")
    Console(width=110).print(table)


def compare_with_secagg(link: SuperLink, rounds: int) -> None:
    """Print the times of whole runs."""
    runs = {side: run(link, side, SMALL_MODEL, rounds) for side in ("secure", "secagg")}
    ratio = runs["secure"].seconds / runs["secagg"].seconds
    table = Table("", f"{rounds} rounds, s", "error")
    for side, found in runs.items():
        table.add_row(side, f"{found.seconds:.0f}", f"{found.error:.0e}")
    table.add_row("ratio", f"{ratio:.3f}", "")
    Console().print(table)


def main() -> None:
    """Print a table for each part."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parts = ["round", "secagg"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--parameters", type=int, default=10_000_000)
    parser.add_argument("--rate", type=float, default=100.0, help="Mbit/s of each link")
    parser.add_argument("--rounds", type=int, default=7, help="of each run with the large model")
    parser.add_argument("--repeat", type=int, default=1, help="runs of each side with that model")
    parser.add_argument("--secagg-rounds", type=int, default=20)
    options = parser.parse_args()
    if min(options.rounds, options.secagg_rounds) < 3 or options.parameters < task.MARKER_SIZE:
        parser.error(f"a run needs 3 rounds and {task.MARKER_SIZE} parameters, or more")
    names = ["superlink", *(f"node-{node}" for node in range(SITES))]
    line = Link(f"{options.rate:g}mbit", tcp="cubic")
    with machines(names, line) as network, deployed(network) as link, network.all[0].inside():
        run(link, "server", task.MARKER_SIZE, 3)  # the nodes connect and install the app
        if "round" in options.parts:
            compare_rounds(link, options.parameters, options.rounds, options.repeat)
        if "secagg" in options.parts:
            compare_with_secagg(link, options.secagg_rounds)


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # for the nodes, which share the cores
    with as_script():
        main()
