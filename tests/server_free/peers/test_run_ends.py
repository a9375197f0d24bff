"""What a peer keeps when a run pauses, ends, is abandoned or is resumed."""

import asyncio
import os
from contextlib import closing
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.serialization import encode
from flwr_gossip.server_free.errors import MailboxFull, PeerError
from flwr_gossip.server_free.files import FolderLock
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer, InProcessPeerClient
from flwr_gossip.server_free.peers.server import training_state, trainings
from flwr_gossip.server_free.peers.server.local_service import LocalService
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import (
    CLEARED,
    EXPIRING,
    INITIAL,
    RELEASED,
    FetchTimeouts,
    Kind,
    ModelId,
    NotComing,
    NotReady,
    PeerInfo,
    RunContext,
    final_id,
)
from flwr_gossip.server_free.sites.membership import Membership
from support.skipped_time import never, skipping_time

KEY, NEW_KEY = b"k" * 32, b"n" * 32
MODEL, OTHER = encode({"w": np.zeros(10)}), encode({"w": np.ones(10)})
FIRST, ACCOUNT = ModelId(1, 0, 0), ModelId.account(0)


def filled(*ids, checkpoint=-1, **options):
    box = Mailbox(**options)
    box.open("t", KEY, checkpoint=checkpoint, members=Membership(1, ("a",)))
    for id in ids:
        box.put("t", id, MODEL, [1])
    return box


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path)) as store:
        yield store


def local_service(box, tunnels=None):
    return LocalService(box, lambda: PeerInfo("", "", 0, False), tunnels, None, None)


def attach(service, node=0, meanwhile=None, **fields):
    async def requests():
        yield pb.AttachRequest(node=node, open={"training": "t", "key": KEY} | fields)

    asyncio.run(service.Attach(requests(), SimpleNamespace(write=meanwhile or AsyncMock())))


def test_an_outdated_copy_of_a_checkpoint_deletes_nothing():
    box = filled(second := ModelId(2, 0, 0), checkpoint=2)
    box.open("t", KEY, checkpoint=1)  # a late client
    with pytest.raises(PeerError, match="newest copy"):
        box.open("t", NEW_KEY, resumed=1, run_no=1)
    assert (box.key("t"), box.stored_ids("t")) == (KEY, (second,))


def test_a_resumed_run_keeps_the_named_rounds_and_forgets_failures_and_members():
    ids = [ModelId(round, 0, 0) for round in range(1, 6)]
    box = filled(*ids)
    box.detach(box.attach("t", 0, "s", 1, 9), "crashed")
    box.report_missing("t", "s", {2: "silent"})
    box.open("t", NEW_KEY, run_no=1, kept_round=4)
    box.delivered("t", FIRST, 1)
    assert list(box.stored_ids("t")) == ids[:4]
    assert box.peek("t", ids[4], 1, "s") == NotReady(False, 0, {})
    assert not box.trainings.certificates()
    for training in ("t", "unknown"):
        assert box.get(training, KEY, FIRST, 1, "s") == NotReady(False, 0, {})


@pytest.mark.parametrize(
    "kind", [Kind.AVERAGE, Kind.MIXED, Kind.MEAN, Kind.ORDERED, Kind.BESIDE, Kind.NEXT_STEP]
)
def test_a_repeated_order_drops_only_the_averages_stored_since_it_was_sent(store, kind):
    box = filled(earlier := ModelId(1, 0, 0, kind), store=store)
    kept = {earlier}
    for version in (2, 3):
        box.open("t", KEY, members=Membership(version, ("a",)))
        trained = {ModelId(1, version, 0), ModelId(1, version, 0, Kind.PART)}
        for id in (*trained, ModelId(1, version, 0, kind)):
            box.put("t", id, MODEL, [1])
        kept |= trained
    attach(local_service(box))
    assert len(box.stored_ids("t")) == len(kept) + 2
    box.open("t", b"n" * len(KEY), resumed=1, run_no=1, dropped_order=2)
    store.flush()
    assert set(box.stored_ids("t")) == {one.id for one in store.models("t")} == kept
    box.put("t", ModelId(1, 2, 0, kind), OTHER)  # the repetition has another result


