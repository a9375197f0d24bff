"""The ServerApp's decisions on paused nodes that no whole run reaches in a short time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from flwr_gossip.server_free.connectivity.quorum import PauseState
from flwr_gossip.strategies.control.machine import arbiter
from flwr_gossip.strategies.control.machine.actions import Tell

NODES = range(4)


class Order:
    """An evaluation by four nodes."""

    def __init__(self):
        self.now, self.dismissed = 0.0, {}
        self.live, self.unheard, self.in_doubt = set(NODES), set(), set()
        self.arbiter = arbiter.Arbiter()
        self.detector = SimpleNamespace(
            unheard=self.unheard.copy, in_doubt=self.in_doubt.copy, quiet=lambda _: self.unheard
        )

    def after(self, seconds, heard, awaited=NODES, asked=NODES):
        """Return the dismissed nodes; ``heard`` is paused node -> the nodes that it hears."""
        self.now += seconds
        pauses = {
            node: PauseState(round=3, awaited=frozenset(NODES) - side, heard=frozenset(side))
            for node, side in heard.items()
        }
        order = arbiter.OrderState(
            node_ids=NODES,
            nodes={node: node for node in NODES},
            live=frozenset(self.live),
            voters=frozenset(NODES),
            recipients=frozenset(asked),
            awaited=set(awaited),
            pauses=pauses,
            silence_s=10.0,
            has_more_rounds=False,
            has_turns=True,
        )
        self.ruling = self.arbiter.poll(self.now, order, self.detector)
        self.dismissed |= self.ruling.dismissed
        return sorted(self.dismissed)

    @property
    def notes(self):
        return {one.node_id: one.note for one in self.ruling.actions if isinstance(one, Tell)}


def test_one_paused_node_does_not_hold_up_a_majority_that_has_replied():
    order, alone = Order(), {3: {3}}
    assert order.after(0, alone) == []
    assert order.after(30, alone, awaited={1, 2, 3}) == []
    assert order.after(1, alone, awaited={2, 3}) == []
    assert order.after(1, alone, awaited={3}) == [3]


def test_idle_nodes_do_not_outvote_the_paused_one():
    order = Order()
    for seconds in (0, 60):
        assert order.after(seconds, {3: {3}}, awaited={3}, asked=[3]) == []


def test_a_node_that_pauses_on_after_it_was_told_to_go_on_is_left_out():
    order, side = Order(), {0, 1, 2}
    assert order.after(0, {0: side, 1: side}) == []
    assert order.after(30, {0: side, 1: side}) == [3]
    assert order.after(1, {1: side}) == [3]
    assert order.after(30, {1: side}) == [3]
    assert order.after(arbiter.RESUME_S, {1: side}) == [1, 3]
    assert order.dismissed[1].endswith("after it was told to go on")


@pytest.mark.parametrize(("in_doubt", "dismissed"), [(set(), [1]), ({2, 3}, [])])
def test_absent_nodes_that_may_train_on_keep_their_votes(in_doubt, dismissed):
    order = Order()
    order.live -= {2, 3}
    order.unheard.update({1, 2, 3})
    order.in_doubt.update(in_doubt)
    assert order.after(0, {0: {0}}) == []
    assert order.after(60, {0: {0}}) == dismissed


def test_a_side_is_told_to_go_on_only_when_the_others_are_absent():
    order, halves = Order(), {0: {0, 1}, 1: {0, 1}, 2: {2, 3}}
    order.after(0, halves, awaited={0, 1, 2})
    order.unheard.add(3)
    order.after(1, halves, awaited={0, 1, 2})
    assert order.after(30, halves, awaited={0, 1, 2}) == [2, 3]
    assert (order.ruling.absent.keys(), order.notes) == ({3}, {})
    order.live -= {2, 3}
    order.after(1, halves, awaited={0, 1})
    assert [order.notes[node].given_up for node in (0, 1)] == [{2, 3}] * 2


def test_the_nodes_at_work_are_told_once_of_a_node_that_has_failed():
    order = Order()
    order.after(0, {}, awaited=[0])
    assert order.notes == {}
    order.live.remove(3)
    order.after(1, {}, awaited=[0])
    assert {node: note.failed for node, note in order.notes.items()} == {0: {3}}
    order.after(1, {}, awaited=[0])
    assert order.notes == {}


@pytest.mark.parametrize(("quiet", "named"), [({3}, [{3}]), ({2, 3}, [])])
def test_the_server_names_only_a_minority_as_unheard(quiet, named):
    """If it hears few nodes, its own line is the likelier fault."""
    order = Order()
    order.unheard.update(quiet)
    order.after(0, {}, awaited=[0])
    assert [note.unheard for note in order.notes.values()] == named
