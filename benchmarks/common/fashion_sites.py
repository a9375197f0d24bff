"""Deploy ``examples/fashion_mnist`` on real sockets, and time it as if each site had a core.

If the machine has fewer cores, the links and the local steps are slowed by the sites per core.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import msgspec

from common.fashion_app import WITH_SERVER, Config, ConvertedApp, Recipe, newest_run
from common.fashion_curves import Rules
from common.fashion_scripts import Job
from common.nat_variants import join_options, kinds_of
from common.real_sites import Deployment
from common.round_meter import POLL_S, RoundMeter, Times
from common.shared_cores import QUEUE_S, StartQueue, prioritize, repeated
from harness.local_processes import LocalError, Program, free_port, private_folder, tail
from support import nats
from support.commands import Operator, wait_for
from support.local_servers import pairs
from support.machines import Link, Machine
from support.services import issue
from support.source_tree import ROOT

MBITS = 100
_SPARE_ROUNDS = 6
"""Keep a run going after its last measured round, since its end has other costs."""


@dataclass(frozen=True)
class Evaluation:
    """A global model's round and accuracy, and the times from the end of the start until then."""

    round: int
    accuracy: float
    times: Times


@dataclass(frozen=True)
class RealRun:
    """The evaluations of a run up to the target or the last round, and the start's wall time."""

    slowdown: float
    start_s: float
    evaluations: list[Evaluation]

    @property
    def seconds(self) -> float:
        """The time until the last evaluation, without the start."""
        return self.evaluations[-1].times.unslowed_s(self.slowdown)

    @property
    def round_s(self) -> float:
        """The mean time of a round after the first evaluation, or else of one before it."""
        first, last = self.evaluations[0], self.evaluations[-1]
        if first is last:
            return self.seconds / last.round
        return (self.seconds - first.times.unslowed_s(self.slowdown)) / (last.round - first.round)


def sites_per_core(num_sites: int) -> float:
    """Return by how much the sites would slow each other, on the cores that this process has."""
    return max(1.0, num_sites / len(os.sched_getaffinity(0)))


def race(
    app: ConvertedApp, recipe: Recipe, rules: Rules, seed: int, slowdown: float, logs: Path | None
) -> RealRun:
    """Train with a network namespace for each machine."""
    rounds = rules.most_rounds + _SPARE_ROUNDS
    config = app.config(recipe, {**rules.config(seed), "num-server-rounds": rounds})
    link = Link(f"{round(1000 * MBITS / slowdown)}kbit", tcp="cubic")
    with ExitStack() as stack:
        hosts = stack.enter_context(nats.internet(kinds_of("open", rules.sites), link))
        machines = {name: host.machine for name, host in hosts.items()}
        folder = stack.enter_context(private_folder())
        log = folder / "events.log"
        copy = app.export(recipe, folder / "app", log, slowdown)
        has_server = recipe.line == WITH_SERVER
        if not has_server:
            deployment = Deployment(stack, folder, machines, logs)
            prioritize(deployment.hub)
            deployment.join({name: join_options("open", hosts[name]) for name in deployment.sites})
            stack.enter_context(repeated(StartQueue(folder).step, QUEUE_S))
        meter = RoundMeter(folder, log, recipe.sampled or rules.sites)
        stack.enter_context(repeated(meter.poll, POLL_S))
        if has_server:
            server = _start_scripts(stack, app, copy, recipe, config, list(machines.values()))
        else:
            command = deployment.hub.start("run", str(copy), f"--run-config={pairs(config)}")
            server = stack.enter_context(command)
        evaluations = _watch(server, meter, app, log, rules, slowdown)
        if not has_server and (
            missing := newest_run(deployment.hub.folder / "runs").missing_models
        ):
            raise RuntimeError(f"{recipe}: real sites have missed {missing}.")
        return RealRun(slowdown, meter.start_s, evaluations)


def _watch(
    server: Program, meter: RoundMeter, app: ConvertedApp, log: Path, rules: Rules, slowdown: float
) -> list[Evaluation]:
    """Test each global model, until one has the target accuracy or the rounds are used up."""
    evaluations: list[Evaluation] = []
    while server.running:
        for round in meter.rounds[len(evaluations) :]:
            accuracy, times = app.accuracy(log, round, rules.test_images), meter.until(round)
            evaluations.append(Evaluation(round, accuracy, times))
            print(f"  round {round}: {accuracy:.1%} after {times.unslowed_s(slowdown):.1f} s")
            if accuracy >= rules.target or round >= rules.most_rounds:
                return evaluations
        time.sleep(POLL_S)
    raise LocalError(f"The run has ended early:\n{tail(server.log)}")


def _start_scripts(
    stack: ExitStack,
    app: ConvertedApp,
    copy: Path,
    recipe: Recipe,
    config: Config,
    machines: Sequence[Machine],
) -> Program:
    """Start and return ``start_server`` on the first machine, with a site on each other one."""
    folder, host = copy.parent, machines[0].address
    issue(folder / "keys", "server", host)
    job = Job(
        address=f"{host}:{free_port()}",
        keys=str(folder / "keys"),
        num_sites=len(machines) - 1,
        sampled=recipe.sampled,
        server_momentum=recipe.server_momentum,
        compresses=recipe.compresses,
        config=dict(config),
        tensors={name: (array.dtype.name, array.shape) for name, array in app.initial.items()},
    )
    job_file = folder / "job.json"
    job_file.write_bytes(msgspec.json.encode(job))
    path = os.pathsep.join([str(copy), str(ROOT / "benchmarks"), os.environ.get("PYTHONPATH", "")])
    variables = {"PYTHONPATH": path, "FLWR_TELEMETRY_ENABLED": "0"}
    roles = ["server", *map(str, range(job.num_sites))]
    programs = []
    for role, machine in zip(roles, machines, strict=True):
        operator = Operator(folder / role, machine, variables, [sys.executable, "-m"])
        program = operator.start("common.fashion_scripts", str(job_file), role)
        programs.append(stack.enter_context(program))
        if role == "server":
            wait_for(program, "[INIT]")
            prioritize(operator)  # like the coordinator of the other side
    return programs[0]
