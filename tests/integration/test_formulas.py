"""Every algorithm gives the numbers of its formula, in Flower's simulation and on SuperNodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest

from integration.app.gossip_cases.task import initial, local_update, to_vector
from integration.cases import Case, Played, check_numbers, check_whole, play
from local_flower import simulation_superlink, superlink, supernodes
from reference import dense

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1500)]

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


def with_fault(case: Case) -> Case:
    """Return the case with an error in the training of slot 0."""
    node = case.plan(NODES).active(FAILS_IN)[0]
    return replace(case, config={"faults": f"raise:{node}:{FAILS_IN}"})


GOSSIP = [make_case(name) for name in (*MOVABLE, "exact-diffusion")]
FAILING = [with_fault(case) for case in (*GOSSIP, *(make_case(name, 3) for name in MOVABLE))]
ONE_SLOT = [make_case(name, 1) for name in MOVABLE]


def run(runtime: str, num_nodes: int, cases: Sequence[Case]) -> Played:
    if runtime == "simulation":
        with simulation_superlink(num_nodes) as link:
            return play(link, cases, timeout_s=1200)
    with superlink() as link, supernodes(link, num_nodes, peers=True):
        return play(link, cases, timeout_s=1200)


@pytest.fixture(scope="module", params=["simulation", "deployment"])
def played(request: pytest.FixtureRequest) -> Played:
    return run(request.param, NODES, [*ONE_SLOT, *FAILING])


@pytest.mark.parametrize("case", FAILING, ids=lambda case: case.name)
def test_before_and_after_a_model_is_missing(played: Played, case: Case) -> None:
    outcome = played.outcomes[case.name]
    assert outcome.plan.algorithm.name == case.options["algorithm"]
    assert (1, FAILS_IN, 0) in outcome.missing
    assert {round for _, round in outcome.given} == set(range(1, ROUNDS + 1))
    check_numbers(case, outcome, outcome.plan, outcome.missing)
    # The case must be one in which plain averaging would fail this test.
    plain = dense(
        outcome.plan, to_vector(initial(case.size)), local_update, ROUNDS, outcome.missing
    )
    assert np.abs(outcome.arrays - plain[outcome.raw["served"]].mean(axis=0)).max() > 1e-3


@pytest.mark.parametrize("case", ONE_SLOT, ids=lambda case: case.name)
def test_a_single_active_node(played: Played, case: Case) -> None:
    check_whole(case, played.outcomes[case.name], NODES)


@pytest.mark.parametrize("runtime", ["simulation", "deployment"])
def test_a_single_node(runtime: str) -> None:
    outcomes = run(runtime, 1, GOSSIP).outcomes
    for case in GOSSIP:
        check_whole(case, outcomes[case.name], 1)
