"""Convert a plain Flower app with the README's commands, and compare it with its original.

In ``common/cnn_app``, 16 sites train a CNN on MNIST-1D, and FedAvg samples half of them. A seed
decides the sites' data, the initial model, the batches and the samples. The learning rate is the
best of 0.03, 0.1 and 0.2 for the original, on seed 100.

Each method gets a copy of the app, which goes through ``flwr-gossip convert --apply`` and
``flwr-gossip simulate``. The apps with Gossip and Teleportation then run with
``flwr-gossip run . --local 4``.

The exit code is 1 if real sites do not end with the simulation's digest. With ``--float64``, it is
also 1 if the plain conversion's mean accuracy is more than one point from the original's: both draw
the same samples, and rounding cannot explain such a gap.

    python benchmarks/converted.py [--seeds 0 1 2 3 4] [--rounds 3 10 50] [--methods REGEX]
                                   [--sizes unequal|equal|skewed] [--float64]
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table

from common import learning_data
from common.cnn_app.cnn_app.task import load_sites
from flwr_gossip.server_free.runs import Run, read_run
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.tools.cli.app import app as command_line
from harness.local_processes import program_path

COMMON = Path(__file__).resolve().parent / "common"
NODES = 16
SITES = 4
SITE_ROUNDS = 12  # every second one is sparse
SHORT = 10  # runs of up to so many rounds average in each
PLAIN_POINTS = 1.0
DEADLINE_S = 1800.0  # for one command

Config = Mapping[str, float | str]


@dataclass(frozen=True, slots=True)
class Method:
    """A variant of the app: the ``strategy`` for ``convert``, and an ``option`` that is added."""

    label: str
    strategy: str | None = None
    option: str = ""
    trains_all: bool = False


ORIGINAL = Method("FedAvg, the original")
REORDERED = Method("FedAvg, reordered sum")
PLAIN = Method("plain conversion", "serverless")
TELEPORTATION = Method("Teleportation", "teleportation")
GOSSIP = Method("Gossip", "gossip")
FEWER_EVALUATIONS = Method("Gossip, every fifth evaluation", "gossip", "evaluate_every=5")
MOMENTUM = Method("Gossip, momentum", "gossip", "momentum=0.7")
FEDAVG_ALL = Method("FedAvg, all", trains_all=True)
FEDAVGM_ALL = Method("FedAvgM, all", option="server_momentum=0.7", trains_all=True)
TELEPORTATION_ALL = Method("Teleportation, all", "teleportation", trains_all=True)
PUBLISHED = 'topology="one-peer-exponential"'
ALWAYS = (ORIGINAL, REORDERED, PLAIN, TELEPORTATION, GOSSIP, FEDAVG_ALL, TELEPORTATION_ALL)
IN_LONG_RUNS = (FEWER_EVALUATIONS, MOMENTUM, FEDAVGM_ALL)
ON_REQUEST = (
    Method("Gossip, as published", "gossip", PUBLISHED),
    Method("Teleportation, as published", "teleportation", PUBLISHED),
    Method("Teleportation, momentum", "teleportation", "momentum=0.7"),
)

Results = dict[Method, list[Run]]


def main() -> None:
    """Print a table for each number of rounds, and the digests."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, nargs="+", default=range(5))
    parser.add_argument("--rounds", type=int, nargs="*", default=[3, 10, 50])
    parser.add_argument("--methods", default="", help="run only the original and those that match")
    parser.add_argument("--rate", type=float, help="another learning rate")
    parser.add_argument("--sizes", choices=["unequal", "equal", "skewed"], default="unequal")
    parser.add_argument("--float64", action="store_true", help="so that rounding hardly matters")
    parser.add_argument("--no-sites", action="store_true", help="only simulate")
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"  # torch's sums depend on the number of threads
    errors = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        data = write_data(folder, np.float64 if options.float64 else np.float32)
        config: dict[str, float | str] = {"data": data, "sizes": options.sizes}
        if options.rate:
            config["learning-rate"] = options.rate
        for seed in options.seeds:
            sizes = [len(y) for (_, y), _ in load_sites(data, NODES, seed, options.sizes)]
            print(f"Seed {seed}: the sites train on {min(sizes)} to {max(sizes)} examples.")
        for rounds in options.rounds:
            results: Results = {}
            for method in methods(rounds, options.methods):
                app = prepare(method, folder)
                results[method] = [
                    simulate(app, NODES, config | {"num-server-rounds": rounds, "seed": seed})
                    for seed in options.seeds
                ]
            Console(width=150).print(table(rounds, results))
            if options.float64 and PLAIN in results:
                gap = leads(PLAIN, results).mean()
                if abs(gap) > PLAIN_POINTS:
                    errors.append(f"The {PLAIN.label} is {gap:+.1f} points off in round {rounds}")
        if not options.no_sites:
            errors += compare_digests(folder, config | {"num-server-rounds": SITE_ROUNDS})
    if errors:
        sys.exit("\n".join(errors))


def methods(rounds: int, pattern: str) -> Sequence[Method]:
    """Return the original, and the usual methods or those whose labels match a pattern."""
    if not pattern:
        return ALWAYS + (() if rounds <= SHORT else IN_LONG_RUNS)
    known = ALWAYS + IN_LONG_RUNS + ON_REQUEST
    return [method for method in known if method == ORIGINAL or re.search(pattern, method.label)]


def write_data(folder: Path, dtype: type[np.floating]) -> str:
    """Generate MNIST-1D, and return the path of its file."""
    data = learning_data.load("mnist1d")
    file = folder / "mnist1d.npz"
    x, x_test = data.train[0].astype(dtype), data.test[0].astype(dtype)
    np.savez(file, x=x, y=data.train[1], x_test=x_test, y_test=data.test[1])
    return str(file)


