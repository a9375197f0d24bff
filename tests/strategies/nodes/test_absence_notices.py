"""What the ServerApp tells the nodes at work about those that have failed or are unheard."""

from contextlib import nullcontext
from random import Random
from types import SimpleNamespace

import pytest

from flwr_gossip.server_free.messages.leases import Absences
from flwr_gossip.strategies.control.machine.control import Control
from flwr_gossip.strategies.control.machine.lease_config import LeaseConfig
from flwr_gossip.strategies.nodes import absence_notices
from flwr_gossip.strategies.nodes.joining import Member
from flwr_gossip.strategies.nodes.messenger import Underway
from flwr_gossip.strategies.nodes.roster import Roster
from support.scripted_nodes import NODES, request_to, site

FIRST_ID = 1000


class Order:
    """An order to four nodes, of which the ServerApp does not hear the ``quiet`` ones."""

    def __init__(self, clock):
        self.clock, self.quiet = clock, set()
        self.roster = Roster(clock, [Member(FIRST_ID + n, site(n)) for n in range(NODES)])
        self.control = Control(LeaseConfig(900, 10, None), Random(0))
        self.control.detector.quiet = lambda _: {FIRST_ID + node for node in self.quiet}
        leases = SimpleNamespace(step=lambda: nullcontext(self.control))
        self.notices = absence_notices.AbsenceNotices(self.roster, leases, has_turns=True)

    def after(self, seconds, awaited=(0,), asked=range(NODES)):
        """Return node -> the notice that it gets."""
        self.clock.now += seconds
        self.notices.poll(Underway([request_to(n) for n in asked], None, False, set(awaited)))
        return {one.node_id - FIRST_ID: one.note for one in self.control.take_actions()}


@pytest.fixture
def order(nodes, monkeypatch):
    monkeypatch.setattr(absence_notices, "time", nodes)
    return Order(nodes)


def test_the_nodes_at_work_are_told_once_of_a_node_that_has_failed(order):
    assert order.after(0) == {}
    order.roster.mark_absent(3, "it has crashed")
    assert order.after(1, awaited=[0, 2]) == dict.fromkeys([0, 2], Absences(failed={3}))
    assert order.after(1, awaited=[0, 2]) == {}


def test_a_node_that_was_absent_before_the_order_is_no_news(order):
    order.roster.mark_cut_off(3, "the node is offline")
    assert order.after(0, asked=[0, 1, 2]) == {}


@pytest.mark.parametrize(("quiet", "named"), [({3}, [{3}]), ({2, 3}, [])])
def test_the_server_names_only_a_minority_as_unheard(order, quiet, named):
    """If it hears few nodes, its own line is the likelier fault."""
    order.quiet = quiet
    assert [note.unheard for note in order.after(0).values()] == named


def test_a_node_that_is_heard_again_is_no_longer_named(order):
    order.quiet = {3}
    assert order.after(0) == {0: Absences(unheard={3})}
    order.quiet = set()
    assert order.after(1) == {0: Absences()}


def test_without_turns_an_unheard_node_is_named_only_once_it_is_cut_off(order):
    order.notices.has_turns, order.quiet = False, {3}
    assert order.after(0) == {}
    order.roster.mark_cut_off(3, "the node is offline")
    assert order.after(1) == {0: Absences(unheard={3}, failed={3})}
    order.quiet = set()  # the models that it has trained alone must not count
    assert order.after(1) == {}
