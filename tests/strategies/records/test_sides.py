"""The rounds in which two sides trained apart, from a plan and its missing models."""

import pytest

from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies.records.sides import rounds_apart

NODES, ROUNDS, SPLIT = 8, 30, range(11, 21)


def count(topology, is_missing, kind="silent"):
    plan = Plan(from_spec(topology, NODES), AllActive(NODES), ROUNDS)
    missing = [
        MissingModel(round, source.slot, source.node, reader, reader, kind, "", "")
        for round in SPLIT
        for reader in range(NODES)
        for source in plan.row(reader, round)
        if source.node != reader and is_missing(reader, source.node)
    ]
    return rounds_apart(plan, ROUNDS, missing)


def halves(reader, holder):
    return (reader < 4) != (holder < 4)


@pytest.mark.parametrize(
    ("topology", "rounds"), [("complete", 10), ("ring", 10), ("one-peer-exponential", 8)]
)
def test_halves_that_both_go_on(topology, rounds):
    assert count(topology, halves) == rounds


@pytest.mark.parametrize("topology", ["complete", "ring", "one-peer-exponential"])
@pytest.mark.parametrize(
    "is_missing",
    [
        pytest.param(lambda reader, holder: holder in (0, 4) and reader not in (0, 4), id="dead"),
        pytest.param(lambda reader, holder: reader < 4 <= holder, id="one way"),
        pytest.param(lambda reader, holder: {reader, holder} == {0, 1}, id="one link"),
    ],
)
def test_other_losses_are_no_split(topology, is_missing):
    assert count(topology, is_missing) == 0


def test_failed_trainings_are_no_split():
    assert count("complete", halves, kind="failed") == 0
