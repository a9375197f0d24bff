"""Run a scenario of faults, and compare its outcome with the reference."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from flwr_gossip.strategies import GossipResult
from support.fault_scenarios import DEADLINE_S, NODES, ROUNDS, Scenario
from support.fault_stage import Fault, difference, initial, replay, staged, traces

LIMIT_S = 120.0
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
