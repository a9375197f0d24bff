"""Race examples/fashion_mnist, a ResNet-18 of 45 MB, with and without a server.

    python benchmarks/real_race.py [--data FOLDER] [--folder runs/real-race] [--quick]
    sudo python benchmarks/real_race.py --real [--data FOLDER] [--logs FOLDER] [--quick]

benchmarks/README.md has the method. ``--data`` has the four files of Fashion-MNIST, by default
those of Debian's dataset-fashion-mnist. The race takes hours, on one core. Start the command once
for each core, and the processes share the work; each needs about 5 GB of memory.

The folder has a line for each finished training in ``curves.jsonl``, for each measured CPU time in
``costs.jsonl``, and for each run on the clock in ``clocks.jsonl``. A later call runs only what is
missing there. So delete a file if its part has changed: the app or an algorithm, the speed of a
deployment, or the simulated clock.

``--real`` times rounds on twelve real sites: the original, its two steps with and without masks,
and a tuned FedAvgM that compresses its transfers. ``--quick`` only checks the script: with three
sites, one seed and a target that any model reaches, or with the original and its first step on
three real sites.
"""

from __future__ import annotations

import argparse
import ctypes
import logging
import os
import platform
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from math import inf
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np
from rich.console import Console
from rich.table import Table

from common import fashion_sites
from common.fashion_app import (
    CONVERTED,
    STEP_S,
    STEPS,
    WITH_SERVER,
    ConvertedApp,
    Recipe,
    sent_bytes,
    trained_part,
)
from common.journal import Journal, work_through
from common.race_cases import unequal_mbits
from flwr_gossip.server_free.simulation import Network
from harness.local_processes import private_folder
from support.machines import as_script

DATA = Path("/usr/share/datasets/fashion-mnist")
LINKS = ("equal", "unequal")
TUNING_SEED = 100
PROBE = 4
"""The evaluations after which a clock may be extrapolated, if its last two steps were equal."""


def gossip(rate: float, steps: int, period: int) -> Recipe:
    """Return Gossip with momentum, without a codec."""
    options = f"average_every={period}, evaluate_every={period}, momentum=0.6"
    line = f'Gossip("one-peer-exponential", strategy=strategy, {options})'
    return Recipe(line, rate=rate, steps=steps)


def teleportation(rate: float, steps: int, active: int, momentum: float) -> Recipe:
    """Return Teleportation with a mean and an evaluation in every third round."""
    options = f'average_every=3, evaluate_every=3, momentum={momentum}, seed=config["seed"]'
    line = f'Teleportation({active}, "one-peer-exponential", strategy=strategy, {options})'
    return Recipe(line, rate=rate, steps=steps, sampled=active)


def fedavgm(rate: float, steps: int, sampled: int, momentum: float) -> Recipe:
    """Return a server that samples so many sites."""
    options = f"min_train_nodes={sampled}, fraction_evaluate=0.0, server_momentum={momentum}"
    strategy = f"FedAvgM(fraction_train=1e-9, {options})"
    return Recipe(WITH_SERVER, strategy, rate, steps, sampled, momentum)


@dataclass(frozen=True)
class Method:
    """A row of the table. It uses the best of its recipes, tuned without the further fields.

    ``line`` replaces that of the recipe.
    """

    label: str
    recipes: tuple[Recipe, ...]
    in_bf16: bool = False
    server_mbits: float = 100.0
    line: str = ""


