"""A peer drops models as soon as nobody needs them, and sends none that its reader cannot take."""

from __future__ import annotations

import numpy as np
import pytest

from flwr_gossip.server_free.peers.client import receive
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.server import network_service, training_state
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import (
    FetchTimeouts,
    Kind,
    ModelId,
    NotReady,
    RunContext,
    final_id,
)

MODEL = {"w": np.arange(200_000, dtype=np.float32)}
PATIENT = FetchTimeouts(silence_s=10, start_s=20, ceiling_s=20)


def link_to(host: PeerHost, node: int = 0, first: int = 1, **more) -> PeerClient:
    context = RunContext("t", b"k" * 32, node, f"from {first}", (host.address,), first, 9, **more)
    return connect(host.local_address, context)


def held(host: PeerHost) -> set[tuple[int, Kind]]:
    return {(id.round, id.kind) for id in host.mailbox.stored_ids("t")}


def end_first_segment(host: PeerHost) -> None:
    with link_to(host) as link:
        link.publish(ModelId(1, 0, 0), MODEL, [])
        for kind in (Kind.HALF_STEP, Kind.MIXED, Kind.MEAN):
            link.publish(ModelId(2, 0, 0, kind), MODEL, [], keep=True)


def test_a_mixed_model_replaces_the_round_before_and_the_final_one_replaces_it(host):
    end_first_segment(host)
    assert held(host) == {(2, Kind.HALF_STEP), (2, Kind.MIXED), (2, Kind.MEAN)}
    with link_to(host) as link:
        link.publish(final_id(0), MODEL, [])
    assert held(host) == {(2, Kind.HALF_STEP), (0, Kind.FINAL), (2, Kind.MEAN)}


def test_the_last_model_of_a_segment_stays_until_the_readers_of_the_next_one_have_it(host):
    end_first_segment(host)
    last = ModelId(2, 0, 0)
    with link_to(host, first=3, readers=frozenset({0, 1})) as link, link_to(host, 1, 3) as reader:
        assert held(host) == {(2, Kind.HALF_STEP)}
        link.fetch([last], PATIENT)
        for round in (3, 4, 5):
            link.publish(ModelId(round, 0, 0), MODEL, [])
        for id in (last, ModelId(5, 0, 0)):
            assert np.array_equal(reader.fetch([id], PATIENT)[0]["w"], MODEL["w"])
        link.publish(ModelId(6, 0, 0), MODEL, [])
    assert held(host) == {(5, Kind.HALF_STEP), (6, Kind.HALF_STEP)}


def test_it_stays_for_the_whole_segment_if_its_readers_are_unknown(host):
    end_first_segment(host)
    with link_to(host, first=3) as link:
        for round in (3, 4, 5):
            link.publish(ModelId(round, 0, 0), MODEL, [])
    assert (2, Kind.HALF_STEP) in held(host)


def test_the_last_model_of_a_checkpoint_stays(host):
    end_first_segment(host)
    with link_to(host, first=3, readers=frozenset({0}), checkpoint=2) as link:
        for round in (3, 4, 5):
            link.publish(ModelId(round, 0, 0), MODEL, [])
    assert {round for round, _ in held(host)} == {2, 4, 5}


