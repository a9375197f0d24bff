"""Convert ``numpy_app``, and run it in a simulation and with ``coordinator`` and ``join``."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from flwr_gossip.server_free.runs import MODEL, Run, read_run
from flwr_gossip.server_free.runs.saved_models import list_models
from harness.local_processes import COLOUR, LocalError, Program, free_port, read, wait_until
from support.commands import ONLINE, READY, READY_S, Operator, wait_for
from support.local_servers import pairs
from support.machines import Machine

APP = Path(__file__).parent / "numpy_app"
STRATEGIES = ("gossip", "teleportation")
HUB = "hub"
_TIMES = "times.log"


@dataclass(frozen=True, slots=True)
class Result:
    """A finished run, with its log and its final model."""

    run: Run
    log: str
    model: np.ndarray
    digest: str


@dataclass(frozen=True, slots=True)
class Project:
    """A converted app, its option ``--run-config``, and the result of its simulation."""

    folder: Path
    config: str
    simulated: Result


@dataclass(frozen=True, slots=True)
class Timing:
    """Seconds after ``flwr-gossip run``: until the last site begins each round, and to the end."""

    rounds: Sequence[float]
    total_s: float

    @property
    def round_s(self) -> float:
        """The mean time from one round to the next."""
        return (self.rounds[-1] - self.rounds[0]) / (len(self.rounds) - 1)


def convert(
    folder: Path, strategy: str, config: Mapping[str, int], average_every: int | str = "auto"
) -> Project:
    """Convert a copy of the app in ``folder``, and simulate it."""
    author = Operator(folder / f"{strategy}-author", variables={"UV_OFFLINE": "1"})
    app = shutil.copytree(APP, author.folder / strategy)
    call(author, "convert", str(app), "--strategy", strategy, "--apply")
    code = app / "plain_fedavg.py"
    code.write_text(code.read_text().replace('"auto"', repr(average_every)))
    option = f"--run-config={pairs(config)}"
    log = call(author, "simulate", str(app), f"--nodes={config['num-sites']}", option)
    return Project(app, option, _newest_result(author, log))


def call(operator: Operator, *words: str) -> str:
    """Run a command that must succeed. Return its output, and add it to a log with the time."""
    with (operator.folder / f"{words[0]}.log").open("a", buffering=1) as log:
        code, output = operator.call(
            *words, on_line=lambda line: print(time.strftime("%X"), COLOUR.sub("", line), file=log)
        )
    if code:
        raise LocalError(f"flwr-gossip {words[0]} ended with code {code}.\n{output[-3000:]}")
    return COLOUR.sub("", output)


def _newest_result(operator: Operator, log: str) -> Result:
    path, info = list_models(operator.folder / "runs").popitem()
    (model,) = load_file(path.with_name(MODEL)).values()
    return Result(read_run(path.parent), log, model, info.digest[:12])


class Deployment:
    """A coordinator and its sites, which run until ``stack`` ends.

    ``machines`` has those of ``HUB`` and the sites; None stands for loopback. At the end, all logs
    are copied to the folder ``logs``, if there is one.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: Path,
        machines: Mapping[str, Machine | None],
        logs: Path | None,
    ) -> None:
        self._stack = stack
        self._joins: list[Program] = []
        self.sites = {name: Operator(folder / name, machine) for name, machine in machines.items()}
        self.hub = self.sites.pop(HUB)
        if logs:
            stack.callback(_copy_logs, folder, logs)
        if self.hub.machine:
            addresses = [self.hub.machine.address]
        else:
            addresses = [f"127.0.0.1:{free_port()}", f"--relay=127.0.0.1:{free_port()}"]
        coordinator = self.hub.start("coordinator", *addresses, "--sites", ",".join(self.sites))
        wait_for(stack.enter_context(coordinator), READY)

    def join(self, options: Mapping[str, Sequence[str]]) -> None:
        """Start the sites with their options, a few at a time, and wait until all are online."""
        at_once = (os.cpu_count() or 1) + 1
        for name, site in self.sites.items():
            if len(self._joins) >= at_once:
                wait_for(self._joins[-at_once], ONLINE)
            times = f"--node-config=times='{site.folder / _TIMES}'"
            invitation = site.receive(name, self.hub)
            command = site.start("join", invitation, "--any-app", times, *options[name])
            self._joins.append(self._stack.enter_context(command))
        self._stack.callback(self._stop_sites)
        for command in self._joins:
            wait_for(command, ONLINE)

    def train(self, project: Project) -> tuple[Result, Timing]:
        """Run a project to its end."""
        began = time.time()
        log = call(self.hub, "run", str(project.folder), project.config)
        total_s = time.time() - began
        starts: dict[int, float] = {}
        for site in self.sites.values():
            for round, when in map(str.split, read(site.folder / _TIMES).splitlines()):
                # The lines of earlier runs have negative times, so they never win.
                starts[int(round)] = max(starts.get(int(round), 0.0), float(when) - began)
        timing = Timing([starts[round] for round in sorted(starts)], total_s)
        return _newest_result(self.hub, log), timing

    def _stop_sites(self) -> None:
        """End all sites together; one after the other, dozens would take minutes."""
        for command in self._joins:
            command.process.terminate()
        wait_until(lambda: not any(command.running for command in self._joins), READY_S)


def _copy_logs(folder: Path, logs: Path) -> None:
    for file in [*folder.rglob("*.log"), *folder.glob("*/runs/*/*.json*")]:
        copy = logs / file.relative_to(folder)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