ORIGINAL = Method("FedAvg, the original", (Recipe(WITH_SERVER),))
DEFAULT, ROUNDED, THIRD_STEP = (Method(label, (recipe,)) for label, recipe in STEPS.items())
GOSSIP = Method(
    "Gossip without bf16",
    (gossip(0.15, 4, 3), gossip(0.15, 8, 3), gossip(0.08, 8, 3), gossip(0.15, 8, 2)),
)
TELEPORTATION = Method(
    "Teleportation",
    (
        teleportation(0.15, 8, 3, 0.6),
        teleportation(0.08, 12, 3, 0.6),
        teleportation(0.15, 12, 3, 0.0),
        teleportation(0.15, 8, 4, 0.3),
    ),
)
FEDAVGM = Method(
    "FedAvgM, sampling",
    (
        fedavgm(0.15, 12, 2, 0.6),
        fedavgm(0.08, 24, 2, 0.6),
        fedavgm(0.08, 24, 2, 0.3),
        fedavgm(0.15, 16, 3, 0.6),
    ),
)
METHODS = (
    ORIGINAL,
    DEFAULT,
    ROUNDED,
    THIRD_STEP,
    GOSSIP,
    TELEPORTATION,
    FEDAVGM,
    replace(FEDAVGM, label="FedAvgM, serverless with update:int8", line=ROUNDED.recipes[0].line),
    replace(FEDAVGM, label="FedAvgM with bf16", in_bf16=True),
    replace(FEDAVGM, label="FedAvgM with 1 Gbit/s", server_mbits=1000.0),
    replace(ORIGINAL, label="FedAvg with 1 Gbit/s", server_mbits=1000.0),
)
WITH_MORE_SEEDS = (ORIGINAL, DEFAULT, ROUNDED, GOSSIP, FEDAVGM)
SEEDS, MORE_SEEDS = range(1, 6), range(1, 16)
RATIOS = ((ORIGINAL, DEFAULT), (ORIGINAL, ROUNDED), (FEDAVGM, ROUNDED), (FEDAVGM, GOSSIP))
"""The report divides the time of the first method by that of the second."""
COMPRESSING = "FedAvgM, sampling and compressing"
ON_REAL_SITES = {
    ORIGINAL.label: ORIGINAL.recipes[0],
    DEFAULT.label: DEFAULT.recipes[0],
    ROUNDED.label: ROUNDED.recipes[0],
    "1. without masks": Recipe("serverless(strategy, secure=False)"),
    "2. without masks": Recipe('serverless(strategy, codec="update:int8", secure=False)'),
    # The best one in the simulated race.
    COMPRESSING: replace(FEDAVGM.recipes[2], compresses=True),
}


@dataclass(frozen=True)
class Rules:
    """The conditions that all methods share."""

    sites: int = 12
    target: float = 0.75
    most_rounds: int = 30
    test_images: int = 2000


@dataclass(frozen=True)
class Arrival:
    """The rounds, simulated seconds and bytes until the target; infinite if it was missed."""

    best_accuracy: float
    rounds: float = inf
    seconds: float = inf
    sent: float = inf


class Charges(NamedTuple):
    """The CPU seconds for transfers and codecs, in each local update and in each round."""

    site_s: float = 0.0
    server_s: float = 0.0


NO_CHARGES = Charges()


def candidates(methods: Iterable[Method]) -> list[Recipe]:
    """Return the recipes of the methods that have a choice, each once."""
    choices = dict.fromkeys(method.recipes for method in methods if len(method.recipes) > 1)
    return [recipe for recipes in choices for recipe in recipes]


def network(
    recipe: Recipe, links: str, server_mbits: float, sites: int, seed: int, site_cpu_s: float
) -> Network:
    """Return the links, which are drawn as in race.py if they are unequal."""
    up = down = 100.0
    if links == "unequal":
        up, down = unequal_mbits(np.random.default_rng([seed, 7]), sites)
    # Flower's arrays have no bfloat16, so such a server sends float32 at twice the rate.
    mbit = 250_000 if recipe.in_bf16 else 125_000
    return Network.sites(
        compute_s=recipe.steps * STEP_S + site_cpu_s,
        upload_bytes_per_s=up * mbit,
        download_bytes_per_s=down * mbit,
        server_bytes_per_s=server_mbits * mbit,
    )


