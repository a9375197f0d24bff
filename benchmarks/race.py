"""Race Gossip with momentum against tuned servers, to the same accuracy.

    python benchmarks/race.py [equal unequal ...] [--plot docs/figures/race.png] [--quick]
    python benchmarks/race.py --tune|--estimate [equal unequal ...]
    python benchmarks/race.py --averages|--rare|--initial
    sudo python benchmarks/race.py --real [--open] [--quick] [--logs FOLDER]

docs/benchmarks.md has the results, and benchmarks/README.md the method. Each side gets the shortest
run whose final model has the target accuracy, so no time is rounded up to an evaluation. A copy of
the rounds in numpy finds that length. For Gossip and FedAvgM, the time and the accuracy then come
from a run of ``common/race_app``; FedBuff is only computed. On phones, outages change the models:
there, FedAvgM's length comes from a run that evaluates in each round, and Gossip may end below the
target, so that its time is a lower bound.

``--tune`` searches from the stored settings, and its results belong in ``SETTINGS``.
``--estimate`` is much cheaper, but its times for Gossip are rough unless all links are equal.
``--quick`` takes one seed and the first case, or two rounds on real sites.
The script exits with 1 if the app and its copy in numpy disagree.
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import islice, product
from pathlib import Path
from statistics import median, median_low

import numpy as np

from common import race_sites
from common.race_app.race_app.task import EVALUATIONS, Setting, Trial
from common.race_cases import CASES, MODEL_BYTES, RARE, Case, Outcome, simulate, task_of
from common.race_computed import IDLE, compute, gossip_means, transfer_costs
from common.race_tuning import tune
from support.machines import as_script

SIDES = ("FedAvgM", "Gossip", "FedBuff (computed)")
SEEDS = range(7100, 7140)
"""Those of the race. With only ten, a speedup is uncertain by a fifth."""
SETTINGS = {
    "equal": (
        Setting(0.1, 12, 0.3, 2, 2.0, 0.7),
        Setting(0.56, 5, 0.6),
        Setting(0.28, 8, 0.0, 4, 0.5, 0.9, 1),
    ),
    "unequal": (
        Setting(0.14, 5, 0.3, 3, 2.0, 0.7),
        Setting(0.56, 5, 0.6),
        Setting(0.2, 12, 0.0, 4, 0.5, 0.9, 1),
    ),
    "straggler": (
        Setting(0.1, 12, 0.3, 2, 2.0, 0.7),
        Setting(0.8, 1, 0.5),
        Setting(0.28, 8, 0.0, 4, 0.5, 0.9, 1),
    ),
    "deadline": (
        Setting(0.1, 12, 0.5, 2, 1.4, 0.8),
        Setting(0.56, 8, 0.6),
        Setting(0.2, 8, 0.0, 3, 0.5, 0.9, 1),
    ),
    "16-sites": (Setting(0.14, 12, 0.3, 2, 2.0, 0.7), Setting(0.56, 8, 0.6)),
    "8-sites": (Setting(0.28, 12, 0.5, 2, 1.4, 0.7), Setting(0.56, 12, 0.6)),
    "low-target": (Setting(0.14, 8, 0.3, 2, 1.4, 0.7), Setting(0.56, 12, 0.3)),
    "iid": (Setting(0.4, 8, 0.3, 2, 1.4, 0.7), Setting(0.56, 8, 0.3)),
    "fast-server": (Setting(0.28, 5, 0.7, 10, 2.0, 0.7), Setting(0.56, 5, 0.6)),
    "relay": (Setting(0.1, 12, 0.3, 2, 2.0, 0.7), Setting(0.4, 18, 0.5)),
    "phones": (Setting(0.28, 5, 0.6, 20, 2.0, 0.5), Setting(0.4, 18, 0.5)),
}
"""In the order of ``SIDES``. Only the main cases have FedBuff."""


def arrival(case: Case, setting: Setting, seed: int) -> Outcome:
    """Return the shortest run that ends at the target, except for Gossip on phones."""
    computed = compute(case, setting, seed)
    rounds = computed.rounds
    if setting.buffer or not rounds:
        return computed
    if case.has_phones and setting.sampled:
        curve = simulate(case, setting, seed, 4 * rounds, evaluations=4 * rounds).curve
        rounds = next((at for at, (_, accuracy) in enumerate(curve) if accuracy >= case.target), 0)
        if not rounds:
            return Outcome.missed(curve)
    outcome = simulate(case, setting, seed, rounds)
    if outcome.accuracy < case.target and (setting.sampled or not case.has_phones):
        sys.exit(
            f"With seed {seed}, {setting} should reach {case.target:.0%}, but the app does not."
        )
    return outcome


def median_s(runs: Sequence[Outcome]) -> float:
    """Return the median time, in which a run that misses the target counts as the slowest."""
    return median(run.seconds for run in runs)


def race(name: str, seeds: Sequence[int], is_computed: bool) -> dict[str, list[Outcome]]:
    """Print a simulated case, and return each side's runs."""
    case = CASES[name]
    print(f"{name}{' (all computed)' if is_computed else ''}: {case}")
    finish = compute if is_computed else arrival
    outcomes = {}
    for side, setting in zip(SIDES, SETTINGS[name], strict=False):
        runs = outcomes[side] = [finish(case, setting, seed) for seed in seeds]
        print(f"  {side}:", ", ".join(f"{run.accuracy:.1%} at {run.seconds:.0f} s" for run in runs))
        rounds = median_low(run.rounds for run in runs)
        print(f"    medians: {median_s(runs):.0f} s, {rounds} rounds")
        if not (is_computed or setting.buffer):
            total, server = np.nanmedian([(run.total, run.through_server) for run in runs], 0)
            print(f"    {total:.0f} models sent, {server:.0f} by server or relay")
    for side, runs in outcomes.items():
        if side != "Gossip":
            ratio = median_s(runs) / median_s(outcomes["Gossip"])
            pairs = zip(outcomes["Gossip"], runs, strict=True)
            wins = sum(ours.seconds < theirs.seconds for ours, theirs in pairs)
            print(f"  {side} over Gossip: {ratio:.2f}; Gossip leads on {wins} of {len(runs)} seeds")
    return outcomes