@pytest.mark.parametrize("origin", ["an earlier run", "a sealed sum"])
def test_a_repeated_order_drops_no_mean_that_it_could_not_compute_again(origin):
    sealed, mean = ModelId(1, 0, 0, Kind.SEALED), ModelId(1, 0, 0, Kind.ORDERED)
    box = filled(sealed)
    box.open("t", KEY, members=Membership(9, ("a",)))
    box.put("t", mean, MODEL, [1])
    if origin == "a sealed sum":  # a client drops it only once the mean is stored
        box.free("t", [sealed], ModelId(1, 0, 0, Kind.MASKED))
    if origin == "an earlier run":
        box.open("t", b"m" * len(KEY), resumed=1, run_no=1)
    box.open("t", b"n" * len(KEY), resumed=1, run_no=2, dropped_order=2)
    assert mean in box.stored_ids("t")


def test_a_release_spares_accounts_and_the_other_nodes_of_the_peer():
    of_other = ModelId(1, 1, 1)
    box = filled(INITIAL, FIRST, ACCOUNT, final_id(0), of_other, checkpoint=1)
    service = local_service(box, tunnels := Mock())
    for node, mark, left in [
        (0, RELEASED, {ACCOUNT, final_id(0), INITIAL, of_other}),
        (1, RELEASED, {ACCOUNT, final_id(0)}),
        (0, CLEARED, {ACCOUNT}),
    ]:
        attach(service, node, checkpoint=mark)
        assert set(box.stored_ids("t")) == left
        assert box.trainings.state("t").checkpointed == (of_other in left)
        assert tunnels.leave.called == (mark == CLEARED)


def test_of_an_abandoned_run_only_the_accounts_stay(store, monkeypatch):
    monkeypatch.setattr(trainings, "MAX_AGE_S", -1.0)
    box = filled(FIRST, ACCOUNT, checkpoint=1, store=store)
    box.trainings.close_outdated()
    client = box.attach("t", 0, "")
    box.open("t", KEY, checkpoint=EXPIRING)
    box.trainings.close_outdated()
    assert FIRST in box.stored_ids("t")
    box.detach(client)
    box.trainings.close_outdated()
    assert list(box.stored_ids("t")) == [one.id for one in store.models("t")] == [ACCOUNT]
    assert not box.trainings.certificates()


def test_what_a_resume_needs_survives_a_power_failure(store, monkeypatch):
    monkeypatch.setattr(os, "fsync", fsync := Mock())
    box = filled(store=store)
    store.flush()
    assert fsync.called
    for id, keep in ((INITIAL, False), (ACCOUNT, False), (FIRST, True)):
        fsync.reset_mock()
        box.put("t", id, MODEL, keep=keep)
        assert fsync.called


def test_a_failed_write_leaves_no_model_of_the_earlier_run_but_its_account(store, monkeypatch):
    box = filled(INITIAL, ACCOUNT, FIRST, store=store)
    box.open("t", NEW_KEY, resumed=1, run_no=1)
    monkeypatch.setattr(f"{Store.__module__}.write_atomic", Mock(side_effect=OSError))
    for id in box.stored_ids("t"):
        box.put("t", id, OTHER)
    assert {one.id for one in store.models("t")} == {INITIAL, ACCOUNT}


def test_a_refused_model_does_not_come_back_after_a_restart(store):
    box = filled(FIRST, store=store, max_bytes=MODEL.nbytes)
    box.put("t", FIRST, MODEL)
    with pytest.raises(PeerError, match="other content"):
        box.put("t", FIRST, OTHER)
    (stored,) = store.models("t")
    assert stored.model.same_bytes(MODEL) and stored.readers == {1}


def test_a_record_with_a_changed_digit_is_not_believed(store, caplog):
    filled(store=store, checkpoint=123456789)
    store.flush()
    (path,) = store.folder.glob("*/training.json")
    path.write_bytes(path.read_bytes().replace(b"123456789", b"123456788"))
    assert not list(store.restored()) and "CRC-32" in caplog.text


def test_a_record_that_cannot_be_written_is_reported(store, monkeypatch, caplog):
    monkeypatch.setattr(f"{Store.__module__}.write_atomic", Mock(side_effect=OSError))
    filled(store=store)
    store.flush()
    assert store.failed_writes == 1 and "was not saved" in caplog.text


def test_a_saved_state_gives_way_with_a_warning_and_its_index_stays(caplog):
    index, piece = (ModelId(0, slot, 0, Kind.STATE) for slot in range(2))
    box = filled(index, piece, model := ModelId(1, 1, 0), FIRST, max_bytes=3 * MODEL.nbytes)
    assert set(box.stored_ids("t")) == {index, model, FIRST}
    assert box.peek("t", piece, 0).kind == "dropped"
    assert "dropped the saved Context.state" in caplog.text


