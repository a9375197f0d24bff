"""A client's ``Context.state`` comes back after a crash and in a resumed run."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.resume.client import state_store
from flwr_gossip.addons.resume.client.state_keeper import StateKeeper
from flwr_gossip.addons.resume.client.state_store import INDEX, StateStore
from flwr_gossip.server_free.errors import MailboxFull, PeerError
from flwr_gossip.server_free.files import Journal
from flwr_gossip.server_free.messages import BUDGET_RECORD
from flwr_gossip.server_free.migrations.formats import SAVED_STATE, Format
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.types import Kind, ModelId, RunContext
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import Crash
from support.stateful_sites import Killed, Sites, assert_same, deployed_sites, mortal

MODEL = {"w": np.zeros(1000)}


@pytest.fixture
def peer() -> Iterator[InProcessPeer]:
    with InProcessPeer(max_bytes=40_000) as host:
        yield host


def link_to(peer: InProcessPeer, run_no: int = 0, checkpoint: int = 0, kept: int = 0) -> Any:
    fields = {"run_no": run_no, "checkpoint": checkpoint, "resumed": checkpoint, "kept_round": kept}
    return connect(peer.address, RunContext("t", bytes([run_no] * 32), 0, "", ("a",), **fields))


def given_back(link: Any) -> tuple[RecordDict, str]:
    state = RecordDict()
    keeper = StateKeeper(link, state, None)
    keeper.go_on_from(keeper.after(99), 0)
    return state, keeper.warning


def train(link: Any, state: RecordDict, round: int) -> StateKeeper:
    keeper = StateKeeper(link, state, None)
    state["counts"] = ConfigRecord({"round": round})
    keeper.save(round, is_trained=True)
    link.publish(ModelId(round, 0, 0), MODEL, ())
    return keeper


def test_all_kinds_of_records_come_back_in_their_order(peer: InProcessPeer) -> None:
    state = RecordDict(
        {
            "z": MetricRecord({"best": np.float64(0.5), "list": [1, 2]}),
            "pickled": ArrayRecord({"a": Array("", (), "torch", b"\x80 is never loaded")}),
            "config": ConfigRecord({"b": b"\0", "t": ["é"], "f": False, "n": float("inf")}),
        }
    )
    train(link_to(peer), state, 1)
    back, _ = given_back(link_to(peer))
    assert [(key, dict(one)) for key, one in back.items()] == [
        (key, dict(one)) for key, one in state.items()
    ]


def test_a_resumed_run_gets_the_kept_state_or_that_of_its_checkpoint(peer: Any) -> None:
    state = RecordDict()
    for round in range(1, 7):
        keeper = train(link_to(peer, checkpoint=2 if round > 2 else 0), state, round)
        state["counts"]["is_evaluated"] = True
        keeper.save(round)
    assert len([id for id in peer.mailbox.stored_ids("t") if id.kind == Kind.STATE]) <= 5
    kept, _ = given_back(link_to(peer, 1, checkpoint=2, kept=6))
    assert dict(kept["counts"]) == {"round": 6}  # its evaluation is repeated
    earlier, _ = given_back(link_to(peer, 2, checkpoint=2))
    assert dict(earlier["counts"]) == {"round": 2, "is_evaluated": True}


def test_only_kept_rounds_that_are_yet_to_come_are_hidden(peer: InProcessPeer) -> None:
    for round in (1, 2, 3):
        train(link_to(peer, checkpoint=1), RecordDict(), round)
    assert StateKeeper(link_to(peer, checkpoint=1), RecordDict(), None).after(2).round == 3
    resumed = link_to(peer, 1, checkpoint=1, kept=3)
    assert StateKeeper(resumed, RecordDict(), None).after(1).round == 1


def test_the_privacy_count_never_goes_back(peer: InProcessPeer) -> None:
    state = RecordDict({BUDGET_RECORD: ConfigRecord({"rounds": 1})})
    train(link_to(peer), state, 1)
    state[BUDGET_RECORD] = ConfigRecord({"rounds": 2})
    keeper = StateKeeper(link_to(peer), state, None)
    keeper.go_on_from(keeper.after(99), 1)
    assert state[BUDGET_RECORD]["rounds"] == 2


def test_a_large_record_is_written_only_if_it_changes(peer: Any, monkeypatch: Any) -> None:
    sizes, write = [], StateStore.write

    def count(shelf: StateStore, slot: int, pieces: list[bytes], label: str = "") -> None:
        sizes.append(sum(map(len, pieces)))
        write(shelf, slot, pieces, label)

    monkeypatch.setattr(state_store, "LARGE_BYTES", 4000)
    monkeypatch.setattr(StateStore, "write", count)
    state = RecordDict({"data": ArrayRecord([np.arange(1000)])})
    for round in range(1, 5):
        train(link_to(peer), state, round)
    assert sum(size > 4000 for size in sizes) == 1
    assert list(given_back(link_to(peer))[0]) == ["data", "counts"]


@pytest.mark.parametrize("numbers", [10_000, 4_500], ids=["at once", "beside the model"])
def test_a_state_without_room_costs_no_model(numbers: int, peer: InProcessPeer) -> None:
    keeper = train(link_to(peer), RecordDict({"data": ArrayRecord([np.zeros(numbers)])}), 1)
    assert ("is not saved" in keeper.warning) == (numbers == 10_000)
    assert ModelId(1, 0, 0) in peer.mailbox.stored_ids("t")
    state, warning = given_back(link_to(peer))
    assert not state
    assert warning.startswith("its state after round 1 is lost")


def test_a_damaged_index_is_named_and_a_newer_one_refused(peer: Any, monkeypatch: Any) -> None:
    StateStore(link_to(peer)).write(INDEX, [b"\xc1 no MessagePack"])
    assert "index of its saved states is damaged" in given_back(link_to(peer))[1]
    with monkeypatch.context() as patch:
        newer = Format(SAVED_STATE.name, 99, PeerError)
        patch.setattr("flwr_gossip.addons.resume.client.state_store.SAVED_STATE", newer)
        StateStore(link_to(peer)).write(INDEX, [b""])
    with pytest.raises(PeerError, match="written by a newer release"):
        given_back(link_to(peer))


@pytest.mark.slow
@pytest.mark.parametrize("make", [lambda **options: Teleportation(2, **options), Gossip])
def test_a_resumed_simulation_has_its_states_and_private_layers(make: Any, tmp_path: Path) -> None:
    options, sites = {"private": ["b"], "evaluate_every": 1}, Sites()
    unbroken = sites.start(make(**options), 4)
    with mortal(lambda step: step == "before line segment 3"), pytest.raises(Killed):
        sites.start(make(checkpoint=tmp_path, **options), 4)
    assert_same(sites.start(make(resume=tmp_path, **options), 4), unbroken)


@pytest.mark.slow
def test_an_earlier_release_has_not_saved_the_private_layers(tmp_path: Path, caplog: Any) -> None:
    Sites().start(Gossip(private=["b"], checkpoint=tmp_path), 1)
    journal = Journal(tmp_path / "run.jsonl")
    journal.replace([journal.records[0] | {"format": 6}, *journal.records[1:]])
    Sites().start(Gossip(private=["b"], resume=tmp_path), 2)
    assert "did not save the private layers" in caplog.text


class Querying(FedAvg):
    """Sends a query to all nodes before and after each training."""

    def __init__(self, **options: Any) -> None:
        super().__init__(fraction_evaluate=0.0, **options)

    def configure_train(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Any:
        self.grid = grid
        self.ask()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        self.ask()
        return super().aggregate_train(server_round, replies)

    def ask(self) -> None:
        content = RecordDict()
        queries = [Message(content, id, "query") for id in self.grid.get_node_ids()]
        assert not any(one.has_error() for one in self.grid.send_and_receive(queries))
        assert all(one.metadata.message_id and not one.content for one in queries)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes")
@pytest.mark.parametrize(
    ("is_deployed", "death", "rate"),
    [
        (False, "before line segment 2", 0.1),
        (False, "before line segment 1", 0.1),
        (True, "before training 2", 0.1),
        (True, "before line segment 2", 0.1),
        (True, "before line segment 1", 0.5),
    ],
    ids=["simulated", "in round 1", "not begun", "repeated", "another config"],
)
def test_a_repeated_query_changes_the_state_once(
    is_deployed: bool, death: str, rate: float, tmp_path: Path
) -> None:
    unbroken, first = Sites(2), ConfigRecord({"rate": rate})
    expected = unbroken.start(serverless(Querying()), 2, train_config=ConfigRecord({"rate": 0.1}))
    with deployed_sites(2) if is_deployed else nullcontext(Sites(2)) as sites:
        with mortal(lambda step: step == death), pytest.raises(Killed):
            sites.start(serverless(Querying(), checkpoint=tmp_path), 2, train_config=first)
        resumed = serverless(Querying(), resume=tmp_path)
        result = sites.start(resumed, 2, train_config=ConfigRecord({"rate": 0.1}))
    assert sites.evaluations == unbroken.evaluations == {(0, 1): 1, (1, 1): 1, (0, 2): 3, (1, 2): 3}
    assert_same(result, expected)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes")
def test_the_state_of_a_first_query_is_saved_by_peers_with_their_own_keys(tmp_path, caplog) -> None:
    with deployed_sites(2, own_key=True) as sites:
        result = sites.start(serverless(Querying(), checkpoint=tmp_path), 2)
    assert "not saved" not in caplog.text
    assert (result.failures, result.missing_models) == ({}, [])


def test_a_node_that_has_only_answered_queries_keeps_its_state(tmp_path: Path) -> None:
    class InTurn(Querying):
        def configure_train(self, server_round: int, *arguments: Any) -> Any:
            messages = super().configure_train(server_round, *arguments)
            return [sorted(messages, key=lambda one: one.metadata.dst_node_id)[server_round - 1]]

    sites = Sites(2)
    with mortal(lambda step: step == "before training 2"), pytest.raises(Killed):
        sites.start(serverless(InTurn(), checkpoint=tmp_path), 2)
    sites.start(serverless(InTurn(), resume=tmp_path), 2)
    assert {round: count for (_, round), count in sites.evaluations.items()} == {1: 1, 2: 3}


def test_a_dropped_state_is_named_and_written_again(peer: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(state_store, "LARGE_BYTES", 4000)
    link, state = link_to(peer), RecordDict({"data": ArrayRecord([np.zeros(1000)])})
    keeper = train(link, state, 1)
    keeper.check_held()
    assert not keeper.warning
    with peer.mailbox.memory.reserve("t", 28_000, round=2):
        keeper.check_held()
    assert "its peer has dropped its saved Context.state" in keeper.warning
    train(link, state, 2)
    assert list(given_back(link)[0]) == ["data", "counts"]


@pytest.mark.slow
@pytest.mark.parametrize("culprit", ["a model", "a query"])
def test_the_server_app_hears_of_a_state_without_room(
    culprit: str, tmp_path: Path, monkeypatch: Any, caplog: Any
) -> None:
    write, put = StateStore.write, Mailbox.put

    def refuse(shelf: StateStore, slot: int, *more: Any) -> None:
        if slot != INDEX and not shelf.peer_client.context.segment:
            raise MailboxFull("it is full")
        write(shelf, slot, *more)

    def make_room(box: Mailbox, training: str, id: ModelId, *more: Any, **named: Any) -> None:
        if id.round:
            with box.trainings.lock:
                box.memory._drop_saved_states(training)
        put(box, training, id, *more, **named)

    if culprit == "a model":
        monkeypatch.setattr(Mailbox, "put", make_room)
    else:
        monkeypatch.setattr(StateStore, "write", refuse)
    Sites(2).start(serverless(Querying(), checkpoint=tmp_path), 1)
    assert re.search(r"node 1: its (peer has dropped|Context.state is not saved)", caplog.text)


@pytest.mark.usefixtures("patient_probes")
def test_a_client_that_crashes_within_a_run_goes_on_from_its_last_round(tmp_path: Path) -> None:
    class Asking(FedAvg):
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            queries = [Message(RecordDict(), id, "query") for id in grids[0].get_node_ids()]
            if server_round == 1:
                grids[0].send_and_receive(queries)
            return super().aggregate_train(server_round, replies)

        def configure_train(self, *arguments: Any) -> Any:
            grids.append(arguments[-1])
            return super().configure_train(*arguments)

    def crash(node: int, round: int) -> None:
        if (node, round) == (1, 2):
            raise Crash("killed")

    grids: list[Any] = []
    with deployed_sites(2, before_train=crash) as sites:
        sites.start(serverless(Asking(fraction_evaluate=0.0), checkpoint=tmp_path), 3)
    assert [sites.steps[node, 3] for node in range(2)] == [2, 1]
    assert [sites.evaluations[node, 3] for node in range(2)] == [1, 1]