class Race:
    """Trains for the rounds that a method needs, and then times so many without training."""

    def __init__(self, app: ConvertedApp, rules: Rules, folder: Path) -> None:
        self.app = app
        self.rules = rules
        self.curves = Journal(folder / "curves.jsonl")
        self.costs = Journal(folder / "costs.jsonl")
        self.clocks = Journal(folder / "clocks.jsonl")

    def run(self, seeds: Mapping[Method, Sequence[int]]) -> None:
        """Do all that is missing in the files, or wait until other processes have."""
        tasks = [partial(self.arrival, recipe, TUNING_SEED) for recipe in candidates(seeds)]
        for method in seeds:
            tasks += [
                partial(self.result, method, seed, links)
                for seed in seeds[method]
                for links in LINKS
            ]
        work_through(tasks)

    def best(self, method: Method) -> Recipe:
        """Return the fastest recipe on the tuning seed; if all miss, the most accurate one."""

        def rank(recipe: Recipe) -> tuple[float, float]:
            arrival = self.arrival(recipe, TUNING_SEED)
            return arrival.seconds, -arrival.best_accuracy

        return min(method.recipes, key=rank) if len(method.recipes) > 1 else method.recipes[0]

    def recipe(self, method: Method) -> Recipe:
        """Return the best recipe, with the method's changes."""
        best = self.best(method)
        return replace(best, in_bf16=method.in_bf16, line=method.line or best.line)

    def charges(self, recipe: Recipe) -> Charges:
        """Return the CPU time that a deployment of the recipe takes beside the training."""
        recipe = replace(recipe, in_bf16=False)  # it moves half the bytes, but has to round them
        sites = self.rules.sites

        def measure() -> Charges:
            times = fashion_sites.cpu_costs(self.app, recipe, sites)
            return Charges(times.sites_cpu_s / (recipe.sampled or sites), times.server_cpu_s)

        return Charges(*self.costs.once({**asdict(recipe), "sites": sites}, measure))

    def result(self, method: Method, seed: int, links: str) -> Arrival:
        """Return the arrival of a method, including its CPU time."""
        recipe = self.recipe(method)
        return self.arrival(recipe, seed, links, method.server_mbits, self.charges(recipe))

    def arrival(
        self,
        recipe: Recipe,
        seed: int,
        links: str = "equal",
        server_mbits: float = 100.0,
        charges: Charges = NO_CHARGES,
    ) -> Arrival:
        """Return the first evaluation that reaches the target."""
        curve = self._curve(recipe, seed)
        rounds, accuracy = curve[-1]
        if accuracy < self.rules.target:
            return Arrival(max(accuracy for _, accuracy in curve))
        if links == "equal" and not recipe.sampled:
            seed = 0  # nothing on this clock is random
        clock = partial(self._clock, recipe, seed, links, server_mbits, charges.site_s)
        seconds, sent = _last_reading(clock, [round for round, _ in curve], bool(recipe.sampled))
        return Arrival(accuracy, rounds, seconds + rounds * charges.server_s, sent)

    def _curve(self, recipe: Recipe, seed: int) -> list[tuple[int, float]]:
        if recipe.line == CONVERTED:  # it computes the same models as the original
            recipe = replace(recipe, line=WITH_SERVER)
        rules = self.rules

        def train() -> list[tuple[int, float]]:
            config = {
                "seed": seed,
                "num-server-rounds": rules.most_rounds,
                "test-images": rules.test_images,
            }
            curve = self.app.curve(recipe, rules.sites, config, rules.target)
            rounds, accuracy = curve[-1]
            print(f"Seed {seed}, {recipe}: {accuracy:.1%} in round {rounds}")
            return curve

        return self.curves.once({**asdict(recipe), **asdict(rules), "seed": seed}, train)

    def _clock(
        self,
        recipe: Recipe,
        seed: int,
        links: str,
        server_mbits: float,
        site_cpu_s: float,
        rounds: int,
    ) -> list[tuple[float, float]]:
        """Return the seconds and the bytes until each evaluation after the start."""
        sites = self.rules.sites
        where = {"links": links, "server_mbits": server_mbits, "sites": sites, "seed": seed}
        where["site_cpu_s"] = site_cpu_s

        def time() -> list[tuple[float, float]]:
            config = {"seed": seed, "num-server-rounds": rounds}
            run = self.app.simulate(recipe, sites, config, network(recipe, **where))
            share = 0.5 if recipe.in_bf16 else 1.0
            return [
                (row.simulated_seconds, share * sent_bytes(run, row.round))
                for row in run.server_evaluations
                if row.round
            ]

        return self.clocks.once({**asdict(recipe), **where, "rounds": rounds}, time)


def _last_reading(
    clock: Callable[[int], list[tuple[float, float]]], evaluated: Sequence[int], is_random: bool
) -> tuple[float, float]:
    """Return the seconds and the bytes until the last of the ``evaluated`` rounds."""
    if not is_random and len(evaluated) > PROBE:
        # Even without training, a round of twelve such models takes many CPU seconds.
        *_, first, second, third = np.array(clock(evaluated[PROBE - 1]))
        if np.allclose(third - second, second - first, rtol=0.01):
            return tuple(third + (len(evaluated) - PROBE) * (third - second))
    return clock(evaluated[-1])[-1]


def spread(values: Sequence[float], digits: int = 0) -> str:
    """Return the median and the range. A run that has missed the target counts as the largest."""
    middle, low, high = (
        "missed" if value == inf else f"{value:,.{digits}f}"
        for value in (median(values), min(values), max(values))
    )
    return f"{middle} ({low} to {high})"


