"""Who may enter a run: at its start, between two segments, and when it is resumed."""

from contextlib import nullcontext
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import RecordDict

from flwr_gossip.server_free.errors import PeerUnreachable, PlanError, RosterError
from flwr_gossip.server_free.peers.own_keys import make_key
from flwr_gossip.server_free.runs.reader import REMOVED
from flwr_gossip.strategies.nodes.arrivals import Arrivals, Growth
from flwr_gossip.strategies.nodes.joining import Member, absent_sites, assemble, reassemble
from flwr_gossip.strategies.runtimes.selection import open_runtime
from support.scripted_nodes import NODES, content_of, request_to, site

CERTIFICATE = next(one.decode() for one in make_key() if b"BEGIN CERTIFICATE" in one)
GROWING, FIXED = Growth(), Growth("topology")
NEW_ID = 9


def poll(arrivals):
    return arrivals.poll(request_to(0).run.plan, 2)


def arrive(nodes, reply, growth=GROWING, **options):
    """Connect another SuperNode, and return the second change of the roster."""
    arrivals = Arrivals(nodes.roster, growth, wait_s=1, **options)
    poll(arrivals)
    nodes.says[NEW_ID] = content_of(reply)
    nodes.sleep(2)
    arrivals.invite_if_due()
    return poll(arrivals)


def lose(nodes, node):
    nodes.roster.mark_absent(node, "no power")
    del nodes.says[node]


def refuse_all(members):
    raise PlanError("the options rule it out")


def test_a_new_site_gets_the_next_number(nodes):
    assert arrive(nodes, site(7)).relocated == {NODES}
    assert nodes.roster.node_of(NEW_ID) == NODES


@pytest.mark.parametrize(
    ("reply", "options", "reason"),
    [
        (site(4), {"growth": FIXED}, "fixed set of nodes because of its topology"),
        (site(0), {}, "ignored while that one is online"),
        (site(-1), {}, "must have a partition-id"),
        (site(4, name="north"), {}, "no peer-name"),
        (site(4, peer=""), {}, "must have a gossip-peer"),
        (site(4, peer="no port"), {}, "the peer address of"),
        (site(4, certificate="text"), {}, "is not valid"),
        (site(4, failure="no disk"), {}, "cannot take part: no disk"),
        (site(4), {"check": refuse_all}, "as node 4: the options rule it out"),
        (site(4, certificate=CERTIFICATE), {}, "cannot talk to each other"),
        (site(4), {"relays": ["127.0.0.1:2"]}, "in plain text"),
        (site(4, closed=True, host="b"), {}, "no public port"),
        (site(3, peer=""), {}, "is back without a gossip-peer"),
        (site(3, certificate=CERTIFICATE), {}, "cannot talk to each other"),
    ],
)
def test_a_site_that_does_not_fit_stays_out(nodes, caplog, reply, options, reason):
    lose(nodes, 3)
    arrive(nodes, reply, **options)
    assert (nodes.roster.live, nodes.roster.node_of(NEW_ID)) == ({0, 1, 2}, -1)
    assert reason in caplog.text


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (site(4, certificate=CERTIFICATE), "cannot talk to each other"),
        (site(4, closed=True, host="b"), "no public port"),
        (site(3, closed=True, host="b"), "no public port"),
    ],
)
def test_a_site_to_which_the_others_cannot_connect_stops_the_run(nodes, reply, reason):
    nodes.roster.connections.mode = "refuse"
    lose(nodes, 3)
    with pytest.raises(PeerUnreachable, match=f"cannot join: .*{reason}"):
        arrive(nodes, reply)


@pytest.mark.parametrize(
    ("partition", "reason"), [(3, "was removed"), (4, "key of a removed site")]
)
def test_a_removed_site_stays_out_under_any_identity(nodes, tmp_path, caplog, partition, reason):
    nodes.roster.members[3] = Member(3, site(3, certificate=CERTIFICATE))
    (tmp_path / REMOVED).write_text("partition-id 3\n")
    arrive(nodes, site(partition, certificate=CERTIFICATE), folder=tmp_path)
    assert nodes.roster.live == {0, 1, 2}
    assert reason in caplog.text


@pytest.mark.parametrize(
    ("new", "moved"), [({"process": 2}, set()), ({"peer": "127.0.0.1:2"}, {3})]
)
def test_the_peers_must_learn_of_a_site_that_returns_at_another_address(nodes, new, moved):
    lose(nodes, 3)
    change = arrive(nodes, site(3, **new))
    assert (change.returned, change.relocated) == ([3], moved)
    assert (nodes.roster.node_of(NEW_ID), nodes.roster.node_of(3)) == (3, -1)


