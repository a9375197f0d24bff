"""Every algorithm gives the numbers of its formula, also after a failed training.

All cases run with threads. On SuperNodes, one of each strategy shows that an algorithm's state
outlives the client's process. The option ``overlap`` shares that run.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from integration.app.gossip_cases.task import initial, local_update, to_vector
from integration.cases import (
    CLOSE,
    SHARED_NODES,
    Case,
    Outcome,
    check_numbers,
    check_whole,
    play,
    play_in_threads,
)
from support.local_flower import SuperLink
from support.reference import Vector, dense, overlap

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("supernodes")]

NODES, ROUNDS, FAILS_IN = 4, 6, 4
MOVABLE = ("momentum", "gradient-tracking", "push-sum")
"""The algorithms that also work in Teleportation."""


def make_case(algorithm: str, num_active: int = 0) -> Case:
    """Return a case of Teleportation, or of Gossip without ``num_active``.

    On a chain, push-sum differs from plain averaging. There are two segments, so that the state of
    the algorithm has to outlive the client's process.
    """
    strategy = "teleportation" if num_active else "gossip"
    options = {
        "algorithm": algorithm,
        "topology": "chain",
        "seed": 11,
        "rounds_per_message": ROUNDS // 2,
        "fraction_evaluate": 0.0,
        "peer_timeout": 60.0,  # on a busy machine, no model may be missing by accident
        **({"num_active": num_active} if num_active else {}),
    }
    return Case(f"{strategy}-{num_active or 'all'}-{algorithm}", strategy, options, ROUNDS)


def with_fault(case: Case, num_nodes: int = NODES) -> Case:
    """Return the case with an error in the training of slot 0."""
    node = case.plan(num_nodes).active(FAILS_IN)[0]
    return replace(case, config={"faults": f"raise:{node}:{FAILS_IN}"})


GOSSIP = [make_case(name) for name in (*MOVABLE, "exact-diffusion")]
FAILING = [with_fault(case) for case in (*GOSSIP, *(make_case(name, 3) for name in MOVABLE))]
ONE_SLOT = [make_case(name, 1) for name in MOVABLE]
ONE_NODE = [replace(case, name=f"alone-{case.options['algorithm']}") for case in GOSSIP]
CASES = [*FAILING, *ONE_SLOT, *ONE_NODE]
ON_SUPERNODES = [
    with_fault(make_case("momentum", 2), SHARED_NODES),
    with_fault(make_case("gradient-tracking"), SHARED_NODES),
]
OVERLAP = Case(
    "overlap",
    "gossip",
    {
        "overlap": True,
        "weighting": "equal",
        "momentum": 0.9,
        "rounds_per_message": ROUNDS // 2,
        "fraction_evaluate": 0.0,
        "peer_timeout": 60.0,
    },
    ROUNDS,
)


def num_nodes(case: Case) -> int:
    return 1 if case in ONE_NODE else NODES


def check(case: Case, outcome: Outcome) -> None:
    """Compare all models with the formula, also those after a model was missing."""
    if "faults" not in case.config:
        check_whole(case, outcome, num_nodes(case))
        return
    assert outcome.plan.algorithm.name == case.options["algorithm"]
    passes_on = case.options["algorithm"] in ("gradient-tracking", "exact-diffusion")
    failed = outcome.plan.active(FAILS_IN)[0], FAILS_IN
    assert list(outcome.failures) == [failed[0]]
    assert not outcome.missing if passes_on else (1, FAILS_IN, 0) in outcome.missing

    def train(z: Vector, node: int, round: int) -> Vector:
        return z if passes_on and (node, round) == failed else local_update(z, node, round)

    assert {round for _, round in outcome.given} == set(range(1, ROUNDS + 1))
    check_numbers(case, outcome, outcome.plan, outcome.missing, train)
    # The case must be one in which plain averaging would fail this test.
    plain = dense(outcome.plan, to_vector(initial(case.size)), train, ROUNDS, outcome.missing)
    assert np.abs(outcome.arrays - plain[outcome.raw["served"]].mean(axis=0)).max() > 1e-3


def check_overlap(outcome: Outcome) -> None:
    assert not outcome.failures and not outcome.missing_models
    z = overlap(outcome.plan, to_vector(initial(OVERLAP.size)), local_update, ROUNDS, 0.9)
    np.testing.assert_allclose(outcome.arrays, z.mean(axis=0), **CLOSE)


@pytest.fixture(scope="module")
def on_supernodes(deployment: SuperLink) -> dict[str, Outcome]:
    return play(deployment, [*ON_SUPERNODES, OVERLAP], timeout_s=600).outcomes


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_with_threads(case: Case, tmp_path: Path) -> None:
    check(case, play_in_threads(case, num_nodes(case), tmp_path))


@pytest.mark.parametrize("case", ON_SUPERNODES, ids=lambda case: case.name)
def test_on_supernodes(case: Case, on_supernodes: dict[str, Outcome]) -> None:
    check(case, on_supernodes[case.name])


def test_overlap_on_supernodes(on_supernodes: dict[str, Outcome]) -> None:
    check_overlap(on_supernodes[OVERLAP.name])