def report(race: Race, seeds: Mapping[Method, Sequence[int]]) -> None:
    """Print the tuning, the charges, and a table and the ratios for each kind of links."""
    methods = list(seeds)
    chosen = [race.best(method) for method in methods]
    for recipe in candidates(methods):
        arrival = race.arrival(recipe, TUNING_SEED)
        word = "Chosen" if recipe in chosen else "Tried"
        print(f"{word}: {recipe}: {arrival.seconds:.0f} s, {arrival.best_accuracy:.1%}")
    for method in methods:
        site_s, server_s = race.charges(race.recipe(method))
        print(f"CPU s of {method.label}: {site_s:.2f} at a site, {server_s:.2f} at the server")
    for links in LINKS:
        title = f"{race.rules.sites} sites, {links} links, to {race.rules.target:.0%}"
        columns = ("method", "rounds", "simulated seconds", "s per round", "GB", "missed", "seeds")
        table = Table(*columns, title=title)
        table.caption = "medians and ranges"
        seconds = {}
        for method in methods:
            runs = [race.result(method, seed, links) for seed in seeds[method]]
            seconds[method.label] = [run.seconds for run in runs]
            table.add_row(
                method.label,
                spread([run.rounds for run in runs]),
                spread(seconds[method.label]),
                spread([run.seconds / run.rounds if run.rounds < inf else inf for run in runs], 1),
                spread([run.sent / 1e9 for run in runs], 1),
                str(seconds[method.label].count(inf)),
                str(len(runs)),
            )
        Console(width=150).print(table)
        for slow, fast in RATIOS:
            theirs, ours = median(seconds[slow.label]), median(seconds[fast.label])
            if inf in (theirs, ours):
                figure = "no ratio, since most runs of a side miss the target"
            else:
                figure = f"{theirs / ours:.2f}"
            print(f"{slow.label} over {fast.label}: {figure}")
    records = race.curves.records() + race.clocks.records()
    print(f"The runs in the folder took {sum(one['cpu_s'] for one in records):,.0f} CPU seconds.")


def race_on_real_sites(app: ConvertedApp, is_quick: bool, logs: Path | None) -> None:
    """Print the real rounds of each method, and how they compare with the original's."""
    recipes = dict(list(ON_REAL_SITES.items())[:2]) if is_quick else ON_REAL_SITES
    times = fashion_sites.compare(app, recipes, 3 if is_quick else Rules().sites, logs)
    original_s = times.pop(ORIGINAL.label).wall_s
    for label, real in times.items():
        print(f"A real round of the original over {label}: {original_s / real.wall_s:.2f}")


def keep_freed_memory() -> None:
    """Let glibc reuse large blocks. Getting them from the kernel takes a third of the time."""
    trim_threshold, mmap_max = -1, -4  # as in malloc.h
    if platform.libc_ver()[0] == "glibc":
        libc = ctypes.CDLL(None)
        libc.mallopt(mmap_max, 0)
        libc.mallopt(trim_threshold, 2**31 - 1)


def main() -> None:
    """Run the race, or the real sites."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data", type=Path, default=DATA, help="the folder of Fashion-MNIST")
    parser.add_argument("--folder", type=Path, default=Path("runs/real-race"), help="for results")
    parser.add_argument("--seeds", nargs="+", type=int, help="for all methods, instead of 5 or 15")
    parser.add_argument("--real", action="store_true", help="compare real sites with the clock")
    parser.add_argument("--logs", type=Path, help="keep the logs of the real sites here")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    if not options.data.is_dir():
        parser.error(f"--data {options.data} is no folder; install dataset-fashion-mnist")
    if TUNING_SEED in (options.seeds or ()):
        parser.error(f"--seeds has {TUNING_SEED}, on which the methods are tuned")
    os.environ["OMP_NUM_THREADS"] = "1"  # torch's sums depend on the number of threads
    logging.getLogger("flwr").setLevel(logging.ERROR)
    sys.stdout.reconfigure(line_buffering=True)
    keep_freed_memory()
    with private_folder() as folder:
        app = ConvertedApp(folder, options.data)
        if options.real:
            race_on_real_sites(app, options.quick, options.logs)
            return
        rules = Rules()
        seeds = {
            method: options.seeds or (MORE_SEEDS if method in WITH_MORE_SEEDS else SEEDS)
            for method in METHODS
        }
        if options.quick:
            rules = Rules(sites=3, target=0.0, most_rounds=3, test_images=100)
            seeds = {
                replace(method, recipes=(replace(method.recipes[0], steps=1),)): seeds[method][:1]
                for method in METHODS
            }
        changes = app.update.values()
        share = sum(trained_part(one).size for one in changes) / sum(one.size for one in changes)
        size = sum(one.nbytes for one in changes)
        print(f"The model has {size / 1e6:.1f} MB, of which {1 - share:.0%} meet only padding.")
        race = Race(app, rules, options.folder)
        race.run(seeds)
        report(race, seeds)


if __name__ == "__main__":
    with as_script():
        main()