def test_a_site_that_has_died_since_its_reply_does_not_return(nodes):
    nodes.roster.mark_absent(3, "no power")
    arrivals = Arrivals(nodes.roster, FIXED, 1)
    assert arrivals.wait_for([3], 10) and nodes.now == 0
    del nodes.says[3]
    assert poll(arrivals).returned == []


def test_a_silent_site_is_waited_for_once(nodes):
    nodes.roster.mark_absent(3, "no power")
    nodes.says[3], arrivals = None, Arrivals(nodes.roster, FIXED, 1)
    for _ in range(2):
        assert not arrivals.wait_for([3], 10)
        assert 10 <= nodes.now < 11


@pytest.mark.parametrize(("reply", "times"), [(None, 3), (RecordDict(), 5)])
def test_a_site_without_a_valid_reply_is_asked_again_ever_more_rarely(nodes, reply, times):
    nodes.says[NEW_ID], arrivals = reply, Arrivals(nodes.roster, GROWING, 1)
    for _ in range(130):
        nodes.sleep(1)
        assert not arrivals.watch()
    assert nodes.times_asked(NEW_ID) == times


def test_a_run_begins_with_most_sites_but_not_with_half(nodes):
    del nodes.says[3]
    assert len(assemble(nodes, None, 10, can_begin_with=lambda count: True)) == 3
    assert 10 <= nodes.now < 11
    with pytest.raises(RosterError, match="4 are needed"):
        assemble(nodes, None, 0.1, can_begin_with=lambda count: False)
    del nodes.says[2]
    with pytest.raises(RosterError, match="4 are needed"):
        assemble(nodes, None, 0.1, can_begin_with=lambda count: True)


def test_a_connected_site_gets_three_times_the_join_timeout(nodes):
    nodes.says[3] = None
    with pytest.raises(RosterError, match=r"connected but silent: \[3\]"):
        assemble(nodes, None, 2)
    assert 6 <= nodes.now < 7


def test_the_partitions_that_a_site_claims_are_not_all_listed():
    assert absent_sites([Member(0, site(0, num_partitions=501))]) == ("500 sites",)


def resume(nodes, *replies):
    nodes.says = dict(enumerate(map(content_of, replies)))
    return reassemble(nodes, [site(0), site(1)], [0, 1], 10)[0]


def test_a_resume_goes_on_without_absent_sites_and_strangers(nodes):
    assert list(resume(nodes, site(1), site(7))) == [1]
    assert 10 <= nodes.now < 11
    with pytest.raises(RosterError, match="none of the 2 nodes"):
        resume(nodes, site(7))


def test_a_resume_refuses_two_sites_with_one_identity(nodes):
    with pytest.raises(RosterError, match="claimed by 2 nodes"):
        resume(nodes, site(0), site(1), site(1))


def test_a_resume_does_not_wait_if_the_data_is_split_differently(nodes):
    resume(nodes, site(0, num_partitions=1))
    assert nodes.now < 1


def test_flowers_simulation_must_stay_on_one_machine(nodes):
    nodes.roster.members = [Member(0, site(0, peer="", simulated=True, host="another one"))]
    with (
        pytest.raises(RosterError, match="stay on one machine"),
        open_runtime(nodes.roster, *[None] * 7),
    ):
        pass


def test_the_reason_for_a_failed_join_is_in_the_status_of_the_site(nodes, monkeypatch):
    monkeypatch.setattr(f"{Member.__module__}.note_error", (noted := {}).__setitem__)
    arrive(nodes, site(4, failure="no disk"))
    assert "no disk" in noted[NEW_ID]


def test_a_late_reply_of_a_live_site_changes_nothing(nodes, caplog):
    nodes.roster.mark_absent(3, "no power")
    arrivals = Arrivals(nodes.roster, FIXED, 1)
    assert arrivals.wait_for([3], 10)
    nodes.roster.enter(3, nodes.roster.members[3])
    assert poll(arrivals).returned == []
    assert "claims" not in caplog.text


def test_models_must_fit_into_the_memory_of_a_cluster():
    roster = Mock(grid=Mock(shared_peer=lambda: nullcontext(Mock(max_bytes=100))))
    with (
        pytest.raises(PlanError, match="simulate fewer nodes"),
        open_runtime(roster, Mock(num_slots=4), {"w": np.ones(9)}, *[Mock()] * 5),
    ):
        pass
