"""Reports during a segment: which of them count, and how they move the deadline."""

import pytest
from flwr.app import Message

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages.reports import Report, TrafficFacts
from flwr_gossip.strategies.nodes.interims import Interims
from support.scripted_nodes import NODES, ROUNDS, content_of, report, request_to


@pytest.fixture
def interims(nodes):
    """Node 3 has no lease."""
    requests = {node: request_to(node) for node in range(NODES)}
    return Interims(requests[0].run.plan, range(1, ROUNDS + 1), requests, lambda node: node != 3)


def trained(round, **fields):
    return Message(report(**{"rounds": [round], "reached": round} | fields), 1, "train")


def test_a_node_without_a_lease_has_the_timeout_for_each_round_that_is_left(interims, nodes):
    assert interims.deadline(10, ROUNDS, [0, 3]) == ROUNDS * 10
    nodes.now = 7
    interims.add(0, trained(2))
    assert interims.deadline(10, ROUNDS, [3]) == 7 + (ROUNDS - 2) * 10
    interims.add_reply(0, Report(rounds=[ROUNDS]))
    assert interims.deadline(10, ROUNDS, [3]) == 17


def test_nodes_with_leases_have_the_timeout_from_the_latest_report(interims, nodes):
    assert interims.deadline(10, ROUNDS, [0, 1]) == 10
    nodes.now = 7
    interims.add(0, trained(1))
    assert interims.deadline(10, ROUNDS, [0, 1]) == 17


@pytest.mark.parametrize(("rounds", "reached"), [([], 1), ([], ROUNDS), ([1, 2], 2), ([3], 2)])
def test_a_node_that_reports_wrong_rounds_is_no_longer_believed(interims, rounds, reached):
    interims.add(0, trained(1))
    with pytest.raises(PlanError, match="they must be after 1"):
        interims.add(0, trained(reached, rounds=rounds))
    assert interims.add(0, trained(2)) is None


def test_a_round_ends_when_each_node_has_reported_it_or_failed(interims):
    for node in (2, 0, 1):
        interims.add(node, trained(1))
    assert interims.take(ROUNDS) is None
    interims.add_reply(3, None)
    assert interims.add(3, trained(1)) is None
    assert list(interims.take(ROUNDS).trained[1]) == [0, 1, 2]


def test_no_round_ends_once_a_report_names_a_silent_peer(interims):
    """The order may be repeated, and its rounds must not be recorded twice."""
    interims.add_reply(3, None)
    for node in (0, 1, 2):
        interims.add(node, trained(1))
    assert interims.take(ROUNDS).rounds == range(1, 2)
    lacking = Report(rounds=[2], reached=2, traffic=TrafficFacts(silent=(1,)))
    interims.add(0, Message(content_of(lacking), 1, "train"))
    for node in (1, 2):
        interims.add(node, trained(2))
    assert interims.take(ROUNDS) is None
    for node in (0, 1, 2):
        interims.add(node, trained(3))
    assert interims.take(ROUNDS) is None
