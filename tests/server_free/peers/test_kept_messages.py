"""For whom and how long a peer keeps each kind of message, also over a restart."""

from types import SimpleNamespace

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.serialization import encode
from flwr_gossip.server_free.peers.server import training_state
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import INITIAL, Kind, ModelId, Ready

KEY = b"k" * 32
MODEL = encode({"w": np.arange(4.0)})
OF_A_TRAINING = [Kind.HALF_STEP, Kind.PRIVATE, Kind.BASE, Kind.PART]
RESULTS = [Kind.AVERAGE, Kind.MIXED, Kind.MEAN]
ORDERED = [Kind.ORDERED, Kind.BESIDE]


class Peer:
    """The peer of node 0, in round 5 of its third segment."""

    def __init__(self, store=None, checkpoint=-1):
        self.box, self.round, self.segment = Mailbox(store=store), 5, ""
        self.box.memory.restore()
        self.box.open("t", KEY, checkpoint=checkpoint)
        self.box.put("t", INITIAL, MODEL)
        for _ in range(3):
            self.begin(1)

    def begin(self, first, readers=()):
        self.segment += "s"
        self.client = self.box.attach("t", 0, self.segment, first, 999, readers=readers)

    def put(self, kind, readers=(), keep=False, slot=0, node=0):
        id = ModelId(self.round, slot, node, kind)
        self.box.put("t", id, MODEL, readers, keep=keep)
        return id

    def go_on(self, rounds=3, kind=Kind.HALF_STEP):
        for _ in range(rounds):
            self.round += 1
            self.put(kind)

    def serves(self, id, reader):
        return isinstance(self.box.get("t", KEY, id, reader, self.segment), Ready)

    def __contains__(self, id):
        return id in self.box.stored_ids("t")


@pytest.mark.parametrize("kind", OF_A_TRAINING + RESULTS + ORDERED)
@pytest.mark.parametrize("later", [Kind.HALF_STEP, Kind.PART])
def test_a_message_stays_until_its_last_reader_has_it(kind, later):
    peer = Peer()
    id = peer.put(kind, [1, 2])
    peer.go_on(kind=later)
    assert all(peer.serves(id, reader) for reader in (1, 1, 3, 2))
    peer.go_on()
    assert id not in peer


def test_a_late_reader_gets_all_messages_of_each_round_in_turn():
    peer, ids = Peer(), []
    for _ in range(4):
        ids += [peer.put(kind, [1]) for kind in OF_A_TRAINING + RESULTS]
        peer.round += 1
    peer.go_on(training_state.RETRY_ROUNDS + 1)
    assert [id for id in ids if not peer.serves(id, 1)] == []


@pytest.mark.parametrize("how", ["missing", "further"])
def test_a_reader_that_drops_out_costs_the_others_nothing(how):
    peer = Peer()
    shared, only_its = peer.put(Kind.HALF_STEP, [1, 2]), peer.put(Kind.PRIVATE, [1])
    if how == "missing":
        peer.box.report_missing("t", peer.segment, {1: "silent"})
    else:
        peer.serves(ModelId(6, 0, 0), 1)
    peer.go_on()
    assert only_its not in peer
    assert peer.serves(shared, 2)
    assert shared not in peer


SIGNS_OF_LIFE = {
    "a new segment": lambda peer: peer.begin(5),
    "its request": lambda peer: peer.serves(INITIAL, 1),
    "its request over the network": lambda peer: peer.box.mark_alive("t", 1),
    "its client": lambda peer: peer.box.attach("t", 1, peer.segment),
    "its model": lambda peer: peer.put(Kind.HALF_STEP, node=1),
}


@pytest.mark.parametrize("sign", SIGNS_OF_LIFE)
def test_a_missing_reader_is_waited_for_again_after_a_sign_of_life(sign):
    peer = Peer()
    peer.box.report_missing("t", peer.segment, {1: "silent"})
    SIGNS_OF_LIFE[sign](peer)
    id = peer.put(Kind.HALF_STEP, [1])
    peer.go_on()
    assert id in peer


@pytest.mark.parametrize("restarts", [False, True])
def test_unread_and_kept_messages_outlast_exactly_one_more_segment(tmp_path, restarts):
    store = Store(tmp_path)
    peer = Peer(store if restarts else None)
    ids = [peer.put(kind, [1]) for kind in OF_A_TRAINING + RESULTS]
    ids.append(peer.put(Kind.PRIVATE, keep=True, slot=1))
    assert peer.serves(ids[-1], 2)
    try:
        for expected in (ids, []):
            peer.begin(peer.round + 1)
            if restarts and expected:
                store.close()
                peer.box = Mailbox(store=store)
                peer.box.memory.restore()
            peer.box.attach("t", 3, peer.segment)  # a further client begins no segment
            peer.go_on()
            assert [id for id in ids if id in peer] == expected
    finally:
        store.close()


