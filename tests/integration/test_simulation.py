"""Compare Flower's simulation, with Ray and gRPC on loopback, with the dense reference.

Nearly all cases share one run, because each run starts Ray. An earlier run is killed, and the
shared run resumes its training.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from integration.app.gossip_cases.task import initial, local_update, to_vector
from integration.cases import (
    CLOSE,
    Case,
    Played,
    check_folder,
    check_numbers,
    check_search,
    check_whole,
    play,
)
from integration.processes import play_until_killed
from support.local_flower import SuperLink
from support.reference import dense

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.xdist_group("simulation")]

NODES = 6
"""Not a power of two."""


def teleportation(name: str, active: int, topology: str, **options: object) -> Case:
    """Return a case of Teleportation."""
    given = {"num_active": active, "topology": topology, "seed": 11, **options}
    return Case(name, "teleportation", given, rounds=6)


WHOLE = [
    Case("ring", "gossip", {"topology": "ring", "evaluate_every": 3}, rounds=5, serve=True),
    teleportation("two", 2, "one-peer-exponential", evaluate_every=4, algorithm="momentum"),
    teleportation(
        *("four", 4, "ring"),
        rounds_per_message=3,
        codec="block-int8:lossy",  # which leaves so small a model exact
        fraction_evaluate=0.0,
    ),
]
RESUMED = Case(
    "resumed",
    "gossip",
    {"topology": "ring", "evaluate_every": 4},
    rounds=8,
)
KILLED_AFTER = 3
"""A round after which no node evaluates."""
FAULTS = {4: (2, "nan"), 2: (3, "raise"), 5: (4, "shape"), 0: (5, "no-arrays")}
FAILING = Case(
    "failing",
    "gossip",
    {"topology": "ring", "fraction_evaluate": 0.0, "peer_timeout": 10.0},
    rounds=8,
    config={"faults": " ".join(f"{what}:{node}:{t}" for node, (t, what) in FAULTS.items())},
)
SEARCH = Case(
    "search",
    "search",
    {"topology": "one-peer-exponential", "seed": 11, "metric": "first", "maximize": False},
    rounds=3,
)
FEDAVG = Case("fedavg", "fedavg", {"min_available_nodes": NODES}, rounds=2)


@pytest.fixture(scope="module")
def played(
    tmp_path_factory: pytest.TempPathFactory, simulation: Callable[[int], SuperLink]
) -> Played:
    folder = tmp_path_factory.mktemp("resumed")
    held = replace(RESUMED, config={"holds": str(folder)})
    first = replace(held, options={**RESUMED.options, "checkpoint": str(folder / "run")})
    again = replace(held, options={**RESUMED.options, "resume": str(folder / "run")})
    link = simulation(NODES)
    play_until_killed(link, first, after=KILLED_AFTER, before=KILLED_AFTER + 2)
    return play(link, [again, *WHOLE, FAILING, SEARCH, FEDAVG], timeout_s=600)


@pytest.mark.parametrize("case", WHOLE, ids=lambda case: case.name)
def test_the_numbers_of_the_reference(played: Played, case: Case) -> None:
    check_whole(case, played.outcomes[case.name], NODES)
    assert played.outcomes[case.name].raw["traffic"]["bytes_between_clients"] > 0


def test_the_server_is_shown_the_mean_of_the_models(played: Played) -> None:
    case, outcome = WHOLE[0], played.outcomes["ring"]
    assert case.serve
    x0 = to_vector(initial(case.size))
    for round in (0, 3, 5):
        expected = dense(case.plan(NODES), x0, local_update, round).mean(axis=0)
        np.testing.assert_allclose(outcome.models[f"server-{round}"], expected, **CLOSE)
    assert outcome.models.keys() == {"server-0", "server-3", "server-5", "arrays"}
    assert outcome.evaluated.keys() == {(node, t) for node in range(NODES) for t in (3, 5)}


def test_the_run_leaves_its_folder(played: Played) -> None:
    check_folder(WHOLE[0], played.outcomes["ring"], "simulation")


def test_consensus_distances_are_those_of_the_reference(played: Played) -> None:
    z = dense(WHOLE[0].plan(NODES), to_vector(initial(WHOLE[0].size)), local_update, 5)
    exact = float(((z - z.mean(axis=0)) ** 2).sum(axis=1).mean())
    assert played.outcomes["ring"].raw["distances"]["5"] == pytest.approx(exact, rel=0.25)


@pytest.mark.parametrize("node", FAULTS)
def test_a_failing_node_is_named_and_comes_back(played: Played, node: int) -> None:
    outcome = played.outcomes["failing"]
    (reason,) = outcome.failures[node]
    round, what = FAULTS[node]
    assert reason.startswith(f"round {round}: ")
    says = {
        "raise": "RuntimeError: the disk is full",
        "nan": "'scale'",
        "shape": "'matrix'",
        "no-arrays": "without arrays",
    }
    assert says[what] in reason
    assert f"node {node} (partition-id {node}) failed: {reason}" in played.run.text
    away = {t for t in range(1, FAILING.rounds + 1) if (node, t) not in outcome.given}
    assert away == {round}


def test_the_others_lose_only_what_failed(played: Played) -> None:
    outcome = played.outcomes["failing"]
    assert outcome.failures.keys() == FAULTS.keys()
    readers = {(node, t): outcome.plan.readers(node, t) for node, (t, _) in FAULTS.items()}
    assert readers[4, 2] == (3, 5)
    expected = {(one, t, node) for (node, t), all in readers.items() for one in (node, *all)}
    assert outcome.missing == expected
    used = {one.used for one in outcome.missing_models if one.reader != one.holder}
    assert used == {"the slot's own model"}
    check_numbers(FAILING, outcome, outcome.plan, outcome.missing)


def test_a_search_tries_all_candidates(played: Played) -> None:
    check_search(SEARCH, played.outcomes["search"], NODES)


def test_fedavg_takes_no_notice_of_the_mod(played: Played) -> None:
    outcome = played.outcomes["fedavg"]
    x, weights = (
        to_vector(initial(FEDAVG.size)),
        np.arange(1, NODES + 1) / (NODES * (NODES + 1) / 2),
    )
    for round in (1, 2):
        for node in range(NODES):
            np.testing.assert_allclose(outcome.given[node, round], x, **CLOSE)
        x = weights @ [local_update(x, node, round) for node in range(NODES)]
        for node in range(NODES):
            np.testing.assert_allclose(outcome.evaluated[node, round], x, **CLOSE)
    np.testing.assert_allclose(outcome.arrays, x, **CLOSE)


def test_a_run_that_was_killed_is_resumed_after_its_last_checkpoint(played: Played) -> None:
    outcome, plan = played.outcomes["resumed"], RESUMED.plan(NODES)
    assert not outcome.failures
    assert not outcome.missing_models
    assert outcome.plan.to_json() == plan.to_json()
    (round,) = re.findall(r"Resuming after round (\d+) of the run in", played.run.text)
    assert KILLED_AFTER <= int(round) < RESUMED.rounds
    # The app's list of trainings is restored, so it has each round once.
    expected = {(node, t) for t in range(1, 9) for node in range(NODES)}
    assert outcome.given.keys() == expected
    assert outcome.raw["distances"].keys() == {"4", "8"}
    check_numbers(RESUMED, outcome, plan)
