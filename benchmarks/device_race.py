"""Race Teleportation against FedAvg and FedAvgM on 100 simulated devices.

Each device has 64 samples, with classes by Dirichlet(0.1), and takes five steps of SGD in 1 s. The
measure is the simulated time until the server has a model of 90 % on digits, or 40 % on MNIST-1D.
The MLP is small, so the lines are slowed down until it travels like one of 0.3 or 10 MB. Flower's
messages are free, which favours the server.

The servers sample devices, with a deadline that about four in five meet, and evaluate each round
for free. Teleportation runs for exactly the rounds that it needs, so its time includes the final
mean. Cells are geometric means of seeds 0 to 4. ``SETTINGS`` come from ``--tune``, which takes
seeds 10 to 13 on both networks, and changes one value at a time for as long as that helps.
``for_devices`` keeps its default slots and momentum, so only its learning rate is tuned.

``--shares`` shows how the slowest and the fastest tenth of the uplinks count, with 10 MB and 100
rounds. Each training adds 1 to a number of its device, so the final model has the shares. Then
only the slowest tenth has one of the digits.

    python benchmarks/device_race.py [--tasks digits] [--tune] [--shares] [--parts] [--quick]
"""

from __future__ import annotations

import argparse
import logging
import os
import random
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import cache, partial
from itertools import product
from statistics import fmean, geometric_mean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("FLWR_GOSSIP_RUNS", "")

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedAvgM
from rich.console import Console
from rich.table import Table

from common.device_tasks import RARE, Task, network
from flwr_gossip import Teleportation, gossip_mod
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network

NODES, MOST_ROUNDS = 100, 150
TARGETS = {"digits": 0.9, "mnist1d": 0.4}
SERVER_MBITS = {0.3: 1000, 10.0: 100}
PRESETS = ("home", "mobile")
METHODS = ("FedAvg", "FedAvgM", "Teleportation", "for_devices")


class Setting(NamedTuple):
    """The learning rate, the devices of a round, and a server's momentum."""

    rate: float
    active: int
    momentum: float = 0.0


RATES = (0.1, 0.14, 0.2, 0.28, 0.4, 0.56, 0.8, 1.1, 1.6, 2.2)
LADDERS = (RATES, (4, 6, 8, 12, 16, 24, 32, 48, 64, 100), (0.5, 0.7, 0.8, 0.9))
_TUNED = {
    ("digits", 0.3): ((0.8, 32), (0.56, 48, 0.7), (0.56, 16), (0.4, 32)),
    ("digits", 10.0): ((0.4, 8), (0.56, 12, 0.8), (0.4, 8), (0.4, 32)),
    ("mnist1d", 0.3): ((1.1, 48), (1.6, 64, 0.7), (0.8, 32), (0.56, 32)),
    ("mnist1d", 10.0): ((1.1, 6), (0.28, 6, 0.7), (0.8, 8), (0.56, 32)),
}
SETTINGS = {
    case: {method: Setting(*one) for method, one in zip(METHODS, row, strict=True)}
    for case, row in _TUNED.items()
}


class Arrival(NamedTuple):
    """The simulated time and the rounds to the target."""

    seconds: float
    rounds: int


NEVER = Arrival(1e5, MOST_ROUNDS)


class Reached(BaseException):
    """Ends a run at its target. A strategy might catch an ``Exception``."""


def with_server(task: Task, net: Network, setting: Setting, rounds: int, check: Callable) -> Any:
    """Run FedAvg or FedAvgM; ``check(arrival, model)`` follows each round."""
    nodes, share = np.arange(NODES), net.server_bytes_per_s / setting.active
    transfers = sum(4 * task.size / np.minimum(rates, share) for rates in net.rates(nodes))
    deadline = 1.02 * np.quantile(transfers + net.compute(nodes, 1) + 2 * net.latency_s, 0.8)
    kind = partial(FedAvgM, server_momentum=setting.momentum) if setting.momentum else FedAvg
    strategy = kind(fraction_train=1e-9, min_train_nodes=setting.active, fraction_evaluate=0.0)

    def evaluate(round: int, arrays: ArrayRecord) -> None:
        if len(arrays):
            check(Arrival(grid.simulated_seconds, round), arrays.to_numpy_ndarrays()[0])

    random.seed(task.seed)
    with InProcessGrid(task.app(setting.rate), NODES, network=net, progress=False) as grid:
        return strategy.start(grid, task.initial(), rounds, float(deadline), evaluate_fn=evaluate)


