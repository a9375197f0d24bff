"""The mailbox: when models are kept, dropped or refused, and which readers are woken."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.serialization import encode
from flwr_gossip.server_free.errors import MailboxFull, PeerError
from flwr_gossip.server_free.peers.auth import fingerprint
from flwr_gossip.server_free.peers.server import retention, training_state
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import (
    INITIAL,
    Answer,
    Kind,
    ModelId,
    NotComing,
    NotReady,
    Ready,
    StaleRun,
    final_id,
)
from flwr_gossip.strategies.planning import scheduler

KEY, OTHER_KEY = b"k" * 32, b"o" * 32
MODEL = encode({"w": np.arange(10, dtype=np.float32)})
OTHER = encode({"w": np.arange(10, dtype=np.float32) + 1})


def at(round: int, node: int = 0) -> ModelId:
    return ModelId(round, slot=0, node=node)


@contextmanager
def many_switches() -> Iterator[None]:
    """Make threads switch as often as possible, to provoke races."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        yield
    finally:
        sys.setswitchinterval(before)


@pytest.fixture
def box() -> Mailbox:
    box = Mailbox(max_bytes=1000)
    box.open("t", KEY)
    return box


def test_read_models_are_dropped_when_two_newer_rounds_are_here(box: Mailbox) -> None:
    for round in (1, 2, 3):
        box.put("t", at(round), MODEL, readers=[7])
    assert box.stored_ids("t") == (at(1), at(2), at(3))
    box.delivered("t", at(1), 7)
    assert box.stored_ids("t") == (at(2), at(3))
    box.delivered("t", at(2), 7)
    box.delivered("t", at(3), 7)
    assert box.stored_ids("t") == (at(2), at(3))
    box.put("t", at(9), MODEL)
    assert box.stored_ids("t") == (at(3), at(9))


def test_a_reader_whose_connection_broke_may_ask_again(box: Mailbox) -> None:
    box.put("t", at(1), MODEL, readers=[7])
    box.delivered("t", at(1), 7, retry_s=60.0)
    for round in (2, 3, 4):
        box.put("t", at(round), MODEL)
    assert isinstance(box.peek("t", at(1), 7), Ready)
    box.peek("t", at(2), 7)  # the reader has gone on
    box.put("t", at(5), MODEL)
    assert box.stored_ids("t") == (at(4), at(5))