def test_models_that_exceed_the_window_are_sent_only_once(host, monkeypatch):
    monkeypatch.setattr(receive, "WINDOW_BYTES", MODEL["w"].nbytes // 2)
    sent, joined = [], network_service.joined

    def counted(*arguments):
        sent.append(joined(*arguments))
        return sent[-1]

    monkeypatch.setattr(network_service, "joined", counted)
    ids = [ModelId(1, slot, 0) for slot in range(3)]
    with link_to(host) as link:
        for id in ids:
            link.publish(id, MODEL, [])
        for model in link.fetch_each(ids, PATIENT):
            assert np.array_equal(model["w"], MODEL["w"])
    assert sum(map(len, sent)) == 3 * MODEL["w"].nbytes


def test_parts_stay_until_all_nodes_have_come_to_the_next_round(host):
    old, new = (ModelId(round, 1, 0, Kind.PART) for round in (1, 2))
    average = ModelId(2, 0, 0, Kind.AVERAGE)
    with link_to(host) as link, link_to(host, 1) as reader:
        for id in (old, average):
            link.publish(id, MODEL, [1])
            reader.fetch([id], PATIENT)
        link.publish(new, MODEL, [1])
        # The reader goes back to the parts if the averages disagree.
        assert np.array_equal(reader.fetch([old], PATIENT)[0]["w"], MODEL["w"])
        reader.fetch([new], PATIENT)
        link.publish(ModelId(2, 0, 0, Kind.PART), MODEL, [])
    assert held(host) == {(2, Kind.AVERAGE), (2, Kind.PART)}


def test_the_slowest_node_replaces_its_parts_without_memory_for_both_rounds(host):
    with link_to(host) as link:
        sizes, release = [], host.mailbox.memory.release

        def measured(reservation):
            sizes.append(host.mailbox.trainings.nbytes + host.mailbox.memory._reserved)
            release(reservation)

        host.mailbox.memory.release = measured
        for round in (1, 2):
            ids = [ModelId(round, part, 0, Kind.PART) for part in range(4)]
            link.publish_all([Publication(id, MODEL, []) for id in ids])
    assert max(sizes) == 4 * MODEL["w"].nbytes


def test_faster_nodes_on_the_same_peer_do_not_cost_a_node_its_own_last_models(host):
    own = [ModelId(2, 0, 0, kind) for kind in (Kind.HALF_STEP, Kind.PRIVATE)]
    with link_to(host) as link:
        for id in own:
            link.publish(id, MODEL, [], keep=True)
    with link_to(host, 1, 3) as faster:
        for round in (3, 4):
            faster.publish(ModelId(round, 1, 1), MODEL, [])
    with link_to(host, first=3, readers=frozenset({0})) as link:
        for id in own * 2:
            np.testing.assert_equal(link.fetch([id], PATIENT), [MODEL])


def test_an_average_goes_with_its_parts(host, monkeypatch):
    monkeypatch.setattr(training_state, "RETRY_BYTES", 0)  # as for a large model
    old, new = (ModelId(round, 1, 0, Kind.PART) for round in (1, 2))
    average = ModelId(2, 0, 0, Kind.AVERAGE)
    with link_to(host) as link, link_to(host, 1) as reader:
        for id in (old, average, new):
            link.publish(id, MODEL, [1])
        for id in (old, average, average, new):  # after a broken connection, it asks again
            assert np.array_equal(reader.fetch([id], PATIENT)[0]["w"], MODEL["w"])
        link.publish(ModelId(2, 0, 0, Kind.PART), MODEL, [])
    assert held(host) == {(2, Kind.PART)}


def test_parts_of_a_tree_stay_until_the_node_has_trained_two_further_rounds(host):
    """Its sums of the next round can be ready while another cell still repairs this one."""
    with link_to(host) as link:
        for round in (1, 2):
            link.publish(ModelId(round, 0, 0, Kind.PART), MODEL, [])
            link.publish(ModelId(round + 1, 0, 0, Kind.AVERAGE), MODEL, [])
            link.publish(ModelId(round + 1, 0, 0, Kind.NEXT_STEP), {}, [])
        assert (1, Kind.PART) in held(host)
        link.publish(ModelId(3, 0, 0, Kind.PART), MODEL, [])
        assert {round for round, kind in held(host) if kind == Kind.PART} == {2, 3}


SUM, AVERAGE = (ModelId(2, number, 0, Kind.AVERAGE) for number in (1, 0))


def test_an_average_takes_the_memory_of_its_sum_and_nobody_waits_for_that(host):
    with link_to(host) as link, link_to(host, 1) as reader:
        link.publish(SUM, MODEL, [])
        link.publish(AVERAGE, MODEL, [], [SUM])
        assert host.mailbox.trainings.nbytes == MODEL["w"].nbytes
        assert reader.fetch([SUM], PATIENT)[0].kind == "dropped"


def test_a_sum_stays_for_a_reader_that_lacks_it(host):
    with link_to(host) as link, link_to(host, 1) as reader:
        link.publish(SUM, MODEL, [1])
        link.publish(AVERAGE, MODEL, [], [SUM])
        np.testing.assert_equal(reader.fetch([SUM], PATIENT), [MODEL])


def test_a_segment_that_averages_the_round_again_waits_for_the_new_sum(host):
    with link_to(host) as link:
        link.publish(SUM, MODEL, [])
        link.publish(AVERAGE, MODEL, [], [SUM])
    assert isinstance(host.mailbox.peek("t", SUM, 1, "from 2"), NotReady)
    with link_to(host, first=2) as link, link_to(host, 1, 2) as reader:
        link.publish(SUM, MODEL, [1])
        np.testing.assert_equal(reader.fetch([SUM], PATIENT), [MODEL])


def test_nobody_waits_for_a_replaced_sum_after_a_restart_of_the_peer(tmp_path):
    with PeerHost(store=Store(tmp_path)) as host, link_to(host) as link:
        link.publish(SUM, MODEL, [])
        link.publish(AVERAGE, MODEL, [], [SUM])
    with PeerHost(store=Store(tmp_path)) as host, link_to(host, 1) as reader:
        np.testing.assert_equal(reader.fetch([SUM], PATIENT), [MODEL])


@pytest.mark.parametrize(("checkpoint", "keep"), [(1, False), (-1, True), (-1, False)])
def test_parts_are_replaced_unless_a_resume_or_the_next_segment_needs_them(host, checkpoint, keep):
    part = ModelId(1, 0, 0, Kind.PART)
    with link_to(host, checkpoint=checkpoint) as link:
        link.publish(part, MODEL, [1], keep=keep)
        link.publish(AVERAGE, MODEL, [], [part])
    assert (part in host.mailbox.stored_ids("t")) == (keep or checkpoint == 1)