def without_server(
    method: str, task: Task, net: Network, setting: Setting, rounds: int, **hooks: Any
) -> Any:
    """Run either kind of Teleportation."""
    published = partial(Teleportation, topology="one-peer-exponential")
    make = Teleportation.for_devices if method == "for_devices" else published
    strategy = make(setting.active, fraction_evaluate=0.0, seed=task.seed)
    with InProcessGrid(task.app(setting.rate), NODES, network=net, progress=False) as grid:
        return strategy.start(grid, task.initial(), rounds, **hooks)


def arrival(method: str, name: str, mb: float, setting: Setting, preset: str, seed: int) -> Arrival:
    """Return when the target is reached."""
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    task = Task(name, seed)
    net = network(preset, 4 * task.size, mb, SERVER_MBITS[mb], seed)

    def stop_at(value: Arrival | int, model: np.ndarray) -> None:
        if task.hits(model).mean() >= TARGETS[name]:
            raise Reached(value)

    def stop_before(round: int, _: object) -> None:
        # A run that ended a round earlier would return the mean of these models.
        if given := task.given.pop(round, None):
            stop_at(round - 1, np.mean(given, axis=0))

    try:
        if method.startswith("FedAvg"):
            with_server(task, net, setting, MOST_ROUNDS, stop_at)
        else:
            without_server(method, task, net, setting, MOST_ROUNDS, on_round=stop_before)
        return NEVER
    except NoNodesLeft:
        return NEVER
    except Reached as reached:
        (found,) = reached.args
    if method.startswith("FedAvg"):
        return found
    for rounds in range(found, MOST_ROUNDS):
        result = without_server(method, task, net, setting, rounds)
        if task.hits(result.arrays.to_numpy_ndarrays()[0]).mean() >= TARGETS[name]:
            return Arrival(result.simulated_seconds, rounds)
    return NEVER


def tuned(case: tuple[str, float, str]) -> Setting:
    """Return a setting that no neighbour on the ladders beats."""
    name, mb, method = case
    np.seterr(all="ignore")  # some of the rates that are tried diverge

    @cache
    def cost(setting: Setting) -> float:
        draws = zip(PRESETS * 2, range(10, 14), strict=True)
        return geometric_mean(arrival(method, name, mb, setting, *draw).seconds for draw in draws)

    best, before = SETTINGS[name, mb][method], None
    while best != before:
        before = best
        for field, ladder in zip(Setting._fields, LADDERS, strict=True):
            if (value := getattr(best, field)) and (method, field) != ("for_devices", "active"):
                place = ladder.index(value)
                near = ladder[max(0, place - 1) : place + 2]
                best = min((best._replace(**{field: one}) for one in near), key=cost)
    print(case, best, f"{cost(best):.0f} s", flush=True)
    return best


def race(pool: ProcessPoolExecutor, num_seeds: int, tasks: list[str]) -> None:
    """Print the times until the target."""
    table = Table("task", "MB", "network", *METHODS, "times FedAvg", "each seed")
    for name, mb, preset in product(tasks, SERVER_MBITS, PRESETS):
        runs = {
            method: pool.map(partial(arrival, method, name, mb, setting, preset), range(num_seeds))
            for method, setting in SETTINGS[name, mb].items()
        }
        found = {method: list(arrivals) for method, arrivals in runs.items()}
        times = {method: [one.seconds for one in found[method]] for method in METHODS}
        ratios = np.divide(times["for_devices"], times["FedAvg"])
        ratio, spread = geometric_mean(ratios), f"{min(ratios):.2f} to {max(ratios):.2f}"
        cells = map(_cell, found.values())
        table.add_row(name, f"{mb:g}", preset, *cells, f"{ratio:.2f}", spread)
    Console(width=170).print(table)


def _cell(arrivals: list[Arrival]) -> str:
    if NEVER in arrivals:
        return f"never in {arrivals.count(NEVER)} of {len(arrivals)}"
    return "{:.0f} s, {:.0f} rounds".format(*map(geometric_mean, zip(*arrivals, strict=True)))


