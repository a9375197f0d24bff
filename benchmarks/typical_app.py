"""Measure a typical Flower app before and after ``flwr-gossip convert --apply``. Linux only.

The app has the shape of Flower's quickstart: FedAvg, an evaluation at all nodes in each round, and
0.2 s of sleep as its training. Each run has a new SuperLink and SuperNodes on loopback. Variants:
"plain" has no callback, "evaluate-fn" also evaluates at the server in each round, and "old-api" has
a ``server_fn`` whose strategy saves the model. They send the same messages, so one run of FedAvg,
that of the first variant, stands for all. It takes about 15 s for each round.

Wall and CPU time count from ``flwr run`` to its end, the latter for all processes. The time of a
round is the median from one training of a node to its next. A site's memory is the anonymous and
shared memory of its SuperNode, ClientApp and peer. Bytes of the converted app are those in its log.
Each final model is compared with that of FedAvg in a simulation of the unconverted app.

``--sites`` puts the converted app into network namespaces, which needs root. With "ca", the peers
have open ports and certificates of a CA. With "closed", they are behind NATs and a proxy, and use a
relay on the SuperLink's machine. ``--round-trip-ms`` is the time between any two machines and back.

``speed.py`` has the cost of a round on loopback. This script adds ``convert``, the traffic, and
networks with delays.

- In a round, 12 models pass the server with FedAvg. In a converted app 0.2 do, or 1.2 with an
  ``evaluate_fn``.
- In no run does a weight differ from FedAvg's by more than 0.000002.
- A Flower message to all nodes takes seconds because a SuperNode starts a process for each.
  ``edge_clock.py`` measures its cost in another setup.
- A converted site sends its small model whole to the three others in a round.

    python benchmarks/typical_app.py [--quick] [--variants plain,evaluate-fn,old-api] [--rounds 50]
        [--parameters 60000] [--nodes 4] [--only-converted] [--log]
        [--sites loopback|ca|closed] [--round-trip-ms 0]
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import numpy as np
from rich.console import Console
from rich.table import Table

from flwr_gossip.server_free.runs.writer import RUNS_VARIABLE
from harness.local_processes import private_folder, program_path
from support.local_flower import SuperLink, Value, run_app, superlink, supernodes
from support.local_servers import pairs
from support.machines import Link, as_script, machines
from support.sites import RELAY_PORT, closed, deployed
from support.workers import anonymous_bytes, family, processes, shared_bytes

APP = Path(__file__).parent / "common" / "quickstart_app"
VARIANTS = ("plain", "evaluate-fn", "old-api")
SITES = ("loopback", "ca", "closed")
SAMPLE_S = 0.2
UNITS = {"B": 1.0, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12}

Figures = dict[str, float]


@dataclass(frozen=True, slots=True)
class Case:
    """The size of the runs, and the network of the converted app."""

    rounds: int
    parameters: int
    nodes: int
    train_s: float = 0.2
    sites: str = "loopback"
    round_trip_s: float = 0.0

    def run_config(self, variant: str, folder: Path) -> dict[str, Value]:
        """Return the settings of the app, which writes its notes to ``folder``."""
        return {
            "rounds": self.rounds,
            "nodes": self.nodes,
            "parameters": self.parameters,
            "train-seconds": self.train_s,
            "evaluate-fn": variant == "evaluate-fn",
            "folder": str(folder),
        }


def write_app(folder: Path, variant: str) -> Path:
    """Copy the app into a folder, with only the API of this variant."""
    app = Path(shutil.copytree(APP, folder / "app", ignore=shutil.ignore_patterns("__pycache__")))
    used, unused = (
        ("old_api", "message_api") if variant == "old-api" else ("message_api", "old_api")
    )
    (app / "typical" / f"{unused}.py").unlink()
    settings = app / "pyproject.toml"
    settings.write_text(settings.read_text().replace(unused, used))
    return app


def use_relay(app: Path, address: str) -> None:
    """Give the converted app a relay, as its user would."""
    (source,) = app.glob("typical/*_api.py")
    call = f'serverless(strategy, relay="{address}")'
    source.write_text(source.read_text().replace("serverless(strategy)", call))


@contextmanager
def deployment(case: Case, app: Path, has_peers: bool) -> Iterator[tuple[SuperLink, list[int]]]:
    """Yield a SuperLink for the app, and the processes of its sites if they are on loopback."""
    if case.sites == "loopback" or not has_peers:
        with superlink() as link, supernodes(link, case.nodes, peers=has_peers) as sites:
            yield link, [site.process.pid for site in sites]
        return
    names = ["superlink", *(f"site-{node}" for node in range(case.nodes))]
    with machines(names, Link(delay_s=case.round_trip_s / 4)) as network:
        coordinator = network.all[0]
        if case.sites == "closed":
            use_relay(app, f"{coordinator.address}:{RELAY_PORT}")
        place_sites = closed if case.sites == "closed" else deployed
        with place_sites(network) as link, coordinator.inside():
            yield link, []


def saved_model(folder: Path) -> np.ndarray:
    """Return the final model of a run as one vector."""
    with np.load(folder / "model.npz") as arrays:
        return np.concatenate(list(arrays.values()))


def fedavg_model(case: Case, variant: str) -> np.ndarray:
    """Return the final model of the unconverted app, from a simulation."""
    with private_folder() as folder:
        config = replace(case, train_s=0.0).run_config(variant, folder)
        command = [program_path("flwr-gossip"), "simulate", str(write_app(folder, variant))]
        command += ["--nodes", str(case.nodes), "--run-config", pairs(config)]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise RuntimeError(f"the simulation of FedAvg has failed:\n{done.stderr[-3000:]}")
        return saved_model(folder)


@dataclass(slots=True)
class Usage:
    """The CPU seconds of the processes that this one has started, and the peak of the ``sites``."""

    sites: Sequence[int]
    seconds: dict[int, float] = field(default_factory=dict)
    peak_bytes: int = 0

    def sample(self) -> float:
        """Look at all processes, and return their CPU seconds so far."""
        table = processes()
        for process in family([os.getpid()], table)[1:]:
            self.seconds[process.pid] = process.cpu_s
        for site in self.sites:
            with suppress(OSError):
                pids = [process.pid for process in family([site], table)]
                held = sum(anonymous_bytes(pid) + shared_bytes(pid) for pid in pids)
                self.peak_bytes = max(self.peak_bytes, held)
        return sum(self.seconds.values())

    @contextmanager
    def sampled(self) -> Iterator[None]:
        """Take samples during the block."""
        is_over = threading.Event()

        def watch() -> None:
            while not is_over.wait(SAMPLE_S):
                self.sample()

        thread = threading.Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()


def logged_bytes(log: str) -> tuple[float, float]:
    """Return the bytes between clients and through the server, from the log of a converted app."""
    found = re.search(r"(\S+) (\w+) went between clients, (\S+) (\w+) through the server", log)
    if found is None:
        raise RuntimeError(f"the run has not logged its traffic:\n{log[-3000:]}")
    return float(found[1]) * UNITS[found[2]], float(found[3]) * UNITS[found[4]]


def noted_figures(folder: Path, case: Case, began: float) -> Figures:
    """Return the figures in the app's notes; raises ``RuntimeError`` if a training is missing."""
    lines = (folder / "notes.jsonl").read_text().splitlines()
    notes: list[dict[str, Any]] = [json.loads(line) for line in lines]
    trainings = [one for one in notes if one["event"] == "training"]
    if len(trainings) != case.nodes * case.rounds:
        raise RuntimeError(f"{len(trainings)} of {case.nodes * case.rounds} trainings have run")
    starts = [[one["at"] for one in trainings if one["node"] == node] for node in range(case.nodes)]
    rounds_s = [later - earlier for times in starts for earlier, later in pairwise(times)]
    return {
        "to the first training, s": min(map(min, starts)) - began,
        "a round beyond the training, s": median(rounds_s) - case.train_s,
        "processes that train, per node": len({one["process"] for one in trainings}) / case.nodes,
        "a weight of the result": [one for one in notes if one["event"] == "result"][-1]["weight"],
    }