def test_a_retry_is_possible_only_for_a_while(
    box: Mailbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flwr_gossip.server_free.peers.server.training_state.RETRY_ROUNDS", 8)
    for round in range(1, 13):
        box.put("t", at(round), MODEL, readers=[7])
        box.delivered("t", at(round), 7, retry_s=60.0 if round != 10 else 1e-9)
    assert box.stored_ids("t") == tuple(map(at, (5, 6, 7, 8, 9, 11, 12)))


def test_models_kept_for_retries_make_room_for_new_ones(box: Mailbox) -> None:
    most = box.memory.max_bytes // MODEL.nbytes
    for round in range(1, 2 * most):
        with box.memory.reserve("t", MODEL.nbytes, round) as room:
            box.put("t", at(round), MODEL, [7], reservation=room)
        box.delivered("t", at(round), 7, retry_s=60.0)
    assert box.trainings.nbytes <= box.memory.max_bytes


def test_models_kept_for_retries_make_room_for_another_training() -> None:
    box = Mailbox(max_bytes=6 * MODEL.nbytes)
    for name in "tu":
        box.open(name, KEY)
        box.attach(name, 0, "s")
    for round in range(1, 7):
        box.put("t", at(round), MODEL, [7])
        box.delivered("t", at(round), 7, retry_s=60.0)
    for round in range(1, 5):
        box.put("u", at(round), MODEL, [7])
    assert box.stored_ids("t") == (at(5), at(6))


def test_a_peer_needs_room_for_four_models() -> None:
    """The initial model, the last of the previous segment, the previous round, and the next one."""
    box = Mailbox(max_bytes=4 * MODEL.nbytes)
    box.open("t", KEY)
    box.put("t", INITIAL, MODEL)
    for round in range(1, 13):
        if round % 3 == 1:
            box.attach("t", 0, f"segment {round}", first=round, last=round + 2)
        with box.memory.reserve("t", MODEL.nbytes, round) as room:
            box.put("t", at(round), MODEL, [7], keep=round % 3 == 0, reservation=room)
        box.delivered("t", at(round), 7, retry_s=60.0)
    assert box.trainings.nbytes == box.memory.max_bytes


def test_unread_models_stay(box: Mailbox) -> None:
    for round in range(1, 8):
        box.put("t", at(round), MODEL, readers=[7, 8])
        box.delivered("t", at(round), 7)
    assert len(box.stored_ids("t")) == 7


def test_missing_readers_are_not_waited_for(box: Mailbox) -> None:
    box.attach("t", 0, "s")
    for round in range(1, 5):
        box.put("t", at(round), MODEL, readers=[7])
    box.report_missing("t", "s", {7: "silent"})
    assert box.stored_ids("t") == (at(3), at(4))
    for round in range(5, 9):
        box.put("t", at(round), MODEL, readers=[7])
    assert box.stored_ids("t") == (at(7), at(8))


def test_readers_found_alive_are_waited_for_again(box: Mailbox) -> None:
    box.attach("t", 0, "s")
    for round in range(1, 5):
        box.put("t", at(round), MODEL, readers=[7, 8])
    box.report_missing("t", "s", {7: "silent", 8: "silent"})
    assert box.stored_ids("t") == (at(3), at(4))
    box.mark_alive("t", 7)
    assert box.known_missing("t", "s") == {8: "silent"}
    box.report_missing("t", "s", {}, alive=[8])
    assert box.known_missing("t", "s") == {}
    box.delivered("t", at(3), 8)
    for round in range(5, 8):
        box.put("t", at(round), MODEL, readers=[7])
    assert box.stored_ids("t") == tuple(at(round) for round in range(3, 8))
    box.delivered("t", at(3), 7)
    assert box.stored_ids("t")[0] == at(4)


def test_readers_are_told_that_a_client_waits_for_others(box: Mailbox) -> None:
    attachment, woken = box.attach("t", 0, "s"), []
    with box.watch("t", 0, lambda: woken.append(1)):
        box.wait(attachment, True)
        assert woken
    assert box.peek("t", at(1), 7) == NotReady(True, 0, {}, waiting=True)
    box.wait(attachment, False)
    assert box.peek("t", at(1), 7) == NotReady(True, 0, {}, waiting=False)
    box.wait(attachment, True)
    working = box.attach("t", 0, "s")
    assert box.peek("t", at(1), 7) == NotReady(True, 0, {}, waiting=False)
    box.detach(working)
    box.detach(attachment)
    box.wait(attachment, True)
    assert box.peek("t", at(1), 7) == NotReady(False, 0, {}, waiting=False)
    box.attach("t", 0, "s")
    assert box.peek("t", at(1), 7) == NotReady(True, 0, {}, waiting=False)


def test_readers_are_told_how_long_a_client_has_been_working(
    box: Mailbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(training_state.time, "monotonic", lambda: now)

    def working_s() -> float:
        answer = box.peek("t", at(9), 7)
        assert isinstance(answer, NotReady)
        return answer.working_s

    assert working_s() == 0
    attachment = box.attach("t", 0, "s")
    now = 105.0
    assert working_s() == 5
    box.put("t", at(1), MODEL)
    now = 107.0
    assert working_s() == 2
    ready = box.peek("t", at(1), 7)
    assert isinstance(ready, Ready) and ready.state.working_s == 2
    box.wait(attachment, True)
    now = 200.0
    assert working_s() == 0
    box.wait(attachment, False)
    now = 203.0
    assert working_s() == 3


def test_models_are_dropped_when_their_reader_asks_for_a_later_round(box: Mailbox) -> None:
    for round in range(1, 5):
        box.put("t", at(round), MODEL, readers=[7])
    box.peek("t", at(4), reader=7)
    box.put("t", at(5), MODEL, readers=[7])
    assert box.stored_ids("t") == (at(4), at(5))


def test_a_reader_that_does_not_wait_gets_the_newest_model_of_the_slot(box: Mailbox) -> None:
    def got(round: int, max_staleness: int) -> Answer:
        return box.peek("t", at(round), 7, "", max_staleness and max(1, round - max_staleness))

    for round, model in ((3, MODEL), (4, OTHER)):
        box.put("t", at(round), model)
    assert isinstance(got(6, 0), NotReady)
    assert isinstance(got(6, 1), NotReady)
    for round, max_staleness, model in ((3, 2, MODEL), (6, 2, OTHER), (1, 1, OTHER)):
        answer = got(round, max_staleness)
        assert isinstance(answer, Ready) and answer.model is model


def test_readers_of_older_segments_are_not_waited_for(box: Mailbox) -> None:
    for round, segment in enumerate("abcd", start=1):
        box.detach(box.attach("t", 0, segment))
        box.put("t", at(round), MODEL, readers=[7])
    assert box.stored_ids("t") == (at(3), at(4))


def test_rounds_are_counted_over_all_nodes_of_the_host(box: Mailbox) -> None:
    box.put("t", at(1, node=0), MODEL)
    box.put("t", at(2, node=1), MODEL)
    box.put("t", at(3, node=2), MODEL)
    assert box.stored_ids("t") == (at(2, node=1), at(3, node=2))


def test_round_zero_stays_until_the_training_is_closed(box: Mailbox) -> None:
    box.put("t", INITIAL, MODEL)
    for round in range(1, 6):
        box.put("t", at(round), MODEL)
    assert box.stored_ids("t")[0] == INITIAL
    box.trainings.close("t")
    assert box.stored_ids("t") == ()
    assert box.trainings.nbytes == 0


def test_a_model_that_does_not_fit_is_refused_with_the_numbers(box: Mailbox) -> None:
    for round in range(1, 26):
        box.put("t", at(round), MODEL, readers=[7])
    says = r"holds 1000 bytes of its limit of 1000.*40 bytes.*Mailbox\(max_bytes="
    with pytest.raises(MailboxFull, match=says):
        box.put("t", at(26), MODEL, readers=[7])
    box.peek("t", at(25), reader=7)
    box.delivered("t", at(1), 7)
    box.put("t", at(26), MODEL, readers=[7])
    assert box.trainings.nbytes == len(box.stored_ids("t")) * 40


def test_an_idle_training_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    box = Mailbox(max_bytes=100)
    box.open("old", KEY)
    box.put("old", INITIAL, MODEL)
    box.put("old", at(1), MODEL)
    box.open("new", KEY)
    with pytest.raises(MailboxFull):
        box.put("new", INITIAL, MODEL)
    monkeypatch.setattr(retention, "IDLE_S", -1.0)
    attachment = box.attach("old", 0, "s")
    with pytest.raises(MailboxFull):
        box.put("new", INITIAL, MODEL)
    box.detach(attachment)
    box.put("new", INITIAL, MODEL)
    assert box.key("old") is None


def test_runs_that_died_make_room_before_one_that_has_just_finished(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The finished run may still evaluate its models."""
    now = 1000.0
    monkeypatch.setattr(retention.time, "monotonic", lambda: now)
    box = Mailbox(max_bytes=120)
    for name in ("died", "at work", "finished"):
        box.open(name, KEY, final=name == "finished")
        box.put(name, INITIAL, MODEL)
        if name == "died":
            now += retention.IDLE_S + 1
    attachment = box.attach("at work", 0, "s")
    box.open("new", KEY)
    box.put("new", INITIAL, MODEL)
    assert (box.stored_ids("died"), box.stored_ids("finished")) == ((), (INITIAL,))
    box.put("new", at(1), MODEL)
    assert (box.stored_ids("finished"), box.stored_ids("at work")) == ((), (INITIAL,))
    box.detach(attachment)
    with pytest.raises(MailboxFull, match="Other runs have 40 bytes, freed 900 s after"):
        box.put("new", at(2), MODEL)
    now += retention.IDLE_S + 1
    box.put("new", at(2), MODEL)


def test_a_run_keeps_its_models_during_the_longest_segment_of_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 1000.0
    monkeypatch.setattr(retention.time, "monotonic", lambda: now)
    box = Mailbox(max_bytes=100)
    for name in ("waiting", "at work"):
        box.open(name, KEY)
        box.put(name, INITIAL, MODEL)
    now += 1.2 * scheduler._LONGEST_S
    with pytest.raises(MailboxFull):
        box.put("at work", at(1), MODEL)
    assert box.stored_ids("waiting") == (INITIAL,)


def test_privacy_budgets_never_make_room() -> None:
    box = Mailbox(max_bytes=100)
    box.open("first", KEY, final=True)
    for id in (ModelId.account(0), final_id(0)):
        box.put("first", id, MODEL)
    box.open("new", KEY)
    box.put("new", at(1), MODEL, readers=[1])
    assert box.stored_ids("first") == (ModelId.account(0),)


def test_final_models_make_room_last() -> None:
    box = Mailbox(max_bytes=160)
    for name in ("first", "second"):
        box.open(name, KEY, final=True)
        box.put(name, INITIAL, MODEL)
        box.put(name, final_id(0), MODEL)
    box.open("new", KEY)
    for round in (1, 2):
        box.put("new", at(round), MODEL, readers=[1])
    assert (box.stored_ids("first"), box.stored_ids("second")) == ((final_id(0),), (final_id(0),))
    box.put("new", at(3), MODEL, readers=[1])
    assert (box.key("first"), box.stored_ids("second")) == (None, (final_id(0),))


def test_a_resumed_training_is_not_finished() -> None:
    box = Mailbox(max_bytes=40)
    box.open("t", KEY, final=True)
    box.put("t", INITIAL, MODEL)
    box.open("t", OTHER_KEY, run_no=1)
    box.open("new", KEY)
    with pytest.raises(MailboxFull):
        box.put("new", INITIAL, MODEL)


def test_models_being_received_count_towards_the_limit(box: Mailbox) -> None:
    with box.memory.reserve("t", 900):
        box.put("t", at(1), MODEL)
        says = "holds 40 bytes and is receiving 900 bytes of its limit of 1000"
        with pytest.raises(MailboxFull, match=says), box.memory.reserve("t", 80):
            pass
        with box.memory.reserve("t", 60):
            pass
    with box.memory.reserve("t", 960):
        pass


@pytest.mark.parametrize("with_store", [False, True])
def test_concurrent_writers_do_not_exceed_the_limit(tmp_path: Path, with_store: bool) -> None:
    box = Mailbox(max_bytes=25 * MODEL.nbytes, store=Store(tmp_path) if with_store else None)
    box.memory.restore()
    box.open("t", KEY)
    most: list[int] = []

    def write(node: int) -> bool:
        try:
            box.put("t", at(1, node), MODEL, readers=[99])
        except MailboxFull:
            return False
        finally:
            most.append(box.trainings.nbytes)
        return True

    with many_switches(), ThreadPoolExecutor(16) as writers:
        got_in = list(writers.map(write, range(60)))
    assert max(most) <= box.memory.max_bytes
    assert sum(got_in) == 25 == box.trainings.num_models
    box.trainings.disk.close()


def test_a_reservation_lasts_until_the_model_is_stored(box: Mailbox) -> None:
    with box.memory.reserve("t", 1000) as room:
        box.put("t", at(1), MODEL, reservation=room)
        with box.memory.reserve("t", 960):  # the model was smaller than its reservation
            pass
    box.put("t", at(2), MODEL)
    assert box.trainings.nbytes == 80


def test_replacing_a_model_of_an_older_run_needs_no_more_room() -> None:
    box = Mailbox(max_bytes=MODEL.nbytes)
    box.open("t", KEY)
    box.put("t", at(1), MODEL)
    box.open("t", OTHER_KEY, resumed=1, run_no=1)
    box.put("t", at(1), OTHER)
    larger = encode({"w": np.zeros(11, np.float32)})
    box.open("t", b"3" * 32, resumed=1, run_no=2)
    with pytest.raises(MailboxFull):
        box.put("t", at(1), larger)


def test_the_same_model_may_be_published_again_but_no_other(box: Mailbox) -> None:
    box.put("t", at(1), MODEL, readers=[7])
    box.put("t", at(1), encode({"w": np.arange(10, dtype=np.float32)}), readers=[7])
    with pytest.raises(PeerError, match="round 1, slot 0, node 0 was already published"):
        box.put("t", at(1), OTHER)
    assert box.trainings.nbytes == 40


def test_a_node_replaces_its_account_which_stays_in_a_resumed_run(box: Mailbox) -> None:
    account = ModelId.account(0)
    box.put("t", account, MODEL)
    box.put("t", account, OTHER)
    for round in range(1, 9):
        box.put("t", at(round), MODEL)
    box.open("t", OTHER_KEY, resumed=8, run_no=1)
    answer = box.peek("t", account, 0)
    assert isinstance(answer, Ready) and answer.model is OTHER


def test_a_new_key_is_a_resumed_run(box: Mailbox) -> None:
    box.put("t", at(1), MODEL)
    box.put("t", at(2), MODEL, readers=[7])
    box.detach(box.attach("t", 0, "s"), "crashed")
    box.open("t", OTHER_KEY, resumed=1, run_no=1)
    assert box.key("t") == OTHER_KEY
    assert box.stored_ids("t") == (at(1),)
    assert isinstance(box.peek("t", at(1), 7), Ready)
    assert isinstance(box.peek("t", at(2), 7), NotReady)
    box.put("t", at(1), OTHER)
    answer = box.peek("t", at(1), 7)
    assert isinstance(answer, Ready) and answer.model is OTHER
    assert box.trainings.nbytes == 40


def test_a_resumed_run_has_no_final_model_yet(box: Mailbox) -> None:
    box.put("t", INITIAL, MODEL)
    box.put("t", final_id(0), MODEL)
    box.open("t", OTHER_KEY, resumed=5, run_no=1)
    assert box.stored_ids("t") == (INITIAL,)


def test_kept_models_stay_for_two_more_segments(box: Mailbox) -> None:
    for number, segment in enumerate("abc", start=1):
        box.attach("t", 0, segment)
        box.put("t", at(number), MODEL, keep=True)
    box.open("t", OTHER_KEY, resumed=2, run_no=1)
    for number, segment in enumerate("de", start=3):
        box.attach("t", 0, segment)
        for round in (number, number + 10):
            box.put("t", at(round), MODEL, keep=True)
        assert isinstance(box.peek("t", at(2), 7), Ready) == (segment == "d")


def test_an_older_run_cannot_write_into_a_resumed_training(
    box: Mailbox,
) -> None:
    older, newer = fingerprint(KEY), fingerprint(OTHER_KEY)
    box.put("t", at(1), MODEL, run=older)
    attachment = box.attach("t", 0, "s", first=1, last=9, run=older)
    box.open("t", OTHER_KEY, resumed=1, run_no=1)
    assert box.peek("t", at(2), 7) == NotReady(started=False, round=0, known_missing={})
    for write in (
        lambda: box.put("t", at(2), MODEL, run=older),
        lambda: box.put("t", at(1), MODEL, run=older),
        lambda: box.attach("t", 0, "s", run=older),
        lambda: box.report_missing("t", "s", {1: "gone"}, run=older),
        lambda: box.open("t", KEY),
    ):
        with pytest.raises(PeerError, match="another run has taken up training 't'"):
            write()
    box.wait(attachment, True)
    box.detach(attachment, "crashed")
    assert box.peek("t", at(2), 7) == NotReady(started=False, round=0, known_missing={})
    box.put("t", at(2), OTHER, run=newer)
    assert (box.key("t"), box.stored_ids("t")) == (OTHER_KEY, (at(1), at(2)))


def test_an_older_run_cannot_take_back_a_training_from_a_peer_that_never_met_it(
    box: Mailbox,
) -> None:
    """The peer was restarted without its store, or its node was not active in the older run."""
    box.open("u", OTHER_KEY, resumed=2, run_no=2)
    box.put("u", at(3), MODEL, run=fingerprint(OTHER_KEY))
    for run_no in (0, 1, 2):  # 2: of a copy of the same checkpoint
        with pytest.raises(StaleRun, match="another run has taken up training 'u'"):
            box.open("u", KEY, run_no=run_no)
    assert (box.key("u"), box.stored_ids("u")) == (OTHER_KEY, (at(3),))
    box.open("u", OTHER_KEY, resumed=2, run_no=2)
    box.open("u", KEY, resumed=3, run_no=3)
    assert (box.key("u"), box.stored_ids("u")) == (KEY, (at(3),))


def test_a_resumed_run_does_not_wait_for_models_missing_before(box: Mailbox) -> None:
    box.open("u", KEY, resumed=5)
    answer = box.peek("u", at(5), 7)
    assert answer == NotComing("dropped", "the run was resumed after round 5 without it")
    assert box.peek("u", at(6), 7) == NotReady(started=False, round=0, known_missing={})


def test_a_missing_model_of_an_older_round_was_dropped(box: Mailbox) -> None:
    for round in (1, 2, 5):
        box.put("t", at(round), MODEL)
    assert box.peek("t", at(3), 7) == NotComing(
        "dropped", "it has published round 5 and no longer has it"
    )
    assert box.peek("t", at(6), 7) == NotReady(started=False, round=5, known_missing={})


def test_attached_gone_and_back(box: Mailbox) -> None:
    assert box.peek("t", at(1), 7) == NotReady(False, 0, {})
    first = box.attach("t", 0, "s")
    assert box.peek("t", at(1), 7) == NotReady(True, 0, {})
    box.put("t", at(1), MODEL)
    box.detach(first, "its client process ended")
    assert isinstance(box.peek("t", at(1), 7), Ready)
    assert box.peek("t", at(2), 7) == NotComing("gone", "its client process ended")
    second = box.attach("t", 0, "s")
    assert box.peek("t", at(2), 7) == NotReady(True, 1, {})
    box.detach(first, "again")
    assert box.peek("t", at(2), 7) == NotReady(True, 1, {})
    box.detach(second)
    assert box.peek("t", at(2), 7) == NotReady(False, 1, {})


def test_a_client_that_evaluates_keeps_its_node_from_other_runs_only(box: Mailbox) -> None:
    box.open("u", OTHER_KEY)
    attachment = box.attach("t", 0, "")
    assert box.peek("u", at(1), 7) == NotReady(False, 0, {}, busy=True)
    assert box.peek("t", at(1), 7) == NotReady(False, 0, {})
    box.detach(attachment, "crashed")
    assert box.peek("u", at(1), 7) == NotReady(False, 0, {})
    assert box.peek("t", at(1), 7) == NotReady(False, 0, {})


def test_one_of_two_clients_of_a_node_may_die(box: Mailbox) -> None:
    old, new = box.attach("t", 0, "s"), box.attach("t", 0, "s")
    box.detach(old, "died")
    assert box.peek("t", at(1), 7) == NotReady(True, 0, {})
    box.detach(new, "died too")
    assert box.peek("t", at(1), 7) == NotComing("gone", "died too")


def test_missing_nodes_are_reported_within_their_segment_only(box: Mailbox) -> None:
    box.report_missing("t", "s", {3: "silent for 10 s"})
    box.report_missing("t", "s", {3: "second hand", 4: "gone"})
    assert box.known_missing("t", "s") == {3: "silent for 10 s", 4: "gone"}
    assert box.known_missing("t", "next") == {}
    box.report_missing("t", "", {5: "while evaluating"})
    assert box.known_missing("t", "") == {}
    for segment in ("s", "s2", "s3"):
        box.attach("t", 0, segment)
    assert box.known_missing("t", "s") == {}


def test_only_affected_readers_are_woken(box: Mailbox) -> None:
    woken: list[int] = []
    with box.watch("t", 0, lambda: woken.append(0)), box.watch("t", 1, lambda: woken.append(1)):
        box.put("t", at(1, node=1), MODEL)
        assert woken == [1]
        box.attach("t", 0, "s")
        assert woken == [1, 0]
        box.report_missing("t", "s", {5: "silent"})
        assert sorted(woken) == [0, 0, 1, 1]
    box.put("t", at(2, node=1), MODEL)
    assert len(woken) == 4


def test_a_training_that_is_not_registered(box: Mailbox) -> None:
    assert box.peek("other", at(1), 7) == NotReady(False, 0, {})
    with pytest.raises(PeerError, match="'other' is not registered"):
        box.put("other", at(1), MODEL)


def test_an_invalid_limit() -> None:
    with pytest.raises(ValueError, match="max_bytes must be above 0, got 0"):
        Mailbox(max_bytes=0)


def test_a_failed_client_is_gone_for_its_segment_only() -> None:
    box = Mailbox()
    box.open("t", KEY)
    box.detach(box.attach("t", 0, "first", last=5), "crashed")
    for round in (1, 5):
        assert box.peek("t", ModelId(round=round, slot=0, node=0), 1) == NotComing(
            "gone", "crashed"
        )
    later = box.peek("t", ModelId(round=6, slot=0, node=0), 1)
    assert later == NotReady(started=False, round=0, known_missing={})


def test_a_resumed_run_may_begin_at_an_earlier_round(box: Mailbox) -> None:
    box.detach(box.attach("t", 0, "s", first=11, last=20))
    box.put("t", at(20), MODEL)
    box.open("t", OTHER_KEY, run_no=1)
    box.attach("t", 0, "resumed", first=6, last=10)
    assert box.peek("t", at(5), 7) == NotComing("dropped", "its client works from round 6 on")
    assert box.peek("t", at(6), 7) == NotReady(started=True, round=0, known_missing={})


@pytest.mark.parametrize("has_store", [False, True])
def test_a_saved_state_never_costs_a_checkpoint_its_models(
    has_store: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "IDLE_S", -1.0)
    box = Mailbox(2 * MODEL.nbytes, store=Store(tmp_path) if has_store else None)
    first, second = (ModelId(0, slot, 0, Kind.STATE) for slot in (1, 3))
    box.open("idle", OTHER_KEY, checkpoint=1)
    box.put("idle", at(1), MODEL, [1])
    box.open("t", KEY, checkpoint=0)
    box.put("t", first, MODEL)
    if has_store:
        box.put("t", second, MODEL)
        assert (box.stored_ids("idle"), box.trainings.disk.has("idle", at(1))) == ((), True)
        return
    with pytest.raises(MailboxFull):
        box.put("t", second, MODEL)
    box.put("t", at(1), MODEL, [1])
    assert box.stored_ids("idle") == box.stored_ids("t") == (at(1),)
    box.put("t", at(2), MODEL, [1])  # the training itself must go on
    assert box.stored_ids("idle") == ()