def shares_and_recalls(preset: str, seed: int, rounds: int = 100) -> list[float]:
    """Return the shares of the slowest and the fastest tenth, and the recall with both methods."""
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    net, app = network(preset, 8 * NODES, 10.0, 100, seed), ClientApp(mods=[gossip_mod])
    by_speed = np.argsort(net.rates(np.arange(NODES))[0])
    slowest, fastest = by_speed[: NODES // 10], by_speed[-NODES // 10 :]

    @app.train()
    def count(message: Message, context: Context) -> Message:
        (model,) = message.content["arrays"].to_numpy_ndarrays()
        model[context.node_config["partition-id"]] += 1
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics})
        return Message(content, reply_to=message)

    with InProcessGrid(app, NODES, network=net, progress=False) as grid:
        strategy = Teleportation.for_devices(fraction_evaluate=0.0, seed=seed)
        result = strategy.start(grid, ArrayRecord([np.ones(NODES)]), rounds)
    counts = result.arrays.to_numpy_ndarrays()[0] - 1

    task = Task("digits", seed, frozenset(slowest.tolist()))
    net, settings = network(preset, 4 * task.size, 10.0, 100, seed), SETTINGS["digits", 10.0]
    results = (
        without_server("for_devices", task, net, settings["for_devices"], rounds),
        with_server(task, net, settings["FedAvg"], rounds, lambda *_: None),
    )
    hits = (task.hits(one.arrays.to_numpy_ndarrays()[0]) for one in results)
    recalls = [one[task.test_y == RARE].mean() for one in hits]
    return [counts[slowest].sum() / counts.sum(), counts[fastest].sum() / counts.sum(), *recalls]


def shares(pool: ProcessPoolExecutor, num_seeds: int) -> None:
    """Print the shares and the recalls."""
    table = Table("network", "slowest tenth", "fastest tenth", "ratio", "recall", "FedAvg's recall")
    for preset in PRESETS:
        found = pool.map(partial(shares_and_recalls, preset), range(num_seeds))
        slow, fast, recall, theirs = (fmean(one) for one in zip(*found, strict=True))
        ratio = f"{max(slow / fast, fast / slow):.2f}"
        table.add_row(preset, f"{slow:.1%}", f"{fast:.1%}", ratio, f"{recall:.1%}", f"{theirs:.1%}")
    Console(width=150).print(table)


def parts_s(preset: str, rounds: int, seed: int) -> list[float]:
    """Return the seconds of rounds 1 to 3, of the others, of the final mean, and of outages."""
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    task, setting = Task("digits", seed), SETTINGS["digits", 10.0]["for_devices"]
    net = network(preset, 4 * task.size, 10.0, 100, seed)
    total = without_server("for_devices", task, net, setting, rounds).simulated_seconds
    with TemporaryDirectory() as folder:
        strategy = Teleportation.for_devices(fraction_evaluate=0.0, seed=seed, folder=folder)
        online = replace(net, availability=None)
        with InProcessGrid(task.app(setting.rate), NODES, network=online, progress=False) as grid:
            end = strategy.start(grid, task.initial(), rounds).simulated_seconds
        ends = [row.simulated_seconds for row in read_run(folder).rounds]
    return [ends[2], ends[-2] - ends[2], end - ends[-2], total - end]


def parts(pool: ProcessPoolExecutor, num_seeds: int) -> None:
    """Print where the time goes with 10 MB, in the rounds that the race on digits needs."""
    table = Table("network", "rounds 1 to 3", "later rounds", "last round and mean", "outages")
    for preset, rounds in (("home", 21), ("mobile", 26)):
        found = pool.map(partial(parts_s, preset, rounds), range(num_seeds))
        table.add_row(preset, *(f"{fmean(one):.0f} s" for one in zip(*found, strict=True)))
    Console().print(table)


def main() -> None:
    """Run what the flags ask for."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tasks", nargs="+", choices=TARGETS, default=list(TARGETS))
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--tune", action="store_true")
    parser.add_argument("--shares", action="store_true")
    parser.add_argument("--parts", action="store_true", help="where the time goes with 10 MB")
    parser.add_argument("--quick", action="store_true", help="digits with one seed")
    options = parser.parse_args()
    tasks, num_seeds = (["digits"], 1) if options.quick else (options.tasks, options.seeds)
    with ProcessPoolExecutor() as pool:
        if options.tune:
            list(pool.map(tuned, product(tasks, SERVER_MBITS, METHODS)))
            return
        show = shares if options.shares else parts if options.parts else partial(race, tasks=tasks)
        show(pool, num_seeds)


if __name__ == "__main__":
    main()
