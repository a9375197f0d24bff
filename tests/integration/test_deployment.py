"""Flower's deployment engine: a SuperLink, four SuperNodes with a peer each, real faults.

Two runs use the nodes at the same time. A SuperNode works for one of them at a time, so the clients
of each run often wait for a node that works for the other one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import numpy as np
import pytest

from harness.local_processes import Program, read, wait_until
from integration.app.gossip_cases.task import initial, local_update, to_vector
from integration.cases import (
    CLOSE,
    Case,
    Played,
    check_folder,
    check_numbers,
    check_whole,
    play,
)
from integration.processes import kill_all
from support.local_flower import superlink, supernode, supernodes
from support.reference import dense

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("supernodes")]

NODES = 4
LARGE = 1_000_000
WHOLE = Case(
    "whole",
    "teleportation",
    {
        "num_active": 2,
        "topology": "one-peer-exponential",
        "seed": 11,
        "rounds_per_message": 12,
        "evaluate_every": 12,
        "fraction_evaluate": 0.0,
    },
    rounds=12,
    size=LARGE,
    serve=True,
    config={"pause": 1.0},
)

# The client process of node 3 dies in the first segment. When the other run has ended, all
# processes of node 2 are killed, and a new SuperNode takes its place. The run ends when all four
# nodes train again. If the others waited for a dead node until the ``timeout`` of its message, the
# test would exceed its own time limit.
SEGMENT = 6
FAILING = Case(
    "failing",
    "gossip",
    {
        "topology": "ring",
        "fraction_evaluate": 0.0,
        "rounds_per_message": SEGMENT,
        "peer_timeout": 10.0,
    },
    rounds=40 * SEGMENT,
    timeout=3600.0,
    config={"faults": "kill:3:3", "pause": 0.5},
    until=(2, NODES),
)


def messages_of(supernode: Program) -> int:
    return read(supernode.log).count("Received successfully")


@pytest.fixture(scope="module")
def runs() -> Iterator[tuple[Played, Played]]:
    with superlink() as link, ExitStack() as stack, ThreadPoolExecutor(1) as beside:
        nodes = stack.enter_context(supernodes(link, NODES, peers=True))
        whole = beside.submit(play, link, [WHOLE], timeout_s=400.0)

        def watch(line: str) -> None:
            if "[ROUND" in line and whole.done() and nodes[2].running:
                # Not while it uploads a reply: Flower's grid would wait three minutes for that.
                before = messages_of(nodes[2])
                assert wait_until(lambda: messages_of(nodes[2]) > before, 400.0)
                kill_all(nodes[2])
                config = {"partition-id": 2, "num-partitions": NODES}
                stack.enter_context(supernode(link, config, name="node-2-again", peer=True))

        failing = play(link, [FAILING], timeout_s=800.0, on_line=watch)
        yield whole.result(), failing


@pytest.fixture
def whole(runs: tuple[Played, Played]) -> Played:
    """The run without faults."""
    return runs[0]


@pytest.fixture
def failing(runs: tuple[Played, Played]) -> Played:
    """The run in which nodes fail."""
    return runs[1]


def test_a_run_beside_another_one_has_the_numbers_of_the_reference(whole: Played) -> None:
    check_whole(WHOLE, whole.outcomes["whole"], NODES)


def test_evaluate_fn_gets_the_mean_of_the_models(whole: Played) -> None:
    models, x0 = whole.outcomes["whole"].models, to_vector(initial(LARGE))
    assert models.keys() == {"server-0", "server-12", "arrays"}
    np.testing.assert_allclose(models["server-0"], x0, **CLOSE)
    expected = dense(WHOLE.plan(NODES), x0, local_update, 12).mean(axis=0)
    np.testing.assert_allclose(models["server-12"], expected, **CLOSE)


def test_a_run_writes_its_folder(whole: Played) -> None:
    check_folder(WHOLE, whole.outcomes["whole"], "deployment")


# --- what goes through the server -------------------------------------------------------------


def test_only_the_first_and_the_final_models_go_through_the_server(whole: Played) -> None:
    outcome, model = whole.outcomes["whole"], 4 * LARGE
    control = outcome.raw["traffic"]["bytes_through_server"] - (NODES + 1) * model
    fedavg = WHOLE.rounds * 2 * outcome.plan.num_slots * model
    assert 0 < control < 1e-3 * fedavg
    # If a part of it grew with the model, it would not be this small compared with one model.
    assert control < 0.02 * model
    reads = sum(
        term.node != node
        for t in range(1, WHOLE.rounds + 1)
        for slot, node in enumerate(readers_of(t))
        for term in outcome.plan.row(slot, t)
    )
    reads += outcome.plan.num_slots - 1  # by the node that computes the final mean
    reads += NODES - 1  # the others save it
    assert outcome.raw["traffic"]["bytes_between_clients"] == pytest.approx(reads * model, rel=1e-3)


def readers_of(round: int) -> tuple[int, ...]:
    """Return the node of each slot that mixes the models of ``round``.

    After the last round, these are the nodes that trained them.
    """
    plan = WHOLE.plan(NODES)
    return plan.active(min(round + 1, plan.num_rounds))


def test_the_superlink_counts_only_the_first_models(whole: Played) -> None:
    """Its count includes the app itself. All but the models for round 1 go over leases."""
    initial = WHOLE.options["num_active"] * 4 * LARGE
    seen = whole.run.bytes_to_nodes + whole.run.bytes_from_nodes
    assert initial < seen < initial + 0.25 * 4 * LARGE


# --- what fails -------------------------------------------------------------------------------


def test_failures_name_the_nodes_that_failed_and_say_why(failing: Played) -> None:
    failures = failing.outcomes["failing"].failures
    assert failures.keys() == {2, 3}
    assert "its client process ended unexpectedly" in failures[3][0]
    # Flower misses a heartbeat after 30 to 60 s. On a busy machine, the others need longer to start
    # and miss the peer. test_secure_deployment.py has a SuperLink that never reports a dead node.
    # The ServerApp may also see the node leave Flower's list before Flower answers for it.
    noticed = r"node 2's peer at 127\.0\.0\.1:\d+ |Node Unavailable|^the node is offline$"
    assert re.search(noticed, failures[2][0])


def test_the_other_nodes_go_on_with_the_numbers_of_the_reference(failing: Played) -> None:
    outcome = failing.outcomes["failing"]
    check_numbers(FAILING, outcome, outcome.plan, outcome.missing)
    rounds = range(1, outcome.plan.num_rounds + 1)
    assert {(node, t) for node in (0, 1) for t in rounds} <= outcome.given.keys()
    assert {one.holder for one in outcome.missing_models} == {2, 3}


def test_failed_nodes_come_back(failing: Played) -> None:
    outcome = failing.outcomes["failing"]
    assert outcome.plan.num_rounds < FAILING.rounds
    for node in (2, 3):
        assert (node, outcome.plan.num_rounds) in outcome.given
        assert f"node {node} (partition-id {node}) is back" in failing.run.text
