"""Probe targets, relays, and the table of pairs that cannot connect."""

from __future__ import annotations

import pytest

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages import read
from flwr_gossip.server_free.messages.reports import Report, TrafficFacts
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.reachability import (
    KINDS,
    MAX_TARGETS,
    Probed,
    Unreachable,
    pairs_table,
    targets,
)
from flwr_gossip.server_free.schedules import AllActive, Schedule, Teleport


def plan(spec: str, schedule: Schedule) -> Plan:
    topology = topologies.from_spec(spec, num_nodes=schedule.num_slots)
    return Plan(topology, schedule, num_rounds=50)


@pytest.mark.parametrize(
    "spec", ["ring", "directed-ring", "star", "one-peer-exponential", "base-graph:2", "alone"]
)
def test_nodes_of_a_static_topology_probe_the_nodes_that_they_will_read(spec: str) -> None:
    static = plan(spec, AllActive(9))
    for node in range(9):
        rounds = range(1, 50)
        read = {source.node for round in rounds for source in static.row(node, round)}
        assert targets(static, node) == tuple(sorted(read - {node}))


@pytest.mark.parametrize(
    ("spec", "schedule"), [("ring", Teleport(8, 4)), ("random-regular:3", AllActive(8))]
)
def test_all_nodes_are_probed_if_any_two_may_exchange_models(spec: str, schedule: Schedule) -> None:
    assert targets(plan(spec, schedule), 3) == (0, 1, 2, 4, 5, 6, 7)
    assert targets(plan("ring", AllActive(8)), 3, everyone=True) == (0, 1, 2, 4, 5, 6, 7)


@pytest.mark.parametrize(
    ("spec", "schedule"), [("ring", Teleport(1000, 4)), ("complete", AllActive(200))]
)
def test_a_sample_of_many_nodes_is_probed(spec: str, schedule: Schedule) -> None:
    many = plan(spec, schedule)
    samples = [targets(many, node) for node in range(20)]
    assert all(len(set(sample)) == MAX_TARGETS for sample in samples)
    assert all(node not in sample for node, sample in enumerate(samples))
    assert samples == [targets(many, node) for node in range(20)]
    assert len(set(samples)) == 20


def received(probed: object) -> Probed:
    """Return the probe results in a report of node 3 of 6, after their checks."""
    found = read(
        Report, Report(traffic=TrafficFacts(probed=probed)).to_values(), "node 3"
    ).traffic.probed
    found.check(reader=3, num_nodes=6)
    return found


def test_probe_results_survive_serialization() -> None:
    probed = Probed((1, 2), (Unreachable(3, 5, "10.0.0.5:9400", "refused", "nobody listens"),))
    assert received(probed) == probed
    assert received({}) == Probed()


PAIR = {"reader": 3, "holder": 1, "address": "a:1", "kind": "refused", "reason": ""}


@pytest.mark.parametrize(
    "probed",
    [
        *([], "{", None, {"unreachable": 7}, {"unreachable": [[1]]}, {"unreachable": {1: "no"}}),
        *({"unreachable": [PAIR | {"holder": holder}]} for holder in (6, -1, 3)),
        *(
            {"unreachable": [PAIR | odd]}
            for odd in ({"reader": 2}, {"kind": "odd"}, {"address": 2})
        ),
        *({"reached": [node]} for node in ("x", float("inf"), 6, 3, True, 1.0, [1])),
        {"reached": 7},
    ],
    ids=str,
)
def test_invalid_probe_results_are_refused(probed: object) -> None:
    with pytest.raises(ValueError, match=r"node 3|it probed nodes|of another node"):
        received(probed)


def test_a_kind_is_one_of_those_that_are_documented() -> None:
    with pytest.raises(PlanError, match="'odd'"):
        Unreachable(0, 1, "host:1", "odd", "")
    assert all(f'``"{kind}"``' in str(Unreachable.__doc__) for kind in KINDS)


def test_the_table_has_the_address_and_the_reason_of_each_pair() -> None:
    pairs = [
        Unreachable(2, 0, "10.0.0.1:9400", "timed-out", "no connection within 3 s"),
        Unreachable(0, 2, "host-c:9400", "no-such-name", "it does not resolve"),
    ]
    title, head, first, second = pairs_table(pairs, 6)
    assert title == "2 of 6 probed pairs cannot connect:"
    assert head.split() == ["caller", "target", "address", "why", "reason"]
    assert " ".join(first.split()) == ("0 2 host-c:9400 no-such-name it does not resolve")
    assert " ".join(second.split()) == "2 0 10.0.0.1:9400 timed-out no connection within 3 s"
    assert pairs_table([], 6) == ["All 6 probed pairs can connect."]
