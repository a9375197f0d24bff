"""Time each command and each entry point on a small and a large input, beside a baseline.

    python benchmarks/interfaces.py [--quick] [--only NAME,...] [--list]

The baseline is from the same run. It is Flower's own command or strategy on the same input if there
is one, and otherwise the small input. ``--quick`` leaves out the large inputs. ``--only`` selects
rows by the names that ``--list`` prints; the rows of one line there share their setup.

CPU seconds include all processes that a command starts. A command that keeps running is timed until
it is ready. Python calls are timed after a smaller call, so without their imports.

It needs Linux, nginx, Ray and PyTorch, and about eight minutes of CPU time. The results are in
benchmarks/README.md.
"""

from __future__ import annotations

import argparse
import ctypes
import logging
import os
import re
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, chdir
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, MetricRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from common.in_process_app.in_process_app import client_app
from common.in_process_app.in_process_app.task import CASES, cpu_seconds, initial
from common.real_sites import APP, HUB, Deployment, call
from flwr_gossip import Gossip, InProcessGrid, Mixer, Network, Round, Teleportation, serverless
from flwr_gossip.server_free import simulation, theory, topologies
from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.runs import CONFIG, read_run
from flwr_gossip.server_free.simulation.network.traces import AVAILABILITY_COLUMNS, NETWORK_COLUMNS
from flwr_gossip.server_free.support.logs import format_count
from flwr_gossip.strategies import TeleportationSearch, save_result
from flwr_gossip.tools.deploy import probes
from flwr_gossip.tools.deploy.invitations import read_invitation
from flwr_gossip.tools.deploy.sites import CONNECTION as COORDINATOR
from harness.local_processes import free_port, private_folder, program_path, read
from support import script_projects
from support.commands import READY_S, Operator, wait_for
from support.local_flower import CONNECTION, run_home
from support.local_servers import (
    QUIET,
    SuperLink,
    environment,
    simulation_superlink,
    superlink,
    supernodes,
)

ROUNDS = 5
"""Of a simulation. A deployment has one round, since its start is what a user waits for."""

GRAPH = "small-world:4,0.1"
"""A topology whose spectrum has no closed form."""

_PR_SET_CHILD_SUBREAPER = 36


@dataclass(frozen=True, slots=True)
class Time:
    """The CPU seconds of all processes, and the real seconds."""

    cpu_s: float
    wall_s: float

    def __add__(self, other: Time) -> Time:
        return Time(self.cpu_s + other.cpu_s, self.wall_s + other.wall_s)


@dataclass(frozen=True, slots=True)
class Row:
    """The time of an interface, and perhaps the name and the time of a baseline."""

    name: str
    time: Time
    baseline: str = ""
    baseline_time: Time | None = None


@dataclass(frozen=True, slots=True)
class Scenario:
    """Interfaces that share a setup. ``rows`` times them for a user, on an input of some size."""

    names: tuple[str, ...]
    sizes: tuple[int, int]
    unit: str
    rows: Callable[[Operator, int], Iterator[Row]]
    warms_up: bool


SCENARIOS: list[Scenario] = []


def scenario(*names: str, sizes: tuple[int, int], unit: str, warms_up: bool = False) -> Any:
    """Return a decorator that adds a function to ``SCENARIOS``."""

    def add(rows: Callable[[Operator, int], Iterator[Row]]) -> Any:
        SCENARIOS.append(Scenario(names, sizes, unit, rows, warms_up))
        return rows

    return add


def timed(action: Callable[..., object], *arguments: object) -> Time:
    """Return the time of a call, with that of all processes below this one."""
    return _timed(cpu_seconds, partial(action, *arguments))


def timed_here(action: Callable[..., object], *arguments: object) -> Time:
    """Return the time of a call in this process, whose clock is finer than a hundredth second."""
    return _timed(time.process_time, partial(action, *arguments))


def _timed(cpu_clock: Callable[[], float], action: Callable[[], object]) -> Time:
    cpu_s = cpu_clock()
    began = time.perf_counter()
    action()
    wall_s = time.perf_counter() - began
    return Time(cpu_clock() - cpu_s, wall_s)


# Commands


def with_flwr(user: Operator) -> Operator:
    """Return the same user, who calls Flower's command."""
    return replace(user, program=[program_path("flwr")])


