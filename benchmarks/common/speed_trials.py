"""Run one system of ``speed.py`` once, and work out its figures. Linux only."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import chain, pairwise
from pathlib import Path
from statistics import mean, median
from tempfile import TemporaryDirectory

import numpy as np

from common.speed_app.speed_app.task import POLL_S, SITES, Note, Trial
from flwr_gossip.server_free.files import flower_home
from flwr_gossip.tools.deploy import certificates
from flwr_gossip.tools.deploy.local import local_deployment
from harness.local_processes import (
    LocalError,
    free_port,
    private_folder,
    processes_of,
    program_path,
    start,
    tail,
    wait_until,
)
from support.local_servers import environment
from support.workers import Process, anonymous_bytes, family, file_bytes, processes

APP = Path(__file__).parent / "speed_app"
ON_SUPERNODES = ("gossip", "teleportation", "serverless", "unmasked", "fedavg")
FLOORS = ("floor-pairs", "floor-mean")
PROGRAMS = ("client", "peer", "SuperNode", "server", "SuperLink")
WARM_UP = 5
"""Rounds at the start that do not count."""
COOL_DOWN = 2
"""The same at the end, so that a late sample does not include the end of the run."""
MAX_SPREAD = 5.0
"""The sites' weights differ by less than this if they mix, however long the run is."""
TIMEOUT_S = 900.0


@dataclass(frozen=True, slots=True)
class Roots:
    """The processes from which all others of a system descend; a deployment has a ``home``."""

    sites: list[list[int]]
    server: list[int]
    home: Path | None = None


@dataclass(frozen=True, slots=True)
class Sample:
    """The trainings and each program's CPU seconds so far, and the peaks since the last sample."""

    trainings: int
    cpu_s: Counter[str]
    site_bytes: int
    store_bytes: int


@dataclass(frozen=True, slots=True)
class Figures:
    """The result of a trial. ``by_program`` has the milliseconds that add up to ``cpu_ms``."""

    cpu_ms: float
    gap_ms: float
    first_round_s: float
    start_cpu_s: float
    site_mb: float
    by_program: dict[str, float]
    store_mb: float = 0.0

    @property
    def own_cpu_ms(self) -> float:
        """The CPU time without Flower's services, which poll whether or not a round runs."""
        return self.cpu_ms - sum(
            self.by_program.get(name, 0.0) for name in ("SuperNode", "SuperLink")
        )


@contextmanager
def deployment() -> Iterator[Roots]:
    """Run the coordinator and the sites that all trials share, as ``run --local`` does."""
    echo = partial(print, file=sys.stderr)
    with (
        TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        local_deployment(Path(folder), [{}] * SITES, echo, lambda: 0),
    ):
        home = flower_home().resolve()
        sites = [processes_of(store.parent) for store in stores_in(home)]
        if len(sites) != SITES or not all(sites):
            raise LocalError(f"the processes of {SITES} sites were not found in {home}: {sites}")
        children = {one.pid for one in processes().values() if one.parent == os.getpid()}
        yield Roots(sites, list(children.difference(*sites)), home)


def stores_in(home: Path | None) -> list[Path]:
    """Return the folder of each site's store."""
    return list(home.glob("gossip/sites/*/store")) if home else []


