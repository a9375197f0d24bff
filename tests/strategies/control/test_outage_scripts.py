"""Outages as scripts of events, each with its second. A first lease and a round take six each."""

import pytest

from flwr_gossip.server_free.connectivity.outages import OUTAGE_S
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.strategies.control.machine.actions import PackedMessage
from flwr_gossip.strategies.control.machine.lease_config import LEASE_S, UNUSED_S
from simulated_nodes import Deployment


def failures(deployment):
    """Return round -> the nodes that have failed in it."""
    orders = enumerate(deployment.orders, 1)
    return {round: sorted(order.failed) for round, order in orders if order.failed}


def assert_unbroken(deployment):
    assert failures(deployment) == {}
    assert deployment.through_flower == []
    assert deployment.ran == dict.fromkeys(deployment.answers, 1)


@pytest.mark.parametrize("lasts_s", [100, 200])
@pytest.mark.parametrize("at", range(1, 27, 2))
def test_an_outage_costs_nothing_whenever_it_begins(at, lasts_s):
    """The times cover the first lease, a training, the end of a lease and the start of the next."""
    deployment = Deployment(3, [(at, "cut"), (at + lasts_s, "mend")], rounds_per_lease=2).run(4)
    assert_unbroken(deployment)
    assert not [line for line in deployment.log if "cannot call" in line]


@pytest.mark.parametrize("at", range(7, 27, 4))
def test_an_outage_that_flower_does_not_notice_costs_nothing_after_the_first_call(at):
    assert_unbroken(Deployment(3, [(at, "cut"), (at + 20, "mend")], rounds_per_lease=2).run(4))


@pytest.mark.parametrize(("lost", "at"), [("its reply", 19), ("the next one", 20)])
def test_flower_loses_a_message_while_the_leases_change(lost, at):
    script = [(at, "cut"), (200, "swallow", 0), (200, "mend")]
    deployment = Deployment(2, script, rounds_per_lease=2).run(4)
    assert_unbroken(deployment)
    assert [site.questions > 0 for site in deployment.sites] == [True, False]


@pytest.mark.parametrize("at", range(7, 18, 2))
def test_leases_return_after_their_lines_were_broken_for_long(at):
    """As when the relay is down: Flower works all the time, and the clients end their leases."""
    deployment = Deployment(2, [(at, "cut_lines"), (300, "mend")]).run(4)
    assert_unbroken(deployment)
    assert all(site.leases > 3 for site in deployment.sites)
    assert len(deployment.outages) == 2


@pytest.mark.parametrize(
    ("how", "num_leases", "num_questions"), [("cut_lines", 1, 0), ("lose_power", 2, 1)]
)
def test_the_others_go_on_without_a_site_until_it_is_back(how, num_leases, num_questions):
    deployment = Deployment(3, [(13, how, 2), (70, "mend")]).run(16)
    assert failures(deployment) == {2: [2]}
    assert deployment.orders[1].ended <= 13 + deployment.terms.call_s
    assert deployment.orders[-1].replied == {0, 1, 2}
    assert deployment.outages == []
    assert (deployment.sites[2].leases, deployment.sites[2].questions) == (
        num_leases,
        num_questions,
    )


def test_a_site_returns_whose_lease_is_heard_to_end_but_has_no_reply():
    """The client's last words were held up on the line, and Flower has lost its reply."""
    script = [(13, "cut", 2), (160, "last_words", 2), (160, "swallow", 2), (160, "mend")]
    deployment = Deployment(3, script).run(3)
    deployment.wait(200)
    assert (deployment.sites[2].questions, deployment.control.leased()) == (1, {0, 1})
    deployment.run(1)
    assert failures(deployment) == {2: [2]}
    assert deployment.orders[-1].replied == {0, 1, 2}


def test_sites_whose_machines_refuse_connections_are_no_outage():
    deployment = Deployment(3, [(13, "kill", 1, 2)]).run(3)
    assert (failures(deployment), deployment.outages) == ({2: [1, 2]}, [])


def test_a_stop_ends_an_outage_with_the_nodes_that_are_heard():
    deployment = Deployment(3, [(13, "cut_lines", 1, 2), (60, "stop")]).run(2)
    assert (failures(deployment), deployment.outages[1]) == ({2: [1, 2]}, 60)


def test_an_outage_without_an_end_ends_the_run():
    deployment = Deployment(2, [(13, "cut")])
    with pytest.raises(NoNodesLeft, match="has not heard node 0 and node 1 for 6 h"):
        deployment.run(3)
    assert deployment.now == pytest.approx(OUTAGE_S, abs=200)


def test_flower_carries_the_orders_of_a_node_that_cannot_be_called_until_the_next_leases():
    deployment = Deployment(2, [(0, "cut_lines", 1), (100, "mend")]).run(80)
    assert failures(deployment) == {}
    rounds = [int(id.split("/")[0]) for id in deployment.through_flower]
    assert rounds == list(range(1, rounds[-1] + 1))
    assert LEASE_S < deployment.orders[rounds[-1]].began < LEASE_S + 60
    assert sum("cannot call the peer of node 1" in line for line in deployment.log) == 1


def test_the_reply_to_an_order_that_was_taken_comes_with_the_end_of_its_lease():
    deployment = Deployment(1, [(9, "cut_lines"), (300, "mend")]).run(1)
    assert (deployment.answers, deployment.ran) == ({"1/0": [b"1/0"]}, {"1/0": 1})
    assert deployment.orders[0].ended < 300


def test_an_order_that_waits_for_a_lease_goes_through_flower_if_that_never_begins():
    deployment = Deployment(1, [(0, "cut_lines")])
    deployment.control.hold(deployment.leased_sites())
    deployment.answers["1/0"] = []
    deployment.control.send(PackedMessage("1/0", 0, 1000, True, [b"1/0"]))
    deployment.wait(60)
    assert (deployment.through_flower, len(deployment.answers["1/0"])) == (["1/0"], 1)


def test_a_message_whose_node_works_on_ends_with_its_time_to_live():
    deployment = Deployment(1).run(1)
    for id, ttl_s in (("1/first", 100), ("1/second", 2)):
        deployment.answers[id] = []
        deployment.control.send(PackedMessage(id, 0, deployment.now + ttl_s, True, [id.encode()]))
    deployment.wait(20)
    assert deployment.answers["1/first"] == [b"1/first"]
    assert [error.reason[:26] for error in deployment.answers["1/second"]] == [
        "Error: Message Unavailable"
    ]
    assert "1/second" not in deployment.ran


def test_leases_that_are_due_end_if_the_run_has_no_order():
    deployment = Deployment(2).run(1)
    deployment.wait(LEASE_S - 20)
    assert deployment.control.leased() == {0, 1}
    deployment.wait(UNUSED_S)
    assert deployment.control.leased() == set()


@pytest.mark.parametrize("is_suspended", [False, True])
def test_a_client_that_flower_gives_up_after_a_silence_is_not_called_dead(is_suspended):
    silence = [(13, "cut", 2), (58, "mend")] if is_suspended else []
    deployment = Deployment(3, [*silence, (58, "crash", 2)]).run(16)
    (line,) = (line for line in deployment.log if "Flower saves Context.state" in line)
    assert ("has died" in line, "was silent" in line) == (not is_suspended, is_suspended)