def test_a_freed_sum_is_waited_for_only_in_a_later_segment():
    box = filled(average := ModelId(1, 0, 0, Kind.AVERAGE))
    box.attach("t", 0, "s")
    box.delivered("t", average, 1)
    box.free("t", [average], ModelId(1, 1, 0, Kind.AVERAGE))
    assert box.peek("t", average, 2, "s").kind == "dropped"
    assert isinstance(box.peek("t", average, 2, "later"), NotReady)


def test_a_full_peer_drops_delivered_sums_but_neither_the_mean_nor_an_unread_sum():
    mean, read, unread = (ModelId(1, slot, 0, Kind.MEAN) for slot in range(3))
    box = filled(mean, read, unread, model := ModelId(1, 1, 0), max_bytes=4 * MODEL.nbytes)
    for id in (mean, read, model):
        box.delivered("t", id, 1)
    box.put("t", FIRST, MODEL)
    assert set(box.stored_ids("t")) == {mean, unread, model, FIRST}


def test_a_finished_run_gives_way_only_if_that_helps():
    box = filled(FIRST, max_bytes=MODEL.nbytes)
    box.open("u", KEY)
    box.open("t", KEY, final=True)
    with pytest.raises(MailboxFull):
        box.put("u", FIRST, encode({"w": np.zeros(11)}))
    box.put("u", ModelId(0, 1, 0, Kind.STATE), MODEL)
    assert box.stored_ids("t") == ()


def test_of_two_publications_that_overlap_the_first_counts():
    state = training_state.TrainingState(KEY)
    state.put(FIRST, MODEL, (), keep=True)
    state.put(FIRST, MODEL, (), keep=False)
    with pytest.raises(PeerError, match="other content"):
        state.put(FIRST, OTHER, (), keep=True)
    state.put(ModelId(2, 0, 0), MODEL, (), keep=False)
    assert state.drop_unneeded(3) == []


def test_a_secure_sum_waits_for_an_evaluation_until_that_fails():
    box, masked = filled(FIRST), ModelId(1, 0, 0, Kind.MASKED)
    client = box.attach("t", 0, "")
    assert box.peek("t", masked, 1).started
    box.detach(client, "crashed")
    for id in (masked, final_id(0)):
        assert box.peek("t", id, 1) == NotComing("gone", "crashed")
    box.detach(box.attach("t", 0, ""))
    assert isinstance(box.peek("t", masked, 1), NotReady)


def test_readers_learn_of_a_wait_and_of_a_crash():
    async def wait(attached):
        for waiting in (True, False):
            request = pb.WaitRequest(attachment=attached.attachment, waiting=waiting)
            await service.Wait(request, None)
            assert box.peek("t", FIRST, 1).waiting == waiting

    service = local_service(box := filled())
    attach(service, meanwhile=wait, segment="s")
    assert box.peek("t", FIRST, 1).kind == "gone"


@pytest.mark.parametrize("fields", [{"training": ""}, {"members": {"certificates": ["?"]}}])
def test_an_invalid_run_is_not_registered(fields):
    with pytest.raises(ValueError, match=r"needs a name|certificate of .* not valid"):
        attach(local_service(box := Mailbox()), **fields)
    assert not box.trainings.states


@skipping_time
async def test_the_diagnosis_of_a_silent_relay_ends():
    service = local_service(Mailbox(), SimpleNamespace(diagnose=never))
    assert "within 3 s" in (await service.Diagnose(pb.DiagnoseRequest(within_s=3), None)).reason


def test_nobody_waits_for_a_stopped_peer_or_reports_through_a_closed_link():
    with InProcessPeer() as host:
        link = InProcessPeerClient(host.address, RunContext("t", KEY, 1, "s", (host.address,)))
    assert link.fetch([FIRST], FetchTimeouts(start_s=0.01))[0].kind == "unreachable"
    link.close()
    with pytest.raises(PeerError, match="closed"):
        link.report_missing({0: "silent"})


def test_a_store_that_cannot_be_tidied_is_not_left_locked(store, monkeypatch):
    monkeypatch.setattr(store, "_folders", Mock(side_effect=PermissionError))
    with pytest.raises(PermissionError):
        store.open()
    FolderLock(store.folder).release()