def measure(name: str, parameters: int, rounds: int, deployed: Roots | None) -> Figures:
    """Run a system; raise ``RuntimeError`` if it fails or does not average the models."""
    system = name.partition("+")[0]
    if deployed and name.endswith("+new"):
        for path in deployed.home.rglob("known-peers.json"):
            path.unlink()
    window = (WARM_UP, rounds - COOL_DOWN)
    if system == "fedavg":  # a round takes many seconds, and starts new processes like any other
        rounds = 2
        window = (1, 2)
    with private_folder() as folder:
        notes = folder / "notes.jsonl"
        notes.touch()
        ports = [free_port() for _ in range(SITES)]
        trial = Trial(system, name.endswith("+eval"), parameters, rounds, str(notes), ports)
        if deployed and system in ON_SUPERNODES:
            before_s = cpu_by_program(deployed).total()
            began = time.time()
            samples = run_on_supernodes(trial, folder, deployed, window)
        else:
            before_s = 0.0
            began = time.time()
            samples = run_alone(trial, folder, window)
        noted = [Note(*json.loads(line)) for line in notes.read_text().splitlines()]
    by_site = [[note for note in noted if note.site == site] for site in range(SITES)]
    check_mixing(by_site, rounds)
    first, early, late = samples
    counted = [site[window[0] - 1 : window[1]] for site in by_site]
    gaps = [later.begins - earlier.ends for site in counted for earlier, later in pairwise(site)]
    by_program = cpu_ms_of_round(early, late, noted)
    if system in ON_SUPERNODES and system != "fedavg" and not by_program["peer"]:
        raise RuntimeError("no process was recognized as a peer; see program_of")
    return Figures(
        cpu_ms=sum(by_program.values()),
        gap_ms=1e3 * median(gaps),
        first_round_s=max(site[0].begins for site in by_site) - began,
        start_cpu_s=first.cpu_s.total() - before_s,
        site_mb=late.site_bytes / 1e6,
        by_program=by_program,
        store_mb=late.store_bytes / 1e6,
    )


def run_on_supernodes(
    trial: Trial, folder: Path, deployed: Roots, window: tuple[int, int]
) -> list[Sample]:
    """Run the app, and wait until its processes have ended."""
    app = Path(shutil.copytree(APP, folder / "app", ignore=shutil.ignore_patterns("__pycache__")))
    if trial.system == "fedavg":
        settings = app / "pyproject.toml"
        settings.write_text(settings.read_text().replace(".decentralized:", ".fedavg:"))
    config = folder / "config.toml"
    config.write_text(f"trial = {json.dumps(trial.to_json())}")
    command = [program_path("flwr-gossip"), "run", app, "--run-config", config]
    log = folder / "run.log"
    with sampled(trial, deployed, window) as samples, log.open("w") as out:
        run = subprocess.run(command, cwd=folder, stdout=out, stderr=out, timeout=TIMEOUT_S)
    if run.returncode:
        raise LocalError(f"{trial.system} has failed.\n{tail(log)}")

    def is_idle() -> bool:
        members = family([*chain(*deployed.sites), *deployed.server], processes())
        return not any(one.is_alive and one.name.endswith("app") for one in members)

    if not wait_until(is_idle, TIMEOUT_S):
        raise LocalError(f"an app of {trial.system} has outlived its run by {TIMEOUT_S:g} s")
    return samples


def run_alone(trial: Trial, folder: Path, window: tuple[int, int]) -> list[Sample]:
    """Run a system that needs no SuperNodes, until its last training has begun."""
    certificates.create_authority(folder)
    certificates.renew(folder, "127.0.0.1", timedelta(0))
    module = "speed_app.floor"
    roles = [str(site) for site in range(SITES)]
    if trial.system not in FLOORS:
        module = "speed_app.scripts"
        roles.append("server")
    with ExitStack() as stack:
        programs = []
        for role in roles:
            command = [sys.executable, "-m", module, trial.to_json(), role]
            home = folder / role
            programs.append(stack.enter_context(start(role, command, home, environment(home), APP)))
        pids = [program.process.pid for program in programs]

        def is_complete() -> bool:
            return trainings(trial) == SITES * trial.rounds

        with sampled(
            trial, Roots([[pid] for pid in pids[:SITES]], pids[SITES:]), window
        ) as samples:
            wait_until(lambda: is_complete() or not all(p.running for p in programs), TIMEOUT_S)
        if not is_complete():
            logs = "\n".join(tail(program.log) for program in programs)
            raise LocalError(f"{trial.system} has not finished its rounds.\n{logs}")
    return samples