def measure(case: Case, variant: str, is_converted: bool, shows_log: bool = False) -> Figures:
    """Run one side on SuperNodes of its own."""
    with private_folder() as folder, patch.dict(os.environ, {RUNS_VARIABLE: str(folder / "runs")}):
        app = write_app(folder, variant)
        if is_converted:
            command = [program_path("flwr-gossip"), "convert", str(app), "--apply"]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        with deployment(case, app, has_peers=is_converted) as (link, sites):
            usage = Usage(sites)
            before_s, began = usage.sample(), time.time()
            with usage.sampled():
                run = run_app(
                    app,
                    link,
                    case.run_config(variant, folder),
                    timeout_s=300.0 + 120.0 * case.rounds,
                    on_line=print if shows_log else None,
                )
            used_s = usage.sample() - before_s
        load = os.getloadavg()[0]
        noted = noted_figures(folder, case, began)
        difference = np.abs(saved_model(folder) - fedavg_model(case, variant)).max()
    between, through = 0.0, float(run.bytes_from_nodes + run.bytes_to_nodes)
    if is_converted:  # the SuperLink does not see what goes over the leases
        between, through = logged_bytes(run.text)
    models = 4 * case.parameters * case.rounds
    return {
        "wall time, s": run.seconds,
        "CPU time, s": used_s,
        **noted,
        "largest difference of a weight": float(difference),
        "models to other sites, per site and round": between / models / case.nodes,
        "models through the server, per round": through / models,
        "peak of a site, MB": usage.peak_bytes / 1e6 if sites else float("nan"),
        "load average": load,
    }


