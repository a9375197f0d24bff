"""Measure the time to FedAvg's accuracy if one of eight sites is five times slower.

The sites train a perceptron on digits, and the slow one alone has one class. The target is one
point below the accuracy without a slow site in the last fifth of its rounds. A time counts from the
start of round 2, and accuracies are means of the seeds and of five rounds. The recall is that of
the slow site's class in the last fifth. With ``timeout``, FedAvg drops the slow site's replies.

In a second table, the slow site has three quarters of the images, and takes five times as many
steps. The recall is then that of one class which others have too.

A training takes 2 s at the other sites. The runs use a simulated network of 100 Mbit/s. With
``--real``, they use a SuperLink and SuperNodes on loopback instead, where a training sleeps. That
leaves out the runs that would only wait, and the second table.

The simulated results are in benchmarks/README.md.

    python benchmarks/slow_site.py [--real] [--seeds 3] [--rounds 100] [--seconds 2] [--quick]
"""

from __future__ import annotations

import argparse
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from common.learning_data import IntArray, equal_dirichlet, load
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.writer import RUNS_VARIABLE
from harness.local_processes import private_folder, program_path
from support.local_flower import SuperLink, Value, run_app, superlink, supernodes
from support.local_servers import pairs

HERE = Path(__file__).parent.absolute()
APP = HERE / "common" / "slow_site_app"
SITES, ALPHA, OWN_CLASS = 8, 0.3, 0
MOST_LOSS = 1.0  # points of accuracy
SLOWDOWN, SMOOTHED = 5.0, 5

Curve = NDArray[np.float64]
"""For each round: its end in seconds, the accuracy, and the recall."""


@dataclass(frozen=True, slots=True)
class Side:
    """One way to train. ``wait_for`` is 0 with a server, and ``timeout`` counts in trainings."""

    name: str
    slowdown: float
    wait_for: float = 0.0
    timeout: float = 1000.0
    is_large: bool = False


SERVERLESS = (
    Side("serverless, no slow site", 1.0, wait_for=1.0),
    Side("serverless, wait_for=0.8", SLOWDOWN, wait_for=0.8),
)
SIMULATED = (
    Side("FedAvg, no slow site", 1.0),
    Side("FedAvg", SLOWDOWN),
    Side("FedAvg, timeout", SLOWDOWN, timeout=1.25),
    *SERVERLESS,
)
LARGE = (
    Side("FedAvg, slow large site", SLOWDOWN, is_large=True),
    Side("serverless, wait_for=0.8", SLOWDOWN, wait_for=0.8, is_large=True),
)


def split(seed: int, is_large: bool) -> list[IntArray]:
    """Return the rows of the training data for each site; the first is the slow one."""
    _, targets = load("digits").train
    if is_large:
        parts = equal_dirichlet(targets, 4 * (SITES - 1), ALPHA, seed)
        return [np.concatenate(parts[SITES - 1 :]), *parts[: SITES - 1]]
    others = np.flatnonzero(targets != OWN_CLASS)
    parts = equal_dirichlet(targets[others], SITES - 1, ALPHA, seed)
    return [np.flatnonzero(targets == OWN_CLASS), *(others[part] for part in parts)]


def write_data(path: Path, seed: int, is_large: bool) -> None:
    """Write the digits with the site of each example, so that no site has to load them all."""
    data = load("digits")
    (x, y), (x_test, y_test) = data.train, data.test
    site = np.full(len(y), -1)
    for number, rows in enumerate(split(seed, is_large)):
        site[rows] = number
    np.savez(path, x=x, y=y, x_test=x_test, y_test=y_test, site=site)


def write_network(path: Path, slowdown: float) -> None:
    """Write sites with 100 Mbit/s and 10 ms, of which the first trains more slowly."""
    lines = [f"{node},{1 if node else slowdown},0.01,12.5e6,12.5e6" for node in range(SITES)]
    header = "node,compute_s,latency_s,upload_bytes_per_s,download_bytes_per_s"
    path.write_text("\n".join([header, *lines]))


