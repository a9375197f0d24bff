"""Race examples/fashion_mnist, a ResNet-18 of 45 MB, with and without a server.

    python benchmarks/real_race.py [--only TEXT ...] [--seeds N ...] [--quick]
    sudo python benchmarks/real_race.py --real [--sites N] [--rounds N] [--logs FOLDER] [the same]

benchmarks/README.md has the method. ``--data`` has the four files of Fashion-MNIST, by default
those of Debian's dataset-fashion-mnist. Both races take hours. ``--folder`` has a line for each
finished training in ``curves.jsonl``, for each run on the simulated clock in ``clocks.jsonl``, and
for each real run in ``real.jsonl``. A later call runs only what is missing there, so delete a file
if its part has changed.

Without ``--real``, the clock is simulated. Start that command once for each core, and the processes
share the work; each needs about 5 GB of memory. ``--real`` trains on real sockets, and needs an
idle machine. With ``--rounds``, it only times so many rounds. ``--quick`` only checks the script,
with three sites and a target that any model reaches.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from math import inf
from pathlib import Path
from statistics import median

import msgspec
import numpy as np
from rich.console import Console
from rich.table import Table

from common import fashion_sites
from common.fashion_app import CONVERTED, INT4, INT8, STEP_S, WITH_SERVER, ConvertedApp, Recipe
from common.fashion_curves import Curves, Rules, add_options, converted_app
from common.fashion_sites import MBITS, RealRun
from common.fashion_tuning import STAGES, Setting, fedavgm, masked, sparse
from common.journal import Journal, work_through
from common.race_cases import unequal_mbits
from flwr_gossip.server_free.simulation import Network
from support.machines import as_script

ORIGINAL, SERVER = "FedAvg, the original", "FedAvgM, tuned"
METHODS = {
    ORIGINAL: Recipe(WITH_SERVER),
    "1. serverless": Recipe(CONVERTED),
    "2. with update:int8": Recipe(INT8),
    SERVER: fedavgm(Setting(24, 0.08, 0.3, sampled=2)),
    "serverless, tuned": masked(CONVERTED, Setting(16, 0.08, 0.3)),
    "update:int8, tuned": masked(INT8, Setting(16, 0.08, 0.3)),
    "update:int4, tuned": masked(INT4, Setting(16, 0.08, 0.3)),
    "Gossip, tuned": sparse(Setting(8, 0.15, 0.6, period=3)),
    "Teleportation, tuned": sparse(Setting(16, 0.08, 0.6, sampled=3, period=3)),
}
"""Only the settings of FedAvgM and Gossip come from a search, among four settings each. The others
are estimates, so put in the winners of tune_real_race.py before publishing a race."""
LINKS = ("equal", "unequal", "fast server")
SIMULATED_SEEDS, REAL_SEEDS = range(1, 8), range(1, 4)
TIMED_EVALUATIONS = 3


def network(recipe: Recipe, links: str, sites: int, seed: int) -> Network:
    """Return the links, which are drawn as in race.py if they are unequal."""
    up = down = MBITS
    if links == "unequal":
        up, down = unequal_mbits(np.random.default_rng([seed, 7]), sites)
    # Flower's arrays have no codec, so a server that compresses sends float32 at a higher rate.
    mbit = 125_000 * (8 / 3 if recipe.compresses else 1)
    return Network.sites(
        compute_s=recipe.steps * STEP_S,
        upload_bytes_per_s=up * mbit,
        download_bytes_per_s=down * mbit,
        server_bytes_per_s=(1000 if links == "fast server" else MBITS) * mbit,
    )


class Race:
    """Runs each training, each simulated clock and each real deployment once."""

    def __init__(self, app: ConvertedApp, rules: Rules, folder: Path) -> None:
        self.app = app
        self.rules = rules
        self._curves = Curves(app, rules, folder)
        self._clocks = Journal(folder / "clocks.jsonl")
        self._real = Journal(folder / "real.jsonl")

    def rounds(self, recipe: Recipe, seed: int) -> float:
        """Return the rounds until the target in a simulation; infinite if it was missed."""
        rounds, has_arrived = self._curves.rounds(recipe, seed)
        return rounds if has_arrived else inf

    def simulated_round_s(self, recipe: Recipe, links: str, seed: int) -> float:
        """Return the mean time of a round between evaluations, which leaves out the start."""
        sites = self.rules.sites
        if links != "unequal":
            seed = 0  # the clock hardly depends on it

        def time() -> float:
            # The last round has other costs.
            config = {"seed": seed, "num-server-rounds": (TIMED_EVALUATIONS + 1) * recipe.period}
            run = self.app.simulate(recipe, sites, config, network(recipe, links, sites, seed))
            first, *_, last, _ = (row for row in run.server_evaluations if row.round)
            return (last.simulated_seconds - first.simulated_seconds) / (last.round - first.round)

        job = {**asdict(recipe), "links": links, "sites": sites, "seed": seed}
        return self._clocks.once(job, time)

    def simulated_s(self, recipe: Recipe, links: str, seed: int) -> float:
        """Return the simulated time until the target."""
        return self.rounds(recipe, seed) * self.simulated_round_s(recipe, links, seed)

    def real(self, recipe: Recipe, seed: int, logs: Path | None) -> RealRun:
        """Return a run on real sockets. Of the original, it has only two rounds."""
        rules, slowdown = self.rules, fashion_sites.sites_per_core(self.rules.sites)
        if recipe == METHODS[ORIGINAL]:  # its sites wait for the server's link, and not for a core
            rules, slowdown, seed = replace(rules, most_rounds=2), 1.0, REAL_SEEDS[0]

        def run() -> object:
            print(f"Seed {seed}, {recipe}, slowed {slowdown:g} times:")
            return asdict(fashion_sites.race(self.app, recipe, rules, seed, slowdown, logs))

        job = {**asdict(recipe), **asdict(rules), "seed": seed, "slowdown": slowdown}
        return msgspec.convert(self._real.once(job, run), RealRun)


def spread(values: Sequence[float], digits: int = 0) -> str:
    """Return the median and the range. A run that has missed the target counts as the largest."""
    middle, low, high = (
        "missed" if value == inf else f"{value:,.{digits}f}"
        for value in (median(values), min(values), max(values))
    )
    return middle if low == high else f"{middle} ({low} to {high})"


def print_ratios(seconds: Mapping[str, Sequence[float]]) -> None:
    """Print how many times as fast as each server the other methods are, by their medians."""
    medians = {label: median(values) for label, values in seconds.items()}
    servers = [label for label in (ORIGINAL, SERVER) if medians.get(label, inf) < inf]
    for server in servers:
        for label in (label for label in medians if label not in (ORIGINAL, SERVER)):
            print(f"{server} over {label}: {medians[server] / medians[label]:.2f}")


def simulate(race: Race, methods: Mapping[str, Recipe], seeds: Sequence[int]) -> None:
    """Print the rounds and the simulated seconds to the target."""
    recipes = methods.values()
    work_through(
        [partial(race.simulated_s, r, links, s) for s in seeds for r in recipes for links in LINKS]
    )
    title = f"simulated seconds to {race.rules.target:.0%}: medians and ranges"
    table = Table("method", "rounds", *LINKS, title=title)
    for label, recipe in methods.items():
        seconds = ([race.simulated_s(recipe, links, seed) for seed in seeds] for links in LINKS)
        rounds = [race.rounds(recipe, seed) for seed in seeds]
        table.add_row(label, spread(rounds), *map(spread, seconds))
    Console(width=150).print(table)
    print_ratios(
        {label: [race.simulated_s(r, "equal", s) for s in seeds] for label, r in methods.items()}
    )


def deploy(
    race: Race, methods: Mapping[str, Recipe], seeds: Sequence[int], logs: Path | None
) -> None:
    """Print the seconds on real sockets: to the target, or of the rounds if there is none."""
    runs: dict[str, list[RealRun]] = {label: [] for label in methods}
    for seed in seeds:
        for label, recipe in methods.items():
            runs[label].append(race.real(recipe, seed, logs and logs / f"{label} {seed}"))
    target, seconds = race.rules.target, {}
    columns = ("rounds", "seconds", "s per round", "simulated", "start", "CPU s per round", "busy")
    table = Table("method", *columns, title="real sockets: medians and ranges")
    table.caption = "The start is its wall time. CPU seconds are those of all sites; the server."
    for label, recipe in methods.items():
        last = [run.evaluations[-1] for run in runs[label]]
        rounds: list[float] = [one.round for one in last]
        if target > 1:
            seconds[label] = [run.round_s for run in runs[label]]
        elif label == ORIGINAL:
            rounds = [race.rounds(recipe, seed) for seed in seeds]
            seconds[label] = [count * runs[label][0].round_s for count in rounds]
        else:
            seconds[label] = [
                run.seconds if run.evaluations[-1].accuracy >= target else inf
                for run in runs[label]
            ]
        sites_s = median(one.times.sites_cpu_s / one.round for one in last)
        server_s = median(one.times.server_cpu_s / one.round for one in last)
        table.add_row(
            label,
            spread(rounds),
            spread(seconds[label]),
            spread([run.round_s for run in runs[label]], 1),
            f"{race.simulated_round_s(recipe, 'equal', 0):.1f}",
            spread([run.start_s for run in runs[label]]),
            f"{sites_s:.1f}; {server_s:.1f}",
            f"{median(one.times.busy for one in last):.0%}",
        )
    Console(width=170).print(table)
    print_ratios(seconds)


def main() -> None:
    """Run the race."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add_options(parser)
    parser.add_argument("--only", nargs="+", default=[""], help="methods with one of these texts")
    parser.add_argument("--seeds", nargs="+", type=int, help="instead of 1 to 7, or 1 to 3")
    parser.add_argument("--real", action="store_true", help="train on real sockets")
    parser.add_argument("--sites", type=int, default=Rules.sites)
    parser.add_argument("--rounds", type=int, help="time so many real rounds, without a target")
    parser.add_argument("--logs", type=Path, help="keep the logs of the real sites here")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    methods = {name: r for name, r in METHODS.items() if any(text in name for text in options.only)}
    if not methods:
        parser.error(f"--only {options.only} matches none of {list(METHODS)}")
    if tuned_on := set(options.seeds or ()).intersection(STAGES[-1][1]):
        parser.error(f"--seeds has {sorted(tuned_on)}, on which the methods are tuned")
    if options.rounds and not options.real:
        parser.error("--rounds needs --real")
    rules = Rules(sites=options.sites)
    seeds = options.seeds or (REAL_SEEDS if options.real else SIMULATED_SEEDS)
    if options.rounds:
        rules = replace(rules, target=inf, most_rounds=options.rounds)
    if options.quick:
        rules, seeds = Rules(sites=3, target=0.0, most_rounds=3, test_images=100), seeds[:1]
    with converted_app(parser, options) as app:
        race = Race(app, rules, options.folder)
        if options.real:
            deploy(race, methods, seeds, options.logs)
        else:
            simulate(race, methods, seeds)


if __name__ == "__main__":
    with as_script():
        main()