def table_of(case: Case, fedavg: Figures, converted: dict[str, Figures]) -> Table:
    """Return the figures, with each one's ratio to FedAvg's in brackets."""
    title = f"{case.nodes} nodes, {case.rounds} rounds, {case.parameters:,} parameters"
    table = Table("", *(["FedAvg"] if fedavg else []), *converted, title=title)
    for name in next(iter(converted.values())):
        digits = 8 if "weight" in name else 2
        cells = [f"{fedavg[name]:.{digits}f}"] if fedavg else []
        for figures in converted.values():
            ratio = f" ({figures[name] / fedavg[name]:.2f})" if fedavg.get(name) else ""
            cells.append(f"{figures[name]:.{digits}f}{ratio}")
        table.add_row(name, *cells)
    return table


def main() -> None:
    """Measure FedAvg once, and each variant of the converted app."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help="two rounds of one variant")
    parser.add_argument("--variants", default=",".join(VARIANTS))
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--parameters", type=int, default=60_000)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--only-converted", action="store_true", help="leave out FedAvg")
    parser.add_argument("--log", action="store_true", help="print the output of the runs")
    parser.add_argument("--sites", choices=SITES, default=SITES[0])
    parser.add_argument("--round-trip-ms", type=float, default=0.0)
    options = parser.parse_args()
    variants = ["evaluate-fn"] if options.quick else options.variants.split(",")
    if not set(variants) <= set(VARIANTS):
        parser.error(f"--variants is {options.variants!r}, allowed are {', '.join(VARIANTS)}")
    if options.rounds < 2:
        parser.error(f"--rounds is {options.rounds}, but it takes 2 to time a round")
    if options.round_trip_ms and options.sites == "loopback":
        parser.error("--round-trip-ms needs --sites ca or --sites closed")
    case = Case(
        rounds=2 if options.quick else options.rounds,
        parameters=options.parameters,
        nodes=options.nodes,
        sites=options.sites,
        round_trip_s=options.round_trip_ms / 1000,
    )
    converted = {one: measure(case, one, True, options.log) for one in variants}
    fedavg = {} if options.only_converted else measure(case, variants[0], False, options.log)
    Console(width=120).print(table_of(case, fedavg, converted))


if __name__ == "__main__":
    with as_script():
        main()