def trainings(trial: Trial) -> int:
    """Return the number of trainings that have begun."""
    return Path(trial.notes).read_bytes().count(b"\n")


@contextmanager
def sampled(trial: Trial, roots: Roots, window: tuple[int, int]) -> Iterator[list[Sample]]:
    """Yield a list that gets a sample in round 1, and one at each end of the window."""
    samples: list[Sample] = []
    stores = stores_in(roots.home)
    is_over = threading.Event()

    def watch() -> None:
        for round in (1, *window):
            table = processes()  # only once, since it is slow; the clients of a lease stay
            memory = stored = 0
            while trainings(trial) < SITES * round:
                if is_over.wait(POLL_S):
                    return
                if round == window[1]:
                    table = processes() if trial.system == "fedavg" else table
                    memory = max(memory, *(site_bytes(family(site, table)) for site in roots.sites))
                    stored = max([stored, *map(store_bytes, stores)])
            samples.append(Sample(trainings(trial), cpu_by_program(roots), memory, stored))

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield samples
    finally:
        is_over.set()
        thread.join()


def cpu_by_program(roots: Roots) -> Counter[str]:
    """Return the CPU seconds so far of each of ``PROGRAMS``, also of processes that have ended."""
    table = processes()
    seconds: Counter[str] = Counter()
    for pids, app, flower in (
        ([*chain(*roots.sites)], "client", "SuperNode"),
        (roots.server, "server", "SuperLink"),
    ):
        for process in family(pids, table):
            seconds[program_of(process, app, flower) if roots.home else app] += process.cpu_s
            seconds[app] += process.children_cpu_s  # only the apps end during the benchmark
    return seconds


def program_of(process: Process, app: str, flower: str) -> str:
    """Return "peer", ``app``, or ``flower`` for all other programs of a deployment."""
    if process.name == "flwr-gossip" and app == "client":
        return "peer"
    return app if process.name in ("flwr-clientapp", "flwr-serverapp") else flower


def store_bytes(store: Path) -> int:
    """Return the size of the models in a store, also of those that are being written."""
    total = 0
    with suppress(FileNotFoundError):  # a model was dropped; the next look sees the others
        for path in store.rglob("*.model*"):
            total += path.stat().st_size
    return total


def site_bytes(members: Sequence[Process]) -> int:
    """Return the anonymous and shared memory of a site's processes."""
    pids = [process.pid for process in members]
    total = file_bytes(*pids)
    for pid in pids:
        with suppress(OSError):  # it has ended
            total += anonymous_bytes(pid)
    return total


def cpu_ms_of_round(early: Sample, late: Sample, noted: Sequence[Note]) -> dict[str, float]:
    """Return each program's CPU milliseconds in a round between two samples, without training."""
    rounds = (late.trainings - early.trainings) / SITES
    seconds = {name: late.cpu_s[name] - early.cpu_s[name] for name in PROGRAMS}
    seconds["client"] -= sum(note.cpu_s for note in noted[early.trainings : late.trainings])
    return {name: 1e3 * value / rounds for name, value in seconds.items()}


def check_mixing(by_site: Sequence[Sequence[Note]], rounds: int) -> None:
    """Raise ``RuntimeError`` unless all sites trained in each round, and averaged their models."""
    counts = [len(site) for site in by_site]
    if set(counts) != {rounds}:
        raise RuntimeError(f"the sites have trained {counts} times in {rounds} rounds")
    moved = [site[-1].weight - site[0].weight for site in by_site]
    unmixed = [(site + 1) * (rounds - 1) for site in range(SITES)]
    # Averaging keeps the mean, and without it the sites drift apart.
    keeps_mean = abs(mean(moved) - mean(unmixed)) < 0.01
    stays_together = np.ptp(moved) < min(MAX_SPREAD, np.ptp(unmixed) / 2)
    if not (keeps_mean and stays_together):
        raise RuntimeError(f"the models were not averaged: the sites' weights moved by {moved}")