def plot(races: dict[str, dict[str, list[Outcome]]], file: Path) -> None:
    """Draw the times of the first two cases: a bar for the median, and a dot for each seed."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3.4), layout="constrained")
    panels = figure.subplots(min(2, len(races)), sharex=True, squeeze=False).flat
    for axes, name in zip(panels, races, strict=False):
        for side, runs in sorted(races[name].items()):
            label = f"{side}: {median_s(runs):,.0f} s"
            axes.barh(label, median_s(runs), color="#56B4E9" if side == "Gossip" else "silver")
            axes.plot([run.seconds for run in runs], [label] * len(runs), "k.", ms=4)
        axes.set_title(f"{CASES[name].sites} sites, {name}", loc="left")
        axes.spines[["top", "right"]].set_visible(False)
    axes.set_xlabel("simulated seconds to the target (bars: medians, dots: seeds)")
    figure.savefig(file, dpi=110)


def averages(seeds: Sequence[int]) -> None:
    """Print what evaluated averages cost on unequal sites and on phones."""
    unequal = replace(CASES["unequal"], step_s=0.0)
    phones = replace(CASES["phones"], step_s=SETTINGS["phones"][1].steps)
    rows = []
    for seed in seeds:
        one, four = (simulate(unequal, IDLE, seed, rounds).seconds for rounds in (1, 4))
        each, last = (
            simulate(phones, IDLE, seed, 10, average_every=2, evaluate_every=period).seconds
            for period in (2, 10)
        )
        rows.append(((four - one) / 3, each, last))
        print(f"seed {seed}: unequal sites {rows[-1][0]:.0f} s; phones {each:.0f} s / {last:.0f} s")
    average_s, each, last = zip(*rows, strict=True)
    print(f"Seconds of an evaluated average on unequal sites: {median(average_s):.1f}")
    slowest = [np.min(unequal.network(seed).rates(np.arange(unequal.sites)), 1) for seed in seeds]
    up_s, down_s = np.median(MODEL_BYTES / np.array(slowest), 0)
    print(
        f"  The slowest links need {up_s:.1f} s up and {down_s:.1f} s down for a model (computed)."
    )
    print(f"Phones, five evaluations over one: {sum(each) / sum(last):.2f}")


def rare_classes(seeds: Sequence[int]) -> None:
    """Print Gossip's computed accuracy if only the straggler has some classes."""
    setting, rounds = SETTINGS["deadline"][1], 30
    mixings = (("equal", rounds // EVALUATIONS), ("equal", 1), ("examples", 1))
    for name, (weighting, period) in product(("straggler", "deadline"), mixings):
        case = replace(CASES[name], has_rare_classes=True)
        rows = []
        for seed in seeds:
            *_, model = islice(gossip_means(case, setting, seed, period, weighting), rounds)
            task = task_of(case, seed)
            if not np.isfinite(model).all():
                print(f"Seed {seed} diverges in the next row.")
            is_rare = np.isin(task.test_y, RARE)
            rows.append([task.accuracy(model, is_rare), task.accuracy(model, ~is_rare)])
        rare, others = np.median(rows, 0)
        print(
            f"{rounds} rounds, {name}, {weighting=}, average_every={period}: "
            f"{rare:.1%} on its classes ({min(rows)[0]:.0%} to {max(rows)[0]:.0%}), "
            f"{others:.1%} on the others (computed)"
        )


def real_race(seeds: Sequence[int], is_quick: bool, is_open: bool, logs: Path | None) -> None:
    """Print the race on real sites."""
    case = CASES["16-sites"]
    runners = (
        race_sites.with_server,
        partial(race_sites.without_server, is_open=is_open, logs=logs),
    )
    medians = []
    # Gossip comes first, since a small machine is more likely to fail at its deployment.
    for side, setting, runner in reversed(
        [*zip(SIDES, SETTINGS["16-sites"], runners, strict=False)]
    ):
        simulated = [
            simulate(case, setting, seed, 2) if is_quick else arrival(case, setting, seed)
            for seed in seeds
        ]
        if not all(run.rounds for run in simulated):
            print(f"No race: {side} misses the target with one of the seeds {list(seeds)}.")
            return
        trials = [
            Trial(
                task_of(case, seed), setting, run.rounds, race_sites.MODEL_BYTES, race_sites.STEP_S
            )
            for seed, run in zip(seeds, simulated, strict=True)
        ]
        print(f"{side}: running {[trial.rounds for trial in trials]} rounds")
        rows = []
        with closing(runner(trials)) as timings:
            for seed, run, timing in zip(seeds, simulated, timings, strict=True):
                print(
                    f"{side}, seed {seed}: {timing.accuracy:.1%} after {timing.seconds:.0f} s, "
                    f"of which start {timing.start_s:.0f} s; "
                    f"simulated {run.seconds * race_sites.STEP_S:.0f} s"
                )
                if timing.accuracy != run.accuracy:
                    sys.exit(f"The same run ends at {run.accuracy:.1%} in the simulation.")
                rows.append((timing.seconds, timing.seconds - timing.start_s))
        medians.append(np.median(rows, 0))
    for word, ours, theirs in zip(("With", "Without"), *medians, strict=True):
        print(f"{word} the start: {theirs:.0f} s / {ours:.0f} s = {theirs / ours:.2f}")


def main() -> None:
    """Run one mode."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("cases", nargs="*", help=f"by default the first two: {', '.join(CASES)}")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--tune", action="store_true", help="search for better settings")
    modes.add_argument("--estimate", action="store_true", help="only compute the times")
    modes.add_argument("--averages", action="store_true", help="time evaluated averages")
    modes.add_argument("--rare", action="store_true", help="give only the straggler two classes")
    modes.add_argument("--initial", action="store_true", help="time the initial model")
    modes.add_argument("--real", action="store_true", help="race on 16 real sites")
    modes.add_argument("--plot", type=Path, help="draw the first two cases into this file")
    parser.add_argument("--seeds", nargs="+", type=int, help="by default 40 seeds in the race")
    parser.add_argument("--open", action="store_true", help="real sites have open ports, no NAT")
    parser.add_argument("--logs", type=Path, help="keep the logs of Gossip's real sites here")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    names = options.cases or (["equal"] if options.quick else ["equal", "unequal"])
    if unknown := set(names) - set(CASES):
        parser.error(f"unknown cases {sorted(unknown)}; choose from {', '.join(CASES)}")
    usual = range(3) if options.real else range(10) if options.averages or options.rare else SEEDS
    seeds = options.seeds or (range(1) if options.quick else usual)
    logging.getLogger("flwr").setLevel(logging.ERROR)
    os.environ.update(FLWR_GOSSIP_RUNS="", OMP_NUM_THREADS="1")
    sys.stdout.reconfigure(line_buffering=True)
    if options.real:
        real_race(seeds, options.quick, options.open, options.logs)
    elif options.averages:
        averages(seeds)
    elif options.rare:
        rare_classes(seeds)
    elif options.initial:
        case = CASES["equal"]
        transfers = transfer_costs(case)[0] / (8 * case.model_mb / case.server_mbits)
        print(f"Transfers that the initial model takes: {transfers:.1f}")
    elif options.tune:
        for name in names:
            for side, setting in zip(SIDES, SETTINGS[name], strict=False):
                print(f"{name}, {side}:")
                tune(CASES[name], setting)
    else:
        races = {name: race(name, seeds, options.estimate) for name in names}
        for name in ("straggler", "deadline"):
            if {name, "equal"} <= set(races):
                ratio = median_s(races[name]["Gossip"]) / median_s(races["equal"]["Gossip"])
                print(f"Gossip, {name} over equal: {ratio:.2f}")
        if options.plot:
            plot(races, options.plot)


if __name__ == "__main__":
    with as_script():
        main()
