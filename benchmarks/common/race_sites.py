"""Run both sides of ``race.py`` on real sockets, with a network namespace for each machine."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from common.nat_variants import join_options, kinds_of
from common.race_app.race_app.task import Trial
from common.real_sites import Deployment, call
from common.shared_cores import QUEUE_S, StartQueue, prioritize, repeated
from harness.local_processes import LocalError, private_folder, tail
from support import nats
from support.commands import CALL_S, Operator, wait_for
from support.machines import Link, machines

APP = Path(__file__).parent / "race_app"
MODEL_BYTES = 5_000_000
LINK = Link("10mbit", tcp="cubic", burst="32kb")
STEP_S = 0.5
"""An eighth of a model's transfer, as in the simulations, so that their settings apply."""


@dataclass(frozen=True)
class Timing:
    """The seconds until the last site begins round 1 and until the end, and the final accuracy."""

    start_s: float
    seconds: float
    accuracy: float


def _timing(file: Path, began: float | None = None) -> Timing:
    """Read what the app wrote. By default, times count from the evaluation of the initial model."""
    curve = json.loads(file.with_suffix(".json").read_text())
    began = began or curve[0][0]
    ended, accuracy = curve[-1]
    return Timing(file.with_suffix(".began").stat().st_mtime - began, ended - began, accuracy)


def with_server(trials: Sequence[Trial]) -> Iterator[Timing]:
    """Run FedAvgM on ``start_server``. Trials mostly wait, so they overlap, on separate links."""
    roles = ["server", *map(str, range(len(trials[0].task.y)))]
    names = [f"{trial.task.seed}-{role}" for trial in trials for role in roles]
    variables = {"PYTHONPATH": str(APP), "FLWR_TELEMETRY_ENABLED": "0"}
    with private_folder() as folder, machines(names, LINK) as network, ExitStack() as stack:
        operators = (
            Operator(folder / machine.name, machine, variables, [sys.executable, "-m"])
            for machine in network.all
        )
        servers = {}
        for trial in trials:
            file = folder / f"{trial.task.seed}.npz"
            trial.save(file)
            hub = next(operators)
            command = ("race_app.scripts", str(file), f"{hub.machine.address}:8080")
            servers[file] = stack.enter_context(hub.start(*command, "server"))
            wait_for(servers[file], "[INIT]")
            for site in roles[1:]:
                stack.enter_context(next(operators).start(*command, site))
        for file, server in servers.items():
            if server.process.wait(CALL_S):
                raise LocalError(f"start_server failed:\n{tail(server.log)}")
            yield _timing(file)


def without_server(trials: Sequence[Trial], is_open: bool, logs: Path | None) -> Iterator[Timing]:
    """Deploy with open ports or behind NATs, and time ``flwr-gossip run`` for each trial."""
    variant = "open" if is_open else "direct"
    kinds = kinds_of(variant, len(trials[0].task.y))
    with nats.internet(kinds, LINK) as hosts, private_folder() as folder, ExitStack() as stack:
        deployment = Deployment(stack, folder, {name: hosts[name].machine for name in hosts}, logs)
        prioritize(deployment.hub)
        deployment.join({name: join_options(variant, hosts[name]) for name in deployment.sites})
        # Flower gives up on ClientApps that all start at once on few cores.
        stack.enter_context(repeated(StartQueue(folder).step, QUEUE_S))
        for trial in trials:
            file = folder / f"{trial.task.seed}.npz"
            trial.save(file)
            began = time.time()
            call(deployment.hub, "run", str(APP), f"--run-config=trial='{file}'")
            yield _timing(file, began)