@pytest.mark.parametrize("kind", OF_A_TRAINING)
def test_the_next_segment_names_the_readers_of_the_last_round(kind):
    peer = Peer()
    id = peer.put(kind, [1], keep=True)
    assert peer.serves(id, 2)  # for an evaluation
    peer.begin(6, readers=[0, 2, 3])
    peer.go_on()
    assert all(peer.serves(id, reader) for reader in (3, 2))
    assert id not in peer


@pytest.mark.parametrize("kind", RESULTS)
def test_a_segment_drops_the_results_of_the_pause_unless_it_starts_from_them(kind):
    peer = Peer()
    evaluated, start = peer.put(kind, keep=True), peer.put(kind, [2], slot=1)
    peer.begin(6, readers=[0, 1])
    assert evaluated not in peer
    peer.go_on()
    assert peer.serves(start, 2)
    assert start not in peer


@pytest.mark.parametrize("kind", ORDERED)
def test_an_ordered_model_stays_whoever_reads_it_in_the_next_segment(kind):
    peer = Peer()
    id = peer.put(kind, keep=True)
    peer.begin(6, readers=[0])
    peer.go_on()
    assert id in peer


def test_a_shared_peer_keeps_the_last_round_for_its_slower_nodes():
    peer = Peer()
    ids = [peer.put(Kind.HALF_STEP, keep=True, node=node) for node in (0, 1)]
    ids.append(peer.put(Kind.MIXED, keep=True, node=1))
    peer.begin(6, readers=[0])
    peer.go_on()
    assert all(id in peer for id in ids)


def test_the_round_of_a_checkpoint_stays_until_a_later_one_is_named():
    peer = Peer(checkpoint=5)
    ids = [peer.put(kind) for kind in OF_A_TRAINING]
    peer.box.free("t", ids, ModelId(7, 0, 0, Kind.AVERAGE))
    for checkpoint, expected in [(5, ids), (4, ids), (8, [])]:
        peer.box.open("t", KEY, checkpoint=checkpoint)
        peer.begin(peer.round + 1)
        peer.go_on()
        assert [id for id in ids if id in peer] == expected


@pytest.mark.parametrize("round", [5, 6])
def test_a_new_sum_frees_only_parts_that_are_not_kept_and_sums_that_were_read(round):
    peer = Peer()
    needed = [peer.put(Kind.PART, keep=True), peer.put(Kind.AVERAGE, [1]), peer.put(Kind.PRIVATE)]
    ids = [*needed, peer.put(Kind.PART, [1], slot=1), peer.put(Kind.AVERAGE, slot=1)]
    peer.box.free("t", ids, ModelId(round, 2, 0, Kind.AVERAGE))
    assert [id for id in ids if peer.serves(id, 2)] == needed


@pytest.mark.parametrize("in_tree", [False, True])
def test_parts_and_their_average_stay_until_all_have_come_to_the_next_round(in_tree):
    peer = Peer()
    part, private = peer.put(Kind.PART, [1]), peer.put(Kind.PRIVATE)
    assert peer.serves(part, 1)
    peer.round += 1
    if in_tree:  # a node that has never asked here may need them yet
        peer.put(Kind.NEXT_STEP)
    average, next_part = peer.put(Kind.AVERAGE), peer.put(Kind.PART, [1])
    assert [part in peer, average in peer] == [True, True]
    assert peer.serves(next_part, 1)
    assert [part in peer, average in peer] == [in_tree, in_tree]
    assert [private in peer, next_part in peer] == [True, True]


def test_sums_do_not_push_out_the_two_newest_rounds():
    peer = Peer()
    id = peer.put(Kind.HALF_STEP)
    peer.go_on(1)
    peer.go_on(1, Kind.AVERAGE)
    assert id in peer
    peer.put(Kind.HALF_STEP)
    assert id not in peer


@pytest.mark.parametrize(("checkpoint", "stays_s"), [(-1, 30), (0, 999)])
def test_a_delivered_model_stays_while_its_reader_may_ask_again(monkeypatch, checkpoint, stays_s):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(training_state, "time", clock)
    peer = Peer(checkpoint=checkpoint)
    id = peer.put(Kind.HALF_STEP, [1])
    peer.box.peek("t", id, 1)
    peer.box.delivered("t", id, 1, retry_s=30)
    for now in (29, 31, 119, 121):
        clock.now = now
        peer.go_on()
        assert (id in peer) == (now < stays_s)
    peer.go_on(training_state.RETRY_ROUNDS)
    assert id not in peer
