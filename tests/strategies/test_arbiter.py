"""The ServerApp's decisions on paused nodes that no whole run reaches in a short time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flwr_gossip.server_free.quorum import PauseState
from flwr_gossip.strategies.nodes import arbiter
from flwr_gossip.strategies.nodes.messenger import Underway

NODES = range(4)


class Order:
    """An evaluation by four nodes, with a clock that only the test moves."""

    def __init__(self, monkeypatch):
        self.now, self.dismissed = 0.0, {}
        monkeypatch.setattr(arbiter, "time", SimpleNamespace(monotonic=lambda: self.now))
        members = [SimpleNamespace(node_id=node) for node in NODES]
        self.unheard, self.in_doubt = set(), set()
        roster = SimpleNamespace(live=set(NODES), members=members, node_of=int)
        contact = SimpleNamespace(
            unheard=self.unheard.copy,
            in_doubt=self.in_doubt.copy,
            dismiss=self.dismissed.__setitem__,
        )
        leases = SimpleNamespace(contact=contact, lines=SimpleNamespace(tell=lambda *_: None))
        self.arbiter = arbiter.Arbiter(roster, leases)

    def after(self, seconds, heard, awaited=NODES, asked=NODES):
        """Return the dismissed nodes; ``heard`` is paused node -> the nodes that it hears."""
        self.now += seconds
        run = SimpleNamespace(
            nodes=SimpleNamespace(voters=tuple(NODES)), options=SimpleNamespace(silence_s=10.0)
        )
        requests = [SimpleNamespace(node=node, last=3, run=run) for node in asked]
        pauses = {
            node: PauseState(round=3, awaited=frozenset(NODES) - side, heard=frozenset(side))
            for node, side in heard.items()
        }
        self.arbiter.look(Underway(requests, None, True, False, pauses, set(awaited)))
        return sorted(self.dismissed)


def test_one_paused_node_does_not_hold_up_a_majority_that_has_replied(monkeypatch):
    order, alone = Order(monkeypatch), {3: {3}}
    assert order.after(0, alone) == []
    assert order.after(30, alone, awaited={1, 2, 3}) == []
    assert order.after(1, alone, awaited={2, 3}) == []
    assert order.after(1, alone, awaited={3}) == [3]


def test_idle_nodes_do_not_outvote_the_paused_one(monkeypatch):
    order = Order(monkeypatch)
    for seconds in (0, 60):
        assert order.after(seconds, {3: {3}}, awaited={3}, asked=[3]) == []


def test_a_node_that_pauses_on_after_it_was_told_to_go_on_is_left_out(monkeypatch):
    order, side = Order(monkeypatch), {0, 1, 2}
    assert order.after(0, {0: side, 1: side}) == []
    assert order.after(30, {0: side, 1: side}) == [3]
    assert order.after(1, {1: side}) == [3]
    assert order.after(30, {1: side}) == [3]
    assert order.after(arbiter.RESUME_S, {1: side}) == [1, 3]
    assert order.dismissed[1].endswith("after it was told to go on")


@pytest.mark.parametrize(("in_doubt", "dismissed"), [(set(), [1]), ({2, 3}, [])])
def test_absent_nodes_that_may_train_on_keep_their_votes(monkeypatch, in_doubt, dismissed):
    order = Order(monkeypatch)
    order.arbiter.roster.live -= {2, 3}
    order.unheard.update({1, 2, 3})
    order.in_doubt.update(in_doubt)
    assert order.after(0, {0: {0}}) == []
    assert order.after(60, {0: {0}}) == dismissed