def prepare(method: Method, folder: Path) -> Path:
    """Return the method's copy of the app, which is made on the first call."""
    app = folder / re.sub(r"\W+", "-", method.label).lower()
    if app.exists():
        return app
    shutil.copytree(COMMON / "cnn_app", app)
    server = app / "cnn_app" / "server_app.py"
    if method.trains_all:
        edit(app / "pyproject.toml", "fraction-train = 0.5", "fraction-train = 1.0")
    if method.strategy:
        call(app, ["convert", "--apply", "--strategy", method.strategy], folder)
        if method.option:
            edit(server, "strategy=strategy", f"strategy=strategy, {method.option}")
    elif method != ORIGINAL:
        shutil.copy(COMMON / "cnn_baseline.py", server.with_name("baseline.py"))
        name = "Reordered" if method == REORDERED else "Baseline"
        edit(server, "flwr.serverapp.strategy import FedAvg", f".baseline import {name}")
        edit(server, "FedAvg(", f"{name}({method.option}, " if method.option else f"{name}(")
    return app


def edit(file: Path, old: str, new: str) -> None:
    """Replace a text that must occur exactly once."""
    text = file.read_text()
    if text.count(old) != 1:
        raise ValueError(f"{file} has {old!r} {text.count(old)} times instead of once.")
    file.write_text(text.replace(old, new))


def call(app: Path, words: Sequence[str], runs: Path) -> None:
    """Run ``flwr-gossip`` in the app's folder; its output is shown only if it fails."""
    env = os.environ | {"FLWR_GOSSIP_RUNS": str(runs)}
    command = [program_path("flwr-gossip"), *words]
    done = subprocess.run(
        command, cwd=app, env=env, capture_output=True, text=True, timeout=DEADLINE_S
    )
    if done.returncode:
        raise RuntimeError(f"flwr-gossip {words[0]} failed:\n{done.stdout}{done.stderr}")


def simulate(app: Path, nodes: int, config: Config) -> Run:
    """Return the run of ``flwr-gossip simulate``."""
    # Importing torch takes longer than a short run, so each command forks from a warm process.
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch._dynamo", "flwr_gossip.strategies"])
    runs = Path(tempfile.mkdtemp(dir=app.parent))
    log = runs.with_suffix(".log")
    words = ["simulate", ".", f"--nodes={nodes}", run_config(config)]
    process = context.Process(target=_call_here, args=(app, words, runs, log))
    process.start()
    process.join(DEADLINE_S)
    process.kill()
    process.join()
    if process.exitcode:
        raise RuntimeError(f"flwr-gossip simulate failed:\n{log.read_text()}")
    (folder,) = runs.glob("*/")
    return read_run(folder)


def _call_here(app: Path, words: list[str], runs: Path, log: Path) -> None:
    os.chdir(app)
    os.environ["FLWR_GOSSIP_RUNS"] = str(runs)
    with log.open("w") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    command_line(words)


def run_config(config: Config) -> str:
    """Return the option that overrides these values of the app's config."""
    return "--run-config=" + " ".join(f"{name}={value!r}" for name, value in config.items())


def compare_digests(folder: Path, config: Config) -> list[str]:
    """Train Gossip and Teleportation in a simulation and on real sites; return what differs."""
    errors = []
    # In the plain conversion, Flower samples among the ids of real nodes, which are random.
    for method in (GOSSIP, TELEPORTATION):
        app = prepare(method, folder)
        (simulated,) = list_models(simulate(app, SITES, config).folder).values()
        runs = Path(tempfile.mkdtemp(dir=folder))
        call(app, ["run", ".", f"--local={SITES}", run_config(config)], runs)
        (real,) = list_models(runs).values()
        print(f"{method.label}: {simulated.digest[:12]} simulated, {real.digest[:12]} on sites")
        if real.digest != simulated.digest:
            errors.append(f"{method.label} has another digest on real sites")
    return errors


def accuracies(runs: Sequence[Run]) -> np.ndarray:
    """Return each run's final accuracy on the test set, in percent."""
    return np.array([100 * run.server_evaluations[-1].metrics["accuracy"] for run in runs])


def leads(method: Method, results: Results) -> np.ndarray:
    """Return the points by which a method is ahead of the original, for each seed."""
    return accuracies(results[method]) - accuracies(results[ORIGINAL])


def megabytes(runs: Sequence[Run]) -> tuple[float, float]:
    """Return the mean traffic in total, and the part of it that passes the server."""
    server = np.mean([run.segments[-1].bytes_through_server for run in runs]) / 1e6
    clients = np.mean([run.segments[-1].bytes_between_clients for run in runs]) / 1e6
    return server + clients, server


def table(rounds: int, results: Results) -> Table:
    """Return the accuracies, their mean lead with its standard error, and the traffic."""
    columns = ("method", "accuracy", "against original", "each seed", "MB", "server's MB")
    shown = Table(*columns, title=f"{rounds} rounds")
    for method, runs in results.items():
        found = accuracies(runs)
        lead = leads(method, results)
        error = lead.std(ddof=1) / np.sqrt(len(lead)) if len(lead) > 1 else np.nan
        total, server = megabytes(runs)
        shown.add_row(
            method.label,
            f"{found.mean():.1f} ± {found.std():.1f}",
            f"{lead.mean():+.1f} ± {error:.1f}",
            " ".join(f"{value:.1f}" for value in found),
            f"{total:.1f}",
            f"{server:.1f}",
        )
    return shown


if __name__ == "__main__":
    main()
