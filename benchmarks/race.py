"""Race Gossip with momentum against a tuned FedAvgM, to the same accuracy.

    python benchmarks/race.py [equal iid ...] [--plot docs/figures/race.png] [--quick]
    python benchmarks/race.py --tune|--estimate [equal iid ...]
    python benchmarks/race.py --initial
    sudo python benchmarks/race.py --real [--quick]

Both sides run ``common/race_app``; docs/benchmarks.md has the results, and benchmarks/README.md the
method. Each gets the shortest run whose final model has the target accuracy, so no time is rounded
up to an evaluation. A copy of the rounds in numpy finds that length. The time and the accuracy then
come from a run of the app. On phones, outages change the models: there, FedAvgM's length comes from
a run that evaluates in each round, and Gossip may end below the target, so that its time is a lower
bound.

``--tune`` searches from the stored settings and ``MORE_STARTS``; the fastest of its results belongs
in ``SETTINGS``. ``--initial`` shows how much longer Gossip's first round takes than a later one.
``--quick`` takes one seed and the first case, or two rounds on real sites.
Exits with 1 if an aim is missed.
"""

from __future__ import annotations

import argparse
import logging
import math
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from common import race_sites
from common.race_app.race_app.task import Setting, Trial
from common.race_cases import CASES, Case, Outcome, simulate
from common.race_tuning import MOST_ROUNDS, needed_rounds, time_parts, transfer_costs, tune
from support.machines import as_script

SIMULATED_AIM = 3.0
REAL_AIM = 2.0
INITIAL_AIM = 7.0
SIDES = ("FedAvgM", "Gossip")
SETTINGS = {
    "equal": (Setting(0.1, 12, 0.3, 2, 2.0, 0.7), Setting(0.56, 5, 0.6)),
    "8-sites": (Setting(0.28, 12, 0.5, 2, 1.4, 0.7), Setting(0.56, 12, 0.6)),
    "low-target": (Setting(0.14, 8, 0.3, 2, 1.4, 0.7), Setting(0.56, 12, 0.3)),
    "iid": (Setting(0.4, 8, 0.3, 2, 1.4, 0.7), Setting(0.56, 8, 0.3)),
    "fast-server": (Setting(0.28, 5, 0.7, 10, 2.0, 0.7), Setting(0.56, 5, 0.6)),
    "relay": (Setting(0.1, 12, 0.3, 2, 2.0, 0.7), Setting(0.4, 18, 0.5)),
    "phones": (Setting(0.28, 5, 0.6, 20, 2.0, 0.5), Setting(0.4, 18, 0.5)),
}
MORE_STARTS = {
    "FedAvgM": [Setting(0.2, 8, 0.3, 1, 1.0, 0.9), Setting(0.28, 12, 0.5, 4, 2.0, 0.7)],
    "Gossip": [Setting(0.4, 2, 0.8)],
}
"""A search can end in a local optimum, so the cases with an aim also start from these."""


def rounds_to_target(case: Case, setting: Setting, seed: int) -> int:
    """Return the rounds that a side needs if no site is offline."""
    rounds = needed_rounds(case, setting, seed)
    if rounds is None:
        sys.exit(f"With seed {seed}, {setting} misses {case.target:.0%} in {MOST_ROUNDS} rounds.")
    return rounds


def arrival(case: Case, setting: Setting, seed: int) -> Outcome:
    """Return the shortest simulated run that ends at the target, except for Gossip on phones."""
    needed = rounds_to_target(case, setting, seed)
    lengths: Sequence[int] = [needed]
    if case.has_phones and setting.sampled:
        curve = simulate(case, setting, seed, 4 * needed, evaluations=4 * needed).curve
        lengths = [rounds for rounds, (_, accuracy) in enumerate(curve) if accuracy >= case.target]
    elif case.has_phones:
        return simulate(case, setting, seed, needed)
    for rounds in lengths:
        outcome = simulate(case, setting, seed, rounds)
        if outcome.accuracy >= case.target:
            return outcome
    sys.exit(f"With seed {seed}, {setting} reaches {case.target:.0%} in numpy, but not in the app.")