def train(
    side: Side, seed: int, rounds: int, seconds: float, folder: Path, link: SuperLink | None
) -> Curve:
    """Run one side, on the SuperLink if there is one, and return the curve from its run folder."""
    data, network = folder / f"data-{seed}.npz", folder / "network.csv"
    write_data(data, seed, side.is_large)
    config: dict[str, Value] = {"data": str(data), "rounds": rounds, "seed": seed}
    config |= {"wait-for": side.wait_for, "timeout": side.timeout * seconds}
    config["work"] = int(side.slowdown) if side.is_large else 1
    earlier = set(folder.glob("runs/*"))
    if link:
        config |= {"sleep": seconds, "slowdown": side.slowdown}
        run_app(APP, link, config, timeout_s=600 + 10 * rounds * seconds)
    else:
        write_network(network, side.slowdown)
        command = [program_path("flwr-gossip"), "simulate", str(APP), "--nodes", str(SITES)]
        command += ["--network", str(network), "--train-seconds", str(seconds)]
        done = subprocess.run([*command, "--run-config", pairs(config)], capture_output=True)
        if done.returncode:
            raise RuntimeError(f"{side.name} has failed:\n{done.stderr.decode()[-3000:]}")
    (run,) = set(folder.glob("runs/*")) - earlier
    rows = [row for row in read_run(run).server_evaluations if row.round]
    ends = np.array([row.seconds if link else row.simulated_seconds for row in rows])
    scores = [(row.metrics["accuracy"], row.metrics["recall"]) for row in rows]
    return np.column_stack([ends - ends[0], 100 * np.array(scores)])


def time_to(curve: Curve, target: float) -> float:
    """Return the seconds until the mean of the latest rounds reaches the target; else infinity."""
    smooth = np.convolve(curve[:, 1], np.ones(SMOOTHED) / SMOOTHED, "valid")
    reached = np.flatnonzero(smooth >= target)
    return float(curve[reached[0] + SMOOTHED - 1, 0]) if reached.size else np.inf


def table_of(curves: dict[str, Curve]) -> Table:
    """Return the figures of each side, against those of the first."""
    last_fifth = {name: one[4 * len(one) // 5 :].mean(axis=0) for name, one in curves.items()}
    target = next(iter(last_fifth.values()))[1] - MOST_LOSS
    times = {name: time_to(one, target) for name, one in curves.items()}
    fastest = next(iter(times.values()))
    title = f"Time to {target:.1f} %"
    table = Table("", "seconds", "ratio", "a round, s", "accuracy, %", "recall, %", title=title)
    for name, curve in curves.items():
        reached = [f"{times[name]:.0f}", f"{times[name] / fastest:.2f}"]
        table.add_row(
            name,
            *(reached if np.isfinite(times[name]) else ["never", "-"]),
            f"{curve[-1, 0] / (len(curve) - 1):.2f}",
            *(f"{one:.1f}" for one in last_fifth[name][1:]),
        )
    return table


@contextmanager
def setting(is_real: bool) -> Iterator[tuple[Path, SuperLink | None]]:
    """Yield the folder of the runs, and a SuperLink with its sites if they are to be real."""
    with private_folder() as folder, ExitStack() as stack:
        path = os.pathsep.join([str(HERE), *filter(None, [os.environ.get("PYTHONPATH")])])
        variables = {RUNS_VARIABLE: str(folder / "runs"), "PYTHONPATH": path}
        stack.enter_context(patch.dict(os.environ, variables))
        link = stack.enter_context(superlink()) if is_real else None
        if link:
            stack.enter_context(supernodes(link, SITES, peers=True))
        yield folder, link


def main() -> None:
    """Run all sides, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--real", action="store_true", help="on SuperNodes, with one seed")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=2.0, help="of a fast site's training")
    parser.add_argument("--quick", action="store_true", help="one seed, and 20 rounds")
    options = parser.parse_args()
    seeds = range(1 if options.quick or options.real else options.seeds)
    rounds = 20 if options.quick else options.rounds
    with setting(options.real) as (folder, link):
        for sides in [SERVERLESS] if link else [SIMULATED, LARGE]:
            curves = {}
            for side in sides:
                # With the large site, both sides get about the same time.
                count = rounds * int(SLOWDOWN) if side.is_large and side.wait_for else rounds
                count //= 2 if side.is_large else 1
                runs = [train(side, seed, count, options.seconds, folder, link) for seed in seeds]
                curves[side.name] = np.mean(runs, axis=0)
            Console(width=110).print(table_of(curves))


if __name__ == "__main__":
    main()