def user_of(link: SuperLink) -> Operator:
    """Return a user who calls Flower's command, and has a connection to this SuperLink."""
    home = run_home(link)
    return with_flwr(Operator(home, variables=environment(home)))


def flwr_run(user: Operator, app: Path, rounds: int, *flags: str) -> str:
    """Submit the starter app with Flower's FedAvg, and return the id of the run."""
    config = f"--run-config=serverless=false num-server-rounds={rounds}"
    output = call(user, "run", str(app), CONNECTION, config, *flags)
    if "--stream" in flags and "Final accuracy" not in output:  # its exit code is 0 anyway
        raise RuntimeError(f"Flower's run has failed.\n{output}")
    return re.findall(r"started run (\d+)", output)[0]


@scenario("--help", "new", sizes=(1, 3), unit="call")
def start_of_a_command(user: Operator, count: int) -> Iterator[Row]:
    """Commands without an input. ``flwr new`` is no baseline, since it downloads its app."""
    ours = timed(lambda: [call(user, "--help") for _ in range(count)])
    theirs = timed(lambda: [call(with_flwr(user), "--help") for _ in range(count)])
    yield Row("--help", ours, "flwr --help", theirs)
    yield Row("new", timed(lambda: [call(user, "new", f"app-{n}") for n in range(count)]))


@scenario("convert", sizes=(1, 100), unit="module")
def conversion(user: Operator, count: int) -> Iterator[Row]:
    """A FedAvg project that imports further modules, which are copies of one of Python's."""
    app = shutil.copytree(APP, user.folder / "app")
    with (app / "plain_fedavg.py").open("a") as code:
        for number in range(1, count):
            shutil.copy(textwrap.__file__, app / f"module_{number}.py")
            print(f"import module_{number}", file=code)
    yield Row("convert", timed(call, user, "convert", "app", "--apply"))


@scenario("topology", "topology SPEC", sizes=(100, 10_000), unit="node")
def topology(user: Operator, nodes: int) -> Iterator[Row]:
    """The ranking, and the description of ``GRAPH``."""
    flag = f"--nodes={nodes}"
    yield Row("topology", timed(call, user, "topology", flag))
    yield Row("topology SPEC", timed(call, user, "topology", GRAPH, flag))


@scenario("simulate", "watch", "report", "models", "stop", sizes=(4, 64), unit="node")
def simulated(user: Operator, nodes: int) -> Iterator[Row]:
    """The starter app: a short run, the commands that read it, and the stop of a long run."""
    call(user, "new", "app")
    app = user.folder / "app"
    federation = f"--federation-config=num-supernodes={nodes} client-resources-num-cpus=1"
    with simulation_superlink(nodes) as link:
        flower = user_of(link)
        ids: list[str] = []
        flowers_run = timed(
            lambda: ids.append(flwr_run(flower, app, ROUNDS, federation, "--stream"))
        )
        flowers_log = timed(call, flower, "log", ids[0], CONNECTION, "--show")
        long_run = flwr_run(flower, app, 100_000, federation)
        flowers_stop = timed(call, flower, "stop", long_run, CONNECTION)

    simulate = ("simulate", "app", f"--nodes={nodes}", "--run-config")
    ours = timed(call, user, *simulate, f"num-server-rounds={ROUNDS}")
    yield Row("simulate", ours, "flwr run, simulated", flowers_run)
    (run,) = (file.parent for file in user.folder.rglob(f"runs/*/{CONFIG}"))
    yield Row("watch", timed(call, user, "watch", str(run)), "flwr log", flowers_log)
    yield Row("report", timed(call, user, "report", str(run)))
    yield Row("models", timed(call, user, "models", str(run.parent)))

    shutil.rmtree(run)
    with user.start(*simulate, "num-server-rounds=100000") as program:
        program.wait_ready(lambda: any(run.parent.glob(f"*/{CONFIG}")), READY_S)
        (run,) = (file.parent for file in run.parent.glob(f"*/{CONFIG}"))
        yield Row("stop", timed(call, user, "stop", str(run)), "flwr stop", flowers_stop)


