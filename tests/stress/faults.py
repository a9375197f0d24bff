"""Measure what a run survives: a table of faults, with correctness and delay.

Five nodes run on this machine, each with a peer process behind a simulated network connection and a
client process for each message. They train a model of 48 kB for 12 rounds in two messages. A peer
that is silent for 0.8 s counts as dead. Each scenario runs with several seeds, which choose the
node and the round. A run is correct if

- it ends within two minutes,
- all models that clients received, and the result, equal those of the dense reference with the same
  models missing (float64, 1e-12),
- the result names exactly the nodes that were hit as missing, or nobody if nothing may get lost.

The delay is the median time by which a run took longer than the median run without a fault.

``--silent`` repeats each run without Flower's error replies for machines that are down, as from
Flower 1.43 on. The last column is then the ratio of the median times, without replies to with them.

    python tests/stress/faults.py [--seeds N] [--only TEXT] [--jobs J] [--silent]
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from statistics import median

from rich.console import Console
from rich.progress import track
from rich.table import Table

from support.fault_runs import Outcome, run
from support.fault_scenarios import SCENARIOS, Scenario

Named = tuple[str, int, bool]
"""The name of a scenario, its seed, and whether Flower sends error replies."""


def run_named(named: Named) -> Outcome:
    """Run the scenario with this name and seed."""
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    name, seed, error_replies = named
    scenario = next(scenario for scenario in SCENARIOS if scenario.name == name)
    return run(scenario, seed, error_replies)


def outcomes(wanted: list[Named], jobs: int) -> Iterator[Outcome]:
    """Yield the outcomes in order, with ``jobs`` runs at the same time."""
    if jobs == 1:
        yield from map(run_named, wanted)
        return
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn")) as pool:
        yield from pool.map(run_named, wanted)


def row(
    scenario: Scenario, outcomes: list[Outcome], silent: list[Outcome], usual_s: float
) -> list[str]:
    """Return the cells of a scenario."""
    right = sum(not outcome.problems for outcome in [*outcomes, *silent])
    seconds = [outcome.seconds - usual_s for outcome in outcomes]
    return [
        scenario.name,
        f"{right}/{len(outcomes) + len(silent)}",
        f"{median(outcome.missing_models for outcome in outcomes):g}",
        f"{median(seconds):.1f}",
        f"{max(seconds):.1f}",
        *([f"{median_s(silent) / median_s(outcomes):.2f}"] if silent else []),
    ]


def median_s(outcomes: list[Outcome]) -> float:
    """Return the median duration."""
    return median(outcome.seconds for outcome in outcomes)


def main() -> None:
    """Run all scenarios and print a table; the exit status is 1 if a run was not correct."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--seeds", type=int, default=20)
    parser.add_argument("--only", default="", help="only scenarios with this text in their name")
    parser.add_argument("--quick", action="store_true", help="2 seeds")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel runs")
    parser.add_argument("--silent", action="store_true", help="repeat without error replies")
    options = parser.parse_args()
    seeds = 2 if options.quick else options.seeds
    console = Console(width=None if sys.stdout.isatty() else 110)
    chosen = [scenario for scenario in SCENARIOS if options.only in scenario.name]
    ways = (True, False) if options.silent else (True,)
    runs: dict[tuple[str, bool], list[Outcome]] = {}
    wanted = [(one.name, seed, way) for one in chosen for seed in range(seeds) for way in ways]
    results = outcomes(wanted, options.jobs)
    found = track(results, "running", len(wanted), console=Console(stderr=True))
    for (name, seed, way), outcome in zip(wanted, found, strict=True):
        runs.setdefault((name, way), []).append(outcome)
        for problem in outcome.problems:
            console.print(f"{name}, seed {seed}: {problem}", markup=False)
    usual_s = median_s(runs[chosen[0].name, True])
    table = Table(
        "scenario",
        *("correct", "models missing", "delay, s", "largest delay, s"),
        *(["silent"] if options.silent else []),
        title=f"{len(wanted)} runs; usual run {usual_s:.1f} s",
    )
    for scenario in chosen:
        silent = runs.get((scenario.name, False), [])
        table.add_row(*row(scenario, runs[scenario.name, True], silent, usual_s))
    console.print(table)
    sys.exit(any(outcome.problems for outcomes in runs.values() for outcome in outcomes))


if __name__ == "__main__":
    main()
