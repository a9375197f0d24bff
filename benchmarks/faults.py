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

A selection of the scenarios, with ``--seeds 5 --jobs 2``. A run without a fault took 2 to 4 s, so
shorter delays do not show:

                                                   models missing   median delay
    client killed while it trains                               8         -0.2 s
    peer killed and restarted without its models                0         -0.5 s
    machine killed for good                                    10          0.2 s
    peer frozen for good                                        4          7.7 s
    network cut for good                                        8          5.0 s

    python benchmarks/faults.py [--seeds N] [--only TEXT] [--jobs J] [--silent]
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from multiprocessing import get_context
from pathlib import Path
from statistics import median

import numpy as np
from rich.console import Console
from rich.progress import track
from rich.table import Table

from flwr_gossip.strategies import GossipResult
from support.fault_scenarios import DEADLINE_S, NODES, ROUNDS, SCENARIOS, Scenario
from support.fault_stage import Fault, difference, initial, replay, staged, traces

LIMIT_S = 120.0
Named = tuple[str, int, bool]
"""The name of a scenario, its seed, and whether Flower sends error replies."""
CLOSE = {"rtol": 1e-12, "atol": 1e-12}


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a run: its duration, the number of missing models, and problems."""

    seconds: float
    missing_models: int
    problems: tuple[str, ...] = field(default=())


def run(
    scenario: Scenario,
    seed: int,
    error_replies: bool = True,
    deadline_s: float = DEADLINE_S,
    struck_s: float | None = None,
    limit_s: float = LIMIT_S,
) -> Outcome:
    """Run a scenario once.

    A peer counts as dead after ``deadline_s`` of silence, that of a node with a fault after
    ``struck_s`` if it is given.
    """
    strategy = scenario.strategy(seed)
    strategy.settings = replace(strategy.settings, peer_timeout=deadline_s)
    plan = strategy.plan(NODES, ROUNDS)
    faults = scenario.draw(np.random.default_rng([seed, len(scenario.name)]), plan)
    staging = (faults, scenario.skew_s, error_replies, struck_s)
    with staged(NODES, *staging, **scenario.options) as (stage, grid):
        began = time.monotonic()
        try:
            result = strategy.start(grid, initial(), ROUNDS, timeout=limit_s)
        except Exception as error:  # a run must survive every scenario
            return Outcome(time.monotonic() - began, 0, (f"{error!r}",))
        seconds = time.monotonic() - began
        problems = [*stage.errors, *faulty(result, stage.folder, faults)]
        problems += unsaid(result, scenario, faults)
    if seconds > limit_s:
        problems.append(f"took {seconds:.0f} s")
    return Outcome(seconds, len(result.missing_models), tuple(problems))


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


def faulty(result: GossipResult, folder: Path, faults: tuple[Fault, ...]) -> Iterator[str]:
    """Yield the differences from the reference.

    The models that a client received in the round in which it was hit are skipped. The client can
    no longer report which of them were missing, and its result is lost anyway.
    """
    if result.plan is None:
        yield "the result has no plan"
        return
    z = replay(result, ROUNDS)
    ends = {(fault.node, fault.round) for fault in faults}
    for (node, round), given in sorted(traces(folder).items()):
        if (node, round) in ends:
            continue
        slot = result.plan.slot(node, round)
        if slot is None or not np.allclose(given, z[round - 1][slot], **CLOSE):
            yield f"node {node} was given another model in round {round}"
    if result.served_round != ROUNDS or not difference(result, z) < CLOSE["atol"]:
        yield f"another result, of round {result.served_round}"


def unsaid(result: GossipResult, scenario: Scenario, faults: tuple[Fault, ...]) -> Iterator[str]:
    """Yield the errors in the result's list of missing models."""
    named = {one.holder for one in result.missing_models}
    struck = {fault.node for fault in faults}
    if scenario.loses is False and named:
        yield f"models of {sorted(named)} are missing: {result.missing_models[0]}"
    elif not named <= struck:
        yield f"{sorted(named - struck)} named as missing, but hit were {sorted(struck)}"
    if scenario.loses and not (named or result.failures):
        yield f"{sorted(struck)} were hit, and the result does not report it"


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
    load = ", ".join(f"{value:.1f}" for value in os.getloadavg())
    table = Table(
        "scenario",
        *("correct", "models missing", "delay, s", "largest delay, s"),
        *(["silent"] if options.silent else []),
        title=f"{len(wanted)} runs; usual run {usual_s:.1f} s; load {load}",
    )
    for scenario in chosen:
        silent = runs.get((scenario.name, False), [])
        table.add_row(*row(scenario, runs[scenario.name, True], silent, usual_s))
    console.print(table)
    sys.exit(any(outcome.problems for outcomes in runs.values() for outcome in outcomes))


if __name__ == "__main__":
    main()