@scenario("Scripts", sizes=(4, 64), unit="node")
def scripts(user: Operator, nodes: int) -> Iterator[Row]:
    """A script with ``start_simulation``, before and after its conversion."""
    text = script_projects.SIMULATION.replace("num_clients=3", f"num_clients={nodes}")
    app = script_projects.write(user.folder / "app", {"main.py": text})
    python = replace(user, program=[sys.executable], variables=environment(user.folder))
    theirs = timed(call, python, "-B", str(app / "main.py"))
    call(user, "convert", "app", "--apply")
    ours = timed(call, user, "simulate", "app", f"--nodes={nodes}")
    yield Row("Scripts", ours, "start_simulation", theirs)


@scenario("compare", sizes=(2, 8), unit="node")
def comparison(user: Operator, nodes: int) -> Iterator[Row]:
    """The starter app on the network of sites."""
    call(user, "new", "app")
    flags = (f"--nodes={nodes}", "--network=sites", f"--run-config=num-server-rounds={ROUNDS}")
    yield Row("compare", timed(call, user, "compare", "app", *flags))


@cache
def flowers_deployment(sites: int) -> tuple[Time, Time, Time]:
    """Return the times of Flower's SuperLink, its SuperNodes and a round of FedAvg, without TLS."""
    with ExitStack() as stack:
        author = Operator(stack.enter_context(private_folder()))
        call(author, "new", "app")
        links: list[SuperLink] = []
        link_time = timed(lambda: links.append(stack.enter_context(superlink())))
        nodes_time = timed(stack.enter_context, supernodes(links[0], sites))
        run_time = timed(flwr_run, user_of(links[0]), author.folder / "app", 1, "--stream")
    return link_time, nodes_time, run_time


@scenario("run --local", sizes=(2, 4), unit="site")
def local_run(user: Operator, sites: int) -> Iterator[Row]:
    """The starter app. Unlike the baseline, the time includes ending all programs."""
    call(user, "new", "app")
    ours = timed(call, user, "run", "app", f"--local={sites}", "--run-config=num-server-rounds=1")
    link, nodes, run = flowers_deployment(sites)
    yield Row("run --local", ours, "SuperLink, SuperNodes, flwr run", link + nodes + run)


@scenario("coordinator", "join", "run", "sites", "remove", sizes=(2, 4), unit="site")
def deployed(user: Operator, sites: int) -> Iterator[Row]:
    """The starter app on a coordinator and its sites."""
    link, nodes, run = flowers_deployment(sites)
    names = [f"site-{number}" for number in range(sites)]
    with ExitStack() as stack:
        started: list[Deployment] = []
        machines = dict.fromkeys([HUB, *names])
        ours = timed(lambda: started.append(Deployment(stack, user.folder, machines, None)))
        yield Row("coordinator", ours, "flower-superlink", link)
        ours = timed(started[0].join, dict.fromkeys(names, ()))
        yield Row("join", ours, "flower-supernode", nodes)

        hub = replace(started[0].hub, variables=user.variables)
        call(hub, "new", "app")
        ours = timed(call, hub, "run", "app", "--run-config=num-server-rounds=1")
        yield Row("run", ours, "flwr run", run)
        theirs = timed(call, with_flwr(hub), "supernode", "list", COORDINATOR)
        yield Row("sites", timed(call, hub, "sites"), "flwr supernode list", theirs)
        ours = timed(call, hub, "remove", names[0], "--revoke")
        node_id = str(read_invitation(hub.folder / f"{names[1]}.invite").node_id)
        theirs = timed(call, with_flwr(hub), "supernode", "unregister", node_id, COORDINATOR)
        yield Row("remove", ours, "flwr supernode unregister", theirs)


@scenario("supernode", sizes=(2, 4), unit="site")
def by_hand(user: Operator, sites: int) -> Iterator[Row]:
    """SuperNodes with their peers."""
    _, theirs, _ = flowers_deployment(sites)
    with superlink() as link, ExitStack() as stack:
        ours = timed(stack.enter_context, supernodes(link, sites, peers=True))
    yield Row("supernode", ours, "flower-supernode", theirs)


