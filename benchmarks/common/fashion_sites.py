"""Deploy ``examples/fashion_mnist`` on real sockets, with a server or without, and time it."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import msgspec

from common.fashion_app import (
    STEP_S,
    WITH_SERVER,
    Config,
    ConvertedApp,
    Recipe,
    newest_run,
    sent_bytes,
)
from common.fashion_scripts import Job
from common.nat_variants import join_options, kinds_of
from common.real_sites import Deployment, call
from common.round_meter import POLL_S, RoundMeter, RoundTimes
from common.shared_cores import QUEUE_S, StartQueue, prioritize, repeated
from flwr_gossip.server_free.runs import Run
from flwr_gossip.server_free.simulation import Network
from harness.local_processes import LocalError, free_port, private_folder, tail
from support import nats
from support.commands import CALL_S, Operator, wait_for
from support.local_servers import pairs
from support.machines import Link, Machine
from support.services import issue
from support.source_tree import ROOT

MBITS = 100
LINK = Link(f"{MBITS}mbit", tcp="cubic")
NETWORK = Network(
    upload_bytes_per_s=MBITS * 125_000,
    download_bytes_per_s=MBITS * 125_000,
    server_bytes_per_s=MBITS * 125_000,
)
ROUNDS = 9
"""Enough for three evaluations of a method that has a mean in every third round."""
RACE_ROUNDS = 6
SLOW_ROUNDS = 3
"""For a server to which all sites send, and for simulations. Their rounds are all alike."""


def cpu_costs(app: ConvertedApp, recipe: Recipe, num_sites: int) -> RoundTimes:
    """Time rounds on loopback, in which a local update takes no time."""
    config = app.config(recipe, {"num-server-rounds": ROUNDS, "test-images": 1})
    with private_folder() as folder, _metered(app, recipe, folder) as (copy, meter):
        if recipe.line == WITH_SERVER:
            _run_scripts(app, copy, recipe, config, [None] * (1 + num_sites))
        else:
            options = f"--local={num_sites}", f"--run-config={pairs(config)}"
            call(Operator(folder / "hub"), "run", str(copy), *options)
        return meter.times()


def compare(
    app: ConvertedApp, recipes: Mapping[str, Recipe], num_sites: int, logs: Path | None
) -> dict[str, RoundTimes]:
    """Print and return the real rounds of each recipe; without a server, also simulate them."""
    results = {}
    for label, recipe in recipes.items():
        is_slow = recipe.line == WITH_SERVER and not recipe.sampled
        rounds = SLOW_ROUNDS if is_slow else RACE_ROUNDS
        waits = {"num-server-rounds": rounds, "test-images": 1, "step-seconds": STEP_S}
        config = app.config(recipe, waits)
        real, real_bytes = _on_links(app, recipe, config, num_sites, logs and logs / label)
        print(f"{label}, {rounds} rounds on {num_sites} sites with {MBITS} Mbit/s:")
        traffic = f", {real_bytes / rounds / 1e6:,.0f} MB" if real_bytes else ""
        print(
            f"  real      {real.wall_s:5.1f} s for a round{traffic}; "
            f"CPU s: sites {real.sites_cpu_s:.1f}, server {real.server_cpu_s:.1f}; "
            f"the {os.cpu_count()} cores were {real.busy:.0%} busy"
        )
        if recipe.line != WITH_SERVER:
            network = replace(NETWORK, compute_s=recipe.steps * STEP_S)
            run = app.simulate(recipe, num_sites, {"num-server-rounds": SLOW_ROUNDS}, network)
            megabytes = sent_bytes(run, SLOW_ROUNDS) / SLOW_ROUNDS / 1e6
            print(f"  simulated {_simulated_round_s(run):5.1f} s for a round, {megabytes:,.0f} MB")
        results[label] = real
    return results


def _simulated_round_s(run: Run) -> float:
    """Return the mean time of a round between two evaluations, which leaves out the start."""
    first, *_, last = (row for row in run.server_evaluations if row.round)
    return (last.simulated_seconds - first.simulated_seconds) / (last.round - first.round)


def _on_links(
    app: ConvertedApp, recipe: Recipe, config: Config, num_sites: int, logs: Path | None
) -> tuple[RoundTimes, int | None]:
    """Train with a network namespace for each machine; return the bytes too, if a run has them."""
    with ExitStack() as stack:
        hosts = stack.enter_context(nats.internet(kinds_of("open", num_sites), LINK))
        machines = {name: host.machine for name, host in hosts.items()}
        folder = stack.enter_context(private_folder())
        copy, meter = stack.enter_context(_metered(app, recipe, folder))
        if recipe.line == WITH_SERVER:
            _run_scripts(app, copy, recipe, config, list(machines.values()))
            return meter.times(), None
        deployment = Deployment(stack, folder, machines, logs)
        prioritize(deployment.hub)
        deployment.join({name: join_options("open", hosts[name]) for name in deployment.sites})
        stack.enter_context(repeated(StartQueue(folder).step, QUEUE_S))
        call(deployment.hub, "run", str(copy), f"--run-config={pairs(config)}")
        run = newest_run(deployment.hub.folder / "runs")
        if run.missing_models:
            raise RuntimeError(f"{recipe}: real sites have missed {run.missing_models}.")
        return meter.times(), sent_bytes(run, config["num-server-rounds"])


@contextmanager
def _metered(app: ConvertedApp, recipe: Recipe, folder: Path) -> Iterator[tuple[Path, RoundMeter]]:
    """Yield a copy of the app in ``folder``, and the meter that watches its evaluations."""
    log = folder / "evaluations.log"
    meter = RoundMeter(folder, log)
    with repeated(meter.poll, POLL_S):
        yield app.export(recipe, folder / "app", log), meter


def _run_scripts(
    app: ConvertedApp,
    copy: Path,
    recipe: Recipe,
    config: Config,
    machines: Sequence[Machine | None],
) -> None:
    """Run ``start_server`` on the first machine, and a site on each other; None is loopback."""
    folder = copy.parent
    host = machines[0].address if machines[0] else "127.0.0.1"
    issue(folder / "keys", "server", host)
    job = Job(
        address=f"{host}:{free_port()}",
        keys=str(folder / "keys"),
        num_sites=len(machines) - 1,
        sampled=recipe.sampled,
        server_momentum=recipe.server_momentum,
        compresses=recipe.compresses,
        config=dict(config),
        tensors={name: (array.dtype.name, array.shape) for name, array in app.update.items()},
    )
    job_file = folder / "job.json"
    job_file.write_bytes(msgspec.json.encode(job))
    path = os.pathsep.join([str(copy), str(ROOT / "benchmarks"), os.environ.get("PYTHONPATH", "")])
    variables = {"PYTHONPATH": path, "FLWR_TELEMETRY_ENABLED": "0"}
    roles = ["server", *map(str, range(job.num_sites))]
    with ExitStack() as stack:
        programs = []
        for role, machine in zip(roles, machines, strict=True):
            operator = Operator(folder / role, machine, variables, [sys.executable, "-m"])
            program = operator.start("common.fashion_scripts", str(job_file), role)
            programs.append(stack.enter_context(program))
            if role == "server":
                wait_for(program, "[INIT]")
                if machine:  # like the coordinator of the other side
                    prioritize(operator)
        if programs[0].process.wait(CALL_S):
            raise LocalError(f"start_server failed:\n{tail(programs[0].log)}")
