"""Reports of other nodes mark a node as dead only if they are about the current segment."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from concurrent.futures import wait
from dataclasses import replace
from threading import Event

import pytest
from flwr.app import Error, Message

from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.messages import MissingModel, missing_to_table
from flwr_gossip.server_free.reachability import Probed, Unreachable
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult
from flwr_gossip.strategies.nodes import messenger
from flwr_gossip.strategies.nodes.joining import assemble
from flwr_gossip.strategies.nodes.roster import Roster
from support.apps import TIMEOUT_S, play, quadratic_app
from support.message_fields import fields_of, set_fields

SLOW, REPORTER, OTHER = 2, 0, 1
OF_SLOW = MissingModel(4, SLOW, SLOW, REPORTER, REPORTER, "silent", "no sign of life", "own model")


class Reporting(InProcessGrid):
    """Node 0 reports a missing model in its reply for the segment of rounds 5 and 6."""

    missing: MissingModel
    has_reported: bool = False
    looked_again: Event
    polled: Event

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        message_ids = list(message_ids)
        if self.has_reported:
            self.polled.set()
            if len(message_ids) == 1:  # only node 2 is still waited for
                self.looked_again.set()
        replies = list(super().pull_messages(message_ids))
        for reply in replies:
            record = fields_of(reply.content)
            if reply.metadata.src_node_id == 1000 + REPORTER and record.get("rounds") == [5, 6]:
                set_fields(reply.content, missing_models=missing_to_table([self.missing]))
                self.has_reported = True
        return replies

    def close(self) -> None:
        self.polled.set()
        self.looked_again.set()
        super().close()


def run_with_report(
    missing: MissingModel, monkeypatch: pytest.MonkeyPatch, grace_s: float = 0.0
) -> GossipResult:
    """Run four segments of two rounds; nodes 1 and 2 take long to reply to the third."""
    monkeypatch.setattr(messenger, "_GRACE_S", grace_s)
    looked_again, polled = Event(), Event()
    fields = {"missing": missing, "looked_again": looked_again, "polled": polled}
    grid_type = type("Grid", (Reporting,), fields)

    def before_train(node: int, round: int) -> None:
        if (node, round) == (SLOW, 6):
            assert looked_again.wait(TIMEOUT_S)  # until the report is processed, or the run is over
        if (node, round) == (OTHER, 6):
            assert polled.wait(TIMEOUT_S)  # the others are waited for though node 2 counts as dead

    app = quadratic_app(before_train=before_train)
    strategy = Gossip("alone", rounds_per_message=2, fraction_evaluate=0.0)
    return play(strategy, app, 4, 8, grid={"max_workers": 4}, grid_type=grid_type)


@pytest.mark.parametrize(
    ("missing", "dies"),
    [
        (OF_SLOW, True),
        (
            replace(OF_SLOW, round=3),
            False,
        ),  # from the previous segment, passed on with a model that is read now
        (replace(OF_SLOW, kind="gone"), False),  # its client of the previous segment ended
        (replace(OF_SLOW, kind="dropped"), False),
    ],
    ids=["now", "earlier", "ended earlier", "dropped"],
)
@pytest.mark.slow
def test_outdated_reports_do_not_remove_a_working_node(
    missing: MissingModel, dies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = run_with_report(missing, monkeypatch)
    first, *later = result.missing_models
    assert first == missing
    assert dies or not later  # the last model of a node that has died may be missing as well
    assert result.failures == ({SLOW: ["no sign of life"]} if dies else {})


def test_a_node_that_is_reported_dead_may_still_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_with_report(OF_SLOW, monkeypatch, grace_s=60.0).failures == {}


def test_one_node_cannot_report_all_others_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    """It replies first, and names three nodes that are still at work."""
    monkeypatch.setattr(messenger, "_GRACE_S", 0.0)
    polls, has_reported = itertools.count(), Event()

    class Lying(InProcessGrid):
        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            if has_reported.is_set() and next(polls) == 3:
                others_may_reply.set()
                # All in one poll: after one reply, the other two are no majority any more.
                wait(list(self._pending.values()), TIMEOUT_S)
            replies = list(super().pull_messages(message_ids))
            for reply in replies:
                record = fields_of(reply.content)
                if reply.metadata.src_node_id == 1000 + REPORTER and record.get("rounds") == [5, 6]:
                    dead = [replace(OF_SLOW, holder=node, slot=node) for node in (1, 2, 3)]
                    set_fields(reply.content, missing_models=missing_to_table(dead))
                    has_reported.set()
            return replies

    others_may_reply = Event()

    def before_train(node: int, round: int) -> None:
        if node != REPORTER and round == 6:
            others_may_reply.wait(60.0)

    strategy = Gossip("alone", rounds_per_message=2, fraction_evaluate=0.0)
    app = quadratic_app(before_train=before_train)
    result = play(strategy, app, 4, 8, grid={"max_workers": 4}, grid_type=Lying)
    assert result.failures == {}


@pytest.fixture
def roster() -> Iterator[Roster]:
    with InProcessGrid(quadratic_app(), 4) as grid:
        yield Roster(grid, assemble(grid, 4, 60.0))


def test_a_clients_end_counts_only_for_its_own_segment(roster: Roster) -> None:
    roster.start_exchange(first_read=4)
    roster.add_report(REPORTER, [replace(OF_SLOW, kind="gone", round=5)], Probed())
    assert roster.reported_dead() == {SLOW: "no sign of life"}


def test_a_reader_that_never_connected_does_not_prove_the_holder_dead(roster: Roster) -> None:
    lost = Unreachable(REPORTER, SLOW, "10.0.0.3:9400", "refused", "nobody listens")
    roster.add_report(REPORTER, [OF_SLOW], Probed((), (lost,)))
    assert roster.reported_dead() == {}


def test_a_pair_that_connected_before_shows_that_the_holder_is_gone(roster: Roster) -> None:
    lost = Unreachable(1, SLOW, "10.0.0.3:9400", "refused", "nobody listens")
    roster.add_report(0, [], Probed((), (replace(lost, reader=0),)))
    roster.add_report(1, [], Probed((SLOW,)))
    assert roster.reported_dead() == {}
    roster.mark_absent(1, "restarted")
    roster.enter(1, roster.members[1])
    roster.start_exchange(first_read=4)
    roster.add_report(1, [], Probed((), (lost,)))  # it probes anew
    assert list(roster.reported_dead()) == [SLOW]


def test_a_node_that_trains_but_whose_models_stay_missing_is_not_back_in_each_segment(
    roster: Roster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "flwr")
    roster.mark_absent(SLOW, "killed")
    roster.enter(SLOW, roster.members[SLOW])
    caplog.clear()
    for first in (5, 7, 9):
        roster.start_exchange(first_read=first - 1)
        roster.add_trainings(SLOW, [first])
        roster.add_report(SLOW, [], Probed())
        roster.add_report(REPORTER, [replace(OF_SLOW, round=first)], Probed())
        roster.log_exchange()
    assert caplog.messages == [
        "node 2 (partition-id 2) is back.",
        "models of node 2 are missing: round 5: no sign of life",
    ]


class ActorDiedError(Exception):
    """Ray's error, by its name."""


class DeadActor(InProcessGrid):
    """Flower's simulation after one of its processes has died: it gets nearly all messages."""

    num_calls = 0

    def call(self, message: Message) -> Message:
        self.num_calls += 1
        if self.num_calls > 12 and self.num_calls % 5:
            node_id = message.metadata.dst_node_id
            error = Error(ErrorCode.UNKNOWN, f"{ActorDiedError}:<'the actor of {node_id} died'>")
            return Message(error, reply_to=message)
        return super().call(message)


def test_a_run_that_lost_most_nodes_with_a_process_is_no_success() -> None:
    with pytest.raises(NoNodesLeft, match="a process of Flower's simulation has died"):
        play(Gossip("ring"), quadratic_app(), 6, 10, grid_type=DeadActor)