@scenario("peer", "relay", sizes=(10, 1000), unit="connection")
def servers(user: Operator, count: int) -> Iterator[Row]:
    """The start, and probes. ``peer_throughput.py`` and ``relay.py`` time the transfers."""

    def peer() -> None:
        with user.start("peer", "--listen=127.0.0.1:0") as program:
            address = re.findall(r" local=(\S+)", read(wait_for(program, " local=").log))[0]
            for _ in range(count):
                probes.ask_peer(address)

    def relay() -> None:
        address = HostPort("127.0.0.1", free_port())
        with user.start("relay", f"--listen={address}") as program:
            wait_for(program, "The relay listens")
            for _ in range(count):
                probes.ask_server(address)

    yield Row("peer", timed(peer))
    yield Row("relay", timed(relay))


# Strategies and grids


class Mean(Mixer):
    """A rule of the user's for mixing."""

    def mix(self, own: Any, others: Any, context: Any) -> Any:
        """Return the plain mean."""
        models = [model.arrays for model in [own, *others] if model is not None]
        return {name: np.mean([model[name] for model in models], axis=0) for name in models[0]}, {}


class Reversed(Teleportation):
    """A rule of the user's for choosing the nodes."""

    def configure_round(self, server_round: int, planned: Round, nodes: Any) -> Round:
        """Give the slots to the planned nodes in the opposite order."""
        return Round(planned.active[::-1], planned.weights)


def fedavg(fraction: float = 1.0) -> FedAvg:
    """Return Flower's strategy, without evaluations."""
    return FedAvg(fraction_train=fraction, fraction_evaluate=0.0)


def start(strategy: Any, grid: InProcessGrid, **options: Any) -> Any:
    """Run a strategy with a client that does almost nothing, and return its result."""
    config = ConfigRecord({"training": "trivial"})
    return strategy.start(grid, initial(CASES["linear"]), ROUNDS, train_config=config, **options)


def train(strategy: Any, nodes: int, network: Network | None = None, **options: Any) -> Any:
    """Run a strategy on a new grid; for Flower's own, the clients have no mod."""
    app = client_app.app
    if type(strategy) is FedAvg:
        app = ClientApp()
        app.train()(client_app.train)
    with InProcessGrid(app, nodes, progress=False, network=network) as grid:
        return start(strategy, grid, **options)


def add_strategy(name: str, make: Callable[[int], Any], fraction: float, **options: Any) -> None:
    """Add a strategy for a number of nodes, beside a FedAvg that trains the same ``fraction``."""

    @scenario(name, sizes=(16, 256), unit="node", warms_up=True)
    def rows(user: Operator, nodes: int) -> Iterator[Row]:
        run = partial(train, nodes=nodes, **options)
        yield Row(name, timed_here(run, make(nodes)), "FedAvg", timed_here(run, fedavg(fraction)))