def race(name: str, seeds: Sequence[int], figure: Path | None) -> float:
    """Print a simulated case, and return FedAvgM's median time over Gossip's."""
    case = CASES[name]
    print(f"{name}: {case}", flush=True)
    outcomes = {}
    for side, setting in zip(SIDES, SETTINGS[name], strict=True):
        runs = outcomes[side] = [arrival(case, setting, seed) for seed in seeds]
        middle = sorted(runs, key=lambda run: run.seconds)[len(runs) // 2]
        print(f"  {side}:", ", ".join(f"{run.accuracy:.1%} at {run.seconds:.0f} s" for run in runs))
        print(
            f"    median run: {middle.rounds} rounds, {len(middle.curve) - 1} evaluations, "
            f"{middle.total:.0f} models sent, {middle.through_server:.0f} by server or relay"
        )
        if not case.has_phones:  # their rounds differ too much
            parts = time_parts(case, setting, middle.rounds)
            print("    estimated:", ", ".join(f"{part} {parts[part]:.0f} s" for part in parts))
    theirs, ours = (median(run.seconds for run in outcomes[side]) for side in SIDES)
    print(f"  ratio: {theirs:.0f} s / {ours:.0f} s = {theirs / ours:.2f}", flush=True)
    if figure:
        plot(outcomes, case.target, figure)
    return theirs / ours


def estimate(name: str, seeds: Sequence[int]) -> None:
    """Print a case's median times as the tuning computes them, which is cheap for many seeds."""
    case = CASES[name]
    medians = []
    for setting in SETTINGS[name]:
        lengths = [needed_rounds(case, setting, seed) for seed in seeds]
        seconds = [
            sum(time_parts(case, setting, rounds).values()) if rounds else math.inf
            for rounds in lengths
        ]
        medians.append(median(seconds))
        print(f"  {min(seconds):.0f} to {max(seconds):.0f} s with {setting}")
    theirs, ours = medians
    print(f"{name}: {theirs:.0f} s / {ours:.0f} s = {theirs / ours:.2f}", flush=True)


def plot(outcomes: dict[str, list[Outcome]], target: float, file: Path) -> None:
    """Draw the accuracy of each run over time."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3.4), layout="constrained")
    axes = figure.subplots()
    axes.axhline(100 * target, color="gray", linestyle=":", label=f"target, {100 * target:.0f} %")
    for side, color, marker in zip(SIDES, ("#D55E00", "#0072B2"), "so", strict=True):
        for run in outcomes[side]:
            points = [(seconds, 100 * accuracy) for seconds, accuracy in run.curve]
            (line,) = axes.plot(*zip(*points, strict=True), color=color, marker=marker, ms=3, lw=1)
        line.set_label(f"{side}, median {median(run.seconds for run in outcomes[side]):,.0f} s")
    axes.set(xlabel="simulated seconds", ylabel="accuracy, %", xlim=(0, None), ylim=(0, 100))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="lower right", frameon=False)
    figure.savefig(file, dpi=110)


def real_race(seeds: Sequence[int], is_quick: bool) -> float:
    """Print the race on real sites, and return FedAvgM's median time over Gossip's."""
    case = CASES["8-sites"]
    runners = (race_sites.with_server, race_sites.without_server)
    medians = []
    for side, setting, runner in zip(SIDES, SETTINGS["8-sites"], runners, strict=True):
        trials = []
        for seed in seeds:
            rounds = 2 if is_quick else rounds_to_target(case, setting, seed)
            trials.append(
                Trial(case.task(seed), setting, rounds, race_sites.MODEL_BYTES, race_sites.STEP_S)
            )
        print(f"{side}: running {[trial.rounds for trial in trials]} rounds", flush=True)
        timings = list(runner(trials))
        for trial, timing in zip(trials, timings, strict=True):
            print(
                f"{side}, seed {trial.task.seed}: {timing.accuracy:.1%} after "
                f"{timing.seconds:.0f} s, of which start {timing.start_s:.0f} s, "
                f"training {trial.rounds * setting.steps * trial.sleep_s:.0f} s"
            )
            expected = simulate(case, setting, trial.task.seed, trial.rounds).accuracy
            if timing.accuracy != expected:
                sys.exit(f"The same run ends at {expected:.1%} in the simulation.")
        medians.append(median(timing.seconds for timing in timings))
    theirs, ours = medians
    print(f"ratio: {theirs:.0f} s / {ours:.0f} s = {theirs / ours:.2f}; the aim is {REAL_AIM:g}")
    return theirs / ours


def main() -> bool:
    """Run one mode, and return False if it misses its aim."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("cases", nargs="*", help=f"by default all: {', '.join(CASES)}")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--tune", action="store_true", help="search for the best settings")
    modes.add_argument("--estimate", action="store_true", help="compute the times of 30 seeds")
    modes.add_argument("--initial", action="store_true", help="time the initial model")
    modes.add_argument("--real", action="store_true", help="race on eight real sites")
    modes.add_argument("--plot", type=Path, help="draw the first case into this file")
    parser.add_argument("--seeds", nargs="+", type=int, help="by default 0, 1 and 2")
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    names = options.cases or (["equal"] if options.quick else list(CASES))
    if unknown := set(names) - set(CASES):
        parser.error(f"unknown cases {sorted(unknown)}; allowed are {', '.join(CASES)}")
    seeds = options.seeds or ([0] if options.quick else [0, 1, 2])
    logging.getLogger("flwr").setLevel(logging.ERROR)
    os.environ.update(FLWR_GOSSIP_RUNS="", OMP_NUM_THREADS="1")
    if options.real:
        return real_race(seeds, options.quick) >= REAL_AIM or options.quick
    if options.initial:
        case = CASES["equal"]
        start_s, _, _ = transfer_costs(case, sampled=0)
        transfers = start_s / (8 * case.model_mb / case.server_mbits)
        print(f"The initial model takes {transfers:.1f} transfers; the aim is {INITIAL_AIM:g}.")
        return transfers <= INITIAL_AIM
    if options.estimate:
        for name in names:
            estimate(name, options.seeds or range(30))
        return True
    if options.tune:
        for name in names:
            for side, stored in zip(SIDES, SETTINGS[name], strict=True):
                print(f"{name}, {side}:", flush=True)
                more = MORE_STARTS[side] if name in ("equal", "8-sites") else []
                for start in [stored, *more]:
                    tune(CASES[name], start)
        return True
    ratios = {name: race(name, seeds, options.plot if name == names[0] else None) for name in names}
    if "equal" not in ratios or options.quick:
        return True
    print(f"On equal links, the ratio is {ratios['equal']:.2f}; the aim is {SIMULATED_AIM:g}.")
    return ratios["equal"] >= SIMULATED_AIM


if __name__ == "__main__":
    with as_script():
        sys.exit(not main())
