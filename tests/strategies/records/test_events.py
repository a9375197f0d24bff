"""The run folder and the checkpoint keep what has happened to the nodes and to the run."""

from __future__ import annotations

import time

import pytest

from flwr_gossip.server_free.flower_internals.error_replies import unavailable
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.events import Event, latest_versions, still_absent
from flwr_gossip.strategies import Gossip
from flwr_gossip.tools.report import read_all
from flwr_gossip.tools.report.story import story_of
from flwr_gossip.tools.report.verdicts import outlier_nodes
from support.apps import Crash, CrashingApp, play, quadratic_app


def crash_in(*turns):
    def before_train(node, round):
        if (node, round) in turns:
            raise Crash("no power")

    return quadratic_app(before_train=before_train)


def told(folder):
    return [(one.kind, one.round, one.nodes) for one in read_run(folder).events]


class Dying(Gossip):
    """Its ServerApp dies in round 3, before that is saved."""

    def aggregate_train(self, server_round, replies):
        if server_round == 3 and not self.settings.resume:
            raise InterruptedError
        return super().aggregate_train(server_round, replies)


def test_the_end_of_an_event_replaces_its_beginning():
    pause, outage = Event.now("pause", 3, {2, 1}, since_s=5.0), Event.now("outage", 3)
    first, second = latest_versions([pause, outage, pause.over()])
    assert (first.nodes, second) == ((1, 2), outage)
    assert first.ended >= first.began + 5.0


def test_a_cause_from_another_machine_is_one_short_line():
    cause = Event.now("absence", 1, [0], "a\n  b\x1b" + "c" * 9999).cause
    assert cause.isprintable()
    assert len(cause) < 400


def test_a_node_is_absent_until_it_returns_or_is_removed():
    kinds = [("absence", [0, 1, 2]), ("return", [0]), ("removal", [1]), ("pause", [3])]
    assert still_absent(Event.now(kind, 1, nodes) for kind, nodes in kinds) == {2}


def test_a_node_that_flower_cannot_reach_has_not_failed(tmp_path, monkeypatch):
    call = CrashingApp.__call__

    def without_an_answer(app, message, context):
        reply = call(app, message, context)
        return unavailable(message, "in any words") if reply.has_error() else reply

    monkeypatch.setattr(CrashingApp, "__call__", without_an_answer)
    play(Gossip(folder=tmp_path), crash_in((1, 2)), 3, 6)
    assert outlier_nodes(read_all([tmp_path])[0], "loss") == {1: "unreachable"}


def test_a_crash_is_an_absence_until_the_node_returns(tmp_path):
    before = time.time()
    play(Gossip(folder=tmp_path), crash_in((1, 2)), 3, 6)
    start, absence, back = read_run(tmp_path).events
    assert told(tmp_path)[:2] == [("start", 1, ()), ("absence", 2, (1,))]
    assert (back.kind, back.nodes) == ("return", (1,))
    assert "no power" in absence.cause
    assert not absence.is_unreachable
    assert before <= start.began <= absence.began <= back.began <= time.time()


@pytest.mark.slow
def test_a_resumed_run_has_the_events_of_a_segment_that_was_never_saved(tmp_path):
    first, second, saved = tmp_path / "first", tmp_path / "second", tmp_path / "checkpoint"
    with pytest.raises(InterruptedError):
        play(Dying(folder=first, checkpoint=saved), crash_in((1, 3)), 3, 6)
    play(Dying(folder=second, resume=saved), crash_in(), 3, 6)
    assert told(first) == [("start", 1, ()), ("absence", 3, (1,))]
    assert read_run(second).events[:2] == read_run(first).events
    assert told(second)[2:] == [("resume", 3, ()), ("return", 3, (1,))]


@pytest.mark.slow
def test_the_report_of_a_resumed_run_tells_the_whole_training(tmp_path):
    saved = tmp_path / "checkpoint"
    play(Gossip(checkpoint=saved, evaluate_every=2), crash_in((1, 2)), 3, 6)
    play(Gossip(resume=saved, evaluate_every=2, folder=tmp_path / "run"), crash_in(), 3, 10)
    (reading,) = read_all([tmp_path / "run"])
    assert [(one.round, one.updates) for one in reading.evaluations] == [
        (round, 3 * round) for round in (2, 4, 6, 8, 10)
    ]
    assert [one.kind for one in story_of(reading).listed_episodes] == ["absence", "resume"]
    assert outlier_nodes(reading, "first") == {1: "failed"}