UNEVALUATED: Any = {"fraction_evaluate": 0.0}
add_strategy("serverless", lambda _: serverless(fedavg()), 1.0)
add_strategy("Gossip", lambda _: Gossip(**UNEVALUATED), 1.0)
add_strategy("Teleportation", lambda n: Teleportation(n // 2, **UNEVALUATED), 0.5)
add_strategy("for_devices", lambda n: Teleportation.for_devices(n // 2, **UNEVALUATED), 0.5)
add_strategy("Mixer", lambda _: Gossip(mixer=Mean(), **UNEVALUATED), 1.0)
add_strategy("configure_round", lambda n: Reversed(n // 2, **UNEVALUATED), 0.5)
add_strategy(
    "TeleportationSearch",
    lambda _: TeleportationSearch(**UNEVALUATED),
    1.0,
    evaluate_fn=lambda _, arrays: MetricRecord(
        {"loss": float(arrays.to_numpy_ndarrays()[0].sum())}
    ),
)
add_strategy("Network", lambda _: Gossip(**UNEVALUATED), 1.0, network=Network.home())


@scenario("ShardedGrid", sizes=(16, 256), unit="node")
def sharded(user: Operator, nodes: int) -> Iterator[Row]:
    """Two shards that have started. Ray does not pass on the CPU time of those that have ended."""
    import ray

    from flwr_gossip.server_free.simulation.sharded import start_ray

    start_ray(address="local", num_cpus=2, include_dashboard=False)
    try:
        with simulation.ShardedGrid(client_app.app, nodes, progress=False) as grid:
            start(Gossip(**UNEVALUATED), grid)  # for the shards' imports
            ours = timed(start, Gossip(**UNEVALUATED), grid)
            theirs = timed(start, fedavg(), grid)
    finally:
        ray.shutdown()
    yield Row("ShardedGrid", ours, "FedAvg", theirs)


@scenario("save_result", "read_run", sizes=(16, 256), unit="node", warms_up=True)
def results(user: Operator, nodes: int) -> Iterator[Row]:
    """The results of FedAvg and Gossip."""
    yield Row("save_result", timed_here(save_result, train(fedavg(), nodes), "saved"))
    train(Gossip(folder="gossip", **UNEVALUATED), nodes)
    yield Row("read_run", timed_here(read_run, "gossip"))


VECTORIZED = (
    "simulation.simulate",
    "simulate_search",
    "read_jsonl",
    "plot_histories",
    "plot_overview",
)


@scenario(*VECTORIZED, sizes=(16, 1024), unit="node", warms_up=True)
def vectorized(user: Operator, nodes: int) -> Iterator[Row]:
    """A linear model in PyTorch, and what is done with its history."""
    import torch

    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(nodes, 32, 20, generator=generator)
    data = [(examples, examples[:, :10].argmax(dim=1)) for examples in inputs]
    task = torch.nn.Linear(20, 10), torch.nn.functional.cross_entropy, data
    settings: Any = {"num_rounds": 30, "device": "cpu", "progress": False}
    runs = []
    simulate = partial(simulation.simulate, *task, Gossip(), test_data=data[0], **settings)
    yield Row("simulation.simulate", timed_here(lambda: runs.append(simulate(learning_rate=0.1))))
    search = partial(
        simulation.simulate_search, learning_rates=[0.1], validation_data=data[0], **settings
    )
    yield Row("simulate_search", timed_here(search, *task, TeleportationSearch()))
    runs[0].to_jsonl("history.jsonl")
    yield Row("read_jsonl", timed_here(simulation.read_jsonl, "history.jsonl"))
    for plot in (simulation.plot_histories, simulation.plot_overview):
        yield Row(plot.__name__, timed_here(partial(plot, path="plot.png"), {"Gossip": runs[0]}))


# Files and theory


@scenario(
    *("read_network", "read_availability", "read_latencies", "from_edge_file", "from_contacts"),
    sizes=(30, 1000),
    unit="node",
    warms_up=True,
)
def files(user: Operator, nodes: int) -> Iterator[Row]:
    """Tables with a line for each node, or with ten intervals, edges or contacts for each."""

    def table(header: Collection[str], rows: Any, delimiter: str = ",") -> str:
        np.savetxt("table.txt", rows, "%d", delimiter, header=",".join(header), comments="")
        return "table.txt"

    pairs = [(node, step) for node in range(nodes) for step in range(1, 11)]
    devices = [(node, *[100] * (len(NETWORK_COLUMNS) - 1)) for node in range(nodes)]
    yield Row("read_network", timed_here(simulation.read_network, table(NETWORK_COLUMNS, devices)))
    file = table(
        AVAILABILITY_COLUMNS, [(node, 100 * step, 100 * step + 50) for node, step in pairs]
    )
    yield Row("read_availability", timed_here(simulation.read_availability, file))
    file = table((), np.random.default_rng(0).integers(10, 200, (nodes, nodes)))
    yield Row("read_latencies", timed_here(simulation.read_latencies, file, "rtt-ms"))
    file = table((), [(node, (node + step) % nodes) for node, step in pairs], " ")
    yield Row("from_edge_file", timed_here(topologies.from_edge_file, file))
    file = table((), [(60 * step, node, (node + step) % nodes) for node, step in pairs], " ")
    yield Row("from_contacts", timed_here(topologies.from_contacts, file, 60))


def graph(nodes: int) -> topologies.Topology:
    """Return ``GRAPH`` for a number of nodes."""
    return topologies.from_spec(GRAPH, nodes)


def fit_gamma(nodes: int) -> object:
    """Fit gamma to made-up losses."""
    return theory.fit_gamma({1: 1.0, 4: 0.6, nodes: 0.3}, {topologies.ring(nodes): 0.55})


CALLS: dict[str, Callable[[int], object]] = {
    "from_spec": lambda n: graph(n).sparse(1),
    "from_matrix": lambda n: topologies.from_matrix(topologies.ring(n).matrix(1)),
    "Plan": lambda n: [Gossip().plan(n, ROUNDS).active(round + 1) for round in range(ROUNDS)],
    "recommend": theory.recommend,
    "best_num_active": lambda n: theory.best_num_active(1e-2, "one-peer-exponential", n),
    "rounds_to_reach": lambda n: theory.rounds_to_reach(1e-2, graph(n)),
    "spectral_gap": lambda n: theory.spectral_gap(graph(n)),
    "effective_neighbors": lambda n: theory.effective_neighbors(graph(n), 0.95),
    "best_learning_rate": lambda n: theory.best_learning_rate(graph(n), 20.0),
    "fit_gamma": fit_gamma,
    "gossip_moments": lambda n: theory.gossip_moments(graph(n), 0.1, 1000),
    "teleportation_moments": lambda n: theory.teleportation_moments(graph(n), 4 * n, 0.1, 1000),
}


def add_call(name: str, function: Callable[[int], object]) -> None:
    """Add a function of the number of nodes."""

    @scenario(name, sizes=(32, 1000), unit="node", warms_up=True)
    def rows(user: Operator, nodes: int) -> Iterator[Row]:
        yield Row(name, timed_here(function, nodes))


for name, function in CALLS.items():
    add_call(name, function)


def rows_of(scenario: Scenario, size: int) -> dict[str, Row]:
    """Run a scenario in a new folder, and return its rows by their names."""
    with private_folder() as folder, chdir(folder):
        user = Operator(folder, variables={**QUIET, "UV_OFFLINE": "1"})
        return {row.name: row for row in scenario.rows(user, size)}


def lines_of(scenario: Scenario, is_quick: bool) -> Iterator[tuple[str, str]]:
    """Measure a scenario, and yield the name and the Markdown of each row of the table."""
    small, large = scenario.sizes
    if scenario.warms_up:
        rows_of(scenario, small * 3 // 4)
    by_size = {size: rows_of(scenario, size) for size in ([small] if is_quick else [small, large])}
    for name in scenario.names:
        for size, rows in by_size.items():
            row = rows[name]
            if size == large and not row.baseline:
                row = Row(name, row.time, "the small input", by_size[small][name].time)
            yield name, markdown(row, format_count(f"{size:,}", scenario.unit))


def markdown(row: Row, given: str) -> str:
    """Return a row of the table."""
    cells = [f"`{row.name}`", given, f"{row.time.cpu_s:.3g}", f"{row.time.wall_s:.3g}"]
    if baseline := row.baseline_time:
        cells += [row.baseline, f"{baseline.cpu_s:.3g}", f"{baseline.wall_s:.3g}"]
        cells.append(f"{row.time.cpu_s / baseline.cpu_s:.2f}")
    else:
        cells += [""] * 4
    return f"| {' | '.join(cells)} |"


def main() -> None:
    """Print the table, each row as soon as it is known."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="only the small inputs")
    parser.add_argument("--only", metavar="NAME,...", help="only these rows")
    parser.add_argument("--list", action="store_true", help="print the names of the rows")
    options = parser.parse_args()
    if options.list:
        print("\n".join(", ".join(scenario.names) for scenario in SCENARIOS))
        return
    names = {name for scenario in SCENARIOS for name in scenario.names}
    wanted = {name.strip() for name in options.only.split(",")} if options.only else names
    if unknown := wanted - names:
        parser.error(f"--only has no row {min(unknown)!r}; --list prints their names.")

    # Nobody waits for most of Flower's processes. They count only if their orphans come to us.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)
    logging.getLogger("flwr").setLevel(logging.ERROR)
    print("| interface | input | CPU s | real s | baseline | CPU s | real s | CPU ratio |")
    print("|---|--:|--:|--:|---|--:|--:|--:|")
    for scenario in SCENARIOS:
        if wanted.intersection(scenario.names):
            for name, line in lines_of(scenario, options.quick):
                if name in wanted:
                    print(line, flush=True)
    load = os.getloadavg()[1]
    print(f"\n{cpu_seconds():.0f} CPU seconds in all, on {os.cpu_count()} cores; load {load:.1f}")


if __name__ == "__main__":
    main()
