"""Models reach the own peer through shared memory unchanged, and leave no files behind."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

from flwr_gossip.server_free.arrays.models import raw_metadata_of, with_metadata
from flwr_gossip.server_free.arrays.serialization import Chunk, encode
from flwr_gossip.server_free.errors import MailboxFull, PeerError, WireError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers import shared_memory
from flwr_gossip.server_free.peers import wire as frames
from flwr_gossip.server_free.peers.client import local_calls as local_peer
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.peer_pb2_grpc import LocalPeerStub
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.local_service import LocalService
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.shared_memory import FileWriter, SharedFiles
from flwr_gossip.server_free.peers.types import FetchTimeouts, ModelId, RunContext

KEY = b"k" * 32
FIRST = ModelId(1, 0, 0)
PATIENT = FetchTimeouts(silence_s=10, start_s=20, ceiling_s=20)
BIG = {"w": np.random.default_rng(0).random(300_001), "n": np.array(7)}


@pytest.fixture
def base(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder in which peers create their folders for shared files."""
    monkeypatch.setattr(shared_memory, "MEMORY", str(tmp_path))
    return tmp_path


@pytest.fixture
def host(base: Path) -> Iterator[PeerHost]:
    with PeerHost() as host:
        yield host


def link_to(host: PeerHost, node: int = 0) -> PeerClient:
    return connect(host.local_address, RunContext("t", KEY, node, "s", (host.address,)))


def streams(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Count the models that are streamed to the own peer."""
    counted: list[Any] = []
    messages = local_peer._messages
    monkeypatch.setattr(local_peer, "_messages", lambda *a: counted.append(a) or messages(*a))
    return counted


def files(base: Path) -> list[Path]:
    return [path for path in base.glob("flwr-gossip-*/*") if path.name != ".lock"]


def write(writer: FileWriter, path: Path, data: bytes) -> list[int]:
    models = {str(path): {"w": np.frombuffer(data, np.uint8)}}
    return asyncio.run(writer.write(models, {str(path): 0}, os.geteuid()))[0]


def check_read(host: PeerHost) -> None:
    with link_to(host, 1) as reader:
        [model] = reader.fetch([FIRST], PATIENT)
    np.testing.assert_array_equal(model["w"], BIG["w"])
    assert model["n"] == 7


def test_a_large_model_comes_by_file_and_its_name_is_gone(
    host: PeerHost, base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    streamed = streams(monkeypatch)
    with link_to(host) as link:
        link.publish(FIRST, BIG, readers=[1])
        assert files(base) == []
        assert link.traffic.bytes_published == encode(BIG).nbytes
        link.publish(FIRST, BIG, readers=[1])  # the very same again changes nothing
        with pytest.raises(PeerError, match="already published with other content"):
            link.publish(FIRST, BIG | {"n": np.array(8)}, readers=[1])
    assert host.mailbox.trainings.nbytes == encode(BIG).nbytes
    check_read(host)
    assert streamed == []
    [folder] = base.glob("flwr-gossip-*")
    assert folder.stat().st_mode & 0o777 == 0o700
    host.stop()
    assert list(base.glob("flwr-gossip-*")) == []


def test_a_file_that_cannot_be_reached_is_streamed_instead(
    host: PeerHost, base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example because the peer runs in another container."""
    streamed = streams(monkeypatch)

    def unreachable(*args: Any) -> Any:
        raise FileNotFoundError

    monkeypatch.setattr(FileWriter, "write", unreachable)
    with link_to(host) as link:
        link.publish(FIRST, BIG, readers=[1])
    assert len(streamed) == 1
    assert files(base) == []
    check_read(host)


def test_a_peer_that_can_create_no_more_files_gets_a_stream(
    host: PeerHost, base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    streamed = streams(monkeypatch)
    monkeypatch.setattr(SharedFiles, "create", lambda *args: None)
    with link_to(host) as link:
        link.publish(FIRST, BIG, readers=[1])
    assert len(streamed) == 1
    check_read(host)


def calls_to(name: str, calls: list[str]) -> Any:
    """Return a method of the local service that adds its name to ``calls``."""
    method = getattr(LocalService, name)

    async def counted(*arguments: Any) -> Any:
        calls.append(name)
        return await method(*arguments)

    return counted


@pytest.mark.parametrize(
    ("sizes", "most_files", "expected"),
    [
        ([1, 0, 70_000, 3, 500_000], 9, ["PublishWhole"]),
        ([500_001] * 5, 9, ["PublishWhole"] * 2),
        ([600_001, 900_000, 700_000], 9, ["HandOver"]),
        ([5, 600_000, 600_001, 7], 9, ["PublishWhole", "HandOver", "PublishWhole"]),
        ([600_000, 600_001], 1, ["HandOver", "Publish", "Publish"]),
    ],
)
@pytest.mark.slow
def test_models_that_are_published_together_share_calls_and_arrive_unchanged(
    base: Path, monkeypatch: pytest.MonkeyPatch, sizes: list[int], most_files: int, expected: Any
) -> None:
    calls: list[str] = []
    for name in ("Publish", "PublishWhole", "HandOver"):
        monkeypatch.setattr(LocalService, name, calls_to(name, calls))
    create, allowed = SharedFiles.create, iter(range(most_files, 0, -1))
    monkeypatch.setattr(SharedFiles, "create", lambda *a: create(*a) if next(allowed, 0) else None)
    sent = []
    for slot, size in enumerate(sizes):
        model = {"w": np.random.default_rng(slot).integers(256, size=size, dtype=np.uint8)}
        sent.append(Publication(ModelId(1, slot, 0), with_metadata(model, slot=str(slot)), [1]))
    with PeerHost() as host, link_to(host) as link, link_to(host, 1) as reader:
        link.publish_all(sent)
        assert (calls, files(base)) == (expected, [])
        link.publish_all(sent)  # as after a broken connection
        assert host.mailbox.trainings.nbytes == sum(sizes) == link.traffic.bytes_published / 2
        for one, model in zip(sent, reader.fetch([one.id for one in sent], PATIENT), strict=True):
            np.testing.assert_array_equal(model["w"], one.message["w"])
            assert raw_metadata_of(model) == raw_metadata_of(one.message)


def test_models_that_do_not_fit_together_leave_nothing_reserved(base: Path) -> None:
    with PeerHost(max_bytes=2_500_000) as host, link_to(host) as link:
        with pytest.raises(MailboxFull, match="limit of 2500000"):
            link.publish_all([Publication(ModelId(1, slot, 0), BIG, [1]) for slot in range(2)])
        link.publish(FIRST, BIG, readers=[1])
        check_read(host)


def test_a_model_too_large_for_the_peer_is_not_even_written(base: Path) -> None:
    with PeerHost(max_bytes=2_500_000) as host, link_to(host) as link:
        link.publish(FIRST, BIG, readers=[1])
        with pytest.raises(MailboxFull, match="limit of 2500000"):
            link.publish(ModelId(2, 0, 0), BIG, readers=[1])
        assert files(base) == []


def test_a_client_that_ends_half_way_leaves_nothing(host: PeerHost, base: Path) -> None:
    host.mailbox.open("t", KEY)
    model, context = encode(BIG), RunContext("t", KEY, 0, "s", (host.address,))
    headers = [
        frames.publish_header(context, id, model.tensors, model.nbytes, {}, [1])
        for id in (FIRST, ModelId(1, 1, 0))
    ]
    opening, one_sum = pb.Publications(headers=headers), pb.Checksums(crc32=[1])
    for last in ([], *([pb.Publications(checksums=[one_sum] * count)] for count in range(3))):
        with grpc.insecure_channel(host.local_address) as channel:

            def requests(last: list[pb.Publications] = last) -> Iterator[pb.Publications]:
                yield opening
                while not files(base):
                    time.sleep(0.01)
                yield from last

            with pytest.raises(grpc.RpcError) as caught:
                list(LocalPeerStub(channel).HandOver(requests(), timeout=60))
            assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert files(base) == []
    assert host.mailbox.stored_ids("t") == ()
    with host.mailbox.memory.reserve("t", host.mailbox.memory.max_bytes):
        pass  # nothing counts as on its way


def test_a_file_that_is_changed_later_is_found_by_its_reader(
    host: PeerHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[int] = []

    open_empty = shared_memory._open_empty

    def open_and_keep(path: str, owner: int) -> Any:
        written.append(os.open(path, os.O_RDWR))
        return open_empty(path, owner)

    monkeypatch.setattr(shared_memory, "_open_empty", open_and_keep)
    with link_to(host) as link, link_to(host, 1) as reader:
        link.publish(FIRST, BIG, readers=[1])
        os.pwrite(written[0], b"changed", 1000)
        [answer] = reader.fetch([FIRST], PATIENT)
        assert answer.kind == "damaged"
        os.ftruncate(written[0], 1000)
        [answer] = reader.fetch([FIRST], PATIENT)
        assert answer.kind == "damaged"
    os.close(written[0])


def test_only_the_offered_empty_file_is_written(tmp_path: Path) -> None:
    full, link = tmp_path / "full", tmp_path / "link"
    full.write_bytes(b"x")
    link.symlink_to(tmp_path / "empty")
    (tmp_path / "empty").touch()
    for path in (full, link, tmp_path / "none", tmp_path):
        with pytest.raises(OSError, match=r"."):
            write(FileWriter(), path, b"data")
    assert full.read_bytes() == b"x"
    assert (tmp_path / "empty").read_bytes() == b""


def test_a_file_of_another_size_is_refused(tmp_path: Path) -> None:
    made = SharedFiles(str(tmp_path))
    offer = made.create(4)
    assert offer is not None
    write(FileWriter(), offer.path, b"data")
    for wrong in ((5, 4, [5, 5]), (4, 4, []), (4, 2, [5]), (4, 0, [5])):
        with pytest.raises(WireError):
            offer.read(*wrong)
    with offer:
        chunks = offer.read(4, 3, [5, 6])
    assert chunks[:] == (Chunk(b"dat", 5), Chunk(b"a", 6))
    assert chunks[-1] == Chunk(b"a", 6)
    made.close()
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def open_files(monkeypatch: pytest.MonkeyPatch) -> Callable[[], int]:
    """Counts the files of models that this process still has open."""
    inodes: set[tuple[int, int]] = set()  # each with a descriptor that it has had

    def note(file: Any, name: str, value: Any) -> None:
        vars(file)[name] = value
        inodes.add((os.fstat(file.number).st_ino, file.number))

    def count() -> int:
        found = set()
        for inode, number in inodes.copy():
            with suppress(OSError):
                found |= {inode} & {os.fstat(number).st_ino}
        return len(found)

    monkeypatch.setattr(shared_memory.Descriptor, "__setattr__", note)
    return count


def test_files_of_models_that_were_dropped_are_closed(host: PeerHost, open_files: Any) -> None:
    with link_to(host) as link:
        for round in range(1, 8):
            link.publish(ModelId(round, 0, 0), BIG, readers=[])
    deadline = time.monotonic() + 60  # the peer ends the attachment after its answer
    while open_files() > len(host.mailbox.stored_ids("t")) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert open_files() == len(host.mailbox.stored_ids("t")) <= 3
    host.mailbox.trainings.close("t")
    assert open_files() == 0


@pytest.mark.parametrize("spare_bytes", [0, 1 << 30])
@pytest.mark.parametrize("thread_bytes", [0, 1 << 30])
@pytest.mark.slow
def test_later_models_of_any_size_reuse_the_files_of_dropped_ones(
    host: PeerHost, monkeypatch: pytest.MonkeyPatch, spare_bytes: int, thread_bytes: int
) -> None:
    monkeypatch.setattr(shared_memory, "SPARE_BELOW_BYTES", spare_bytes)
    monkeypatch.setattr(shared_memory, "THREAD_BYTES", thread_bytes)
    opened, open_empty = [], shared_memory._open_empty
    monkeypatch.setattr(shared_memory, "_open_empty", lambda *a: opened.append(a) or open_empty(*a))
    with link_to(host) as link:
        for round, size in enumerate([300_001, 300_001, 100_000, 400_000, 300_001, 70_000] * 2, 1):
            weights, id = np.random.default_rng(round).random(size), ModelId(round, 0, 0)
            link.publish(id, {"w": weights}, readers=[])
            np.testing.assert_array_equal(link.fetch([id], PATIENT)[0]["w"], weights)
    assert len(opened) <= 4


def handed_over(made: SharedFiles, writer: FileWriter, data: bytes) -> tuple[Path, Any]:
    with made.create(len(data), writer.open_files()) as offer:
        return offer.path, offer.read(len(data), 100, write(writer, offer.path, data))


@pytest.fixture
def made(tmp_path: Path) -> Iterator[SharedFiles]:
    made = SharedFiles(str(tmp_path))
    made.keep_spares(True)
    yield made
    made.close()


def test_a_file_that_is_truncated_during_a_read_is_an_error(
    made: SharedFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = 1 << 20
    with made.create(size) as offer, offer.path.open("r+b") as file:
        file.truncate(size)
        chunks, whole = offer.read(size, size, [0]), os.fstat(file.fileno())
        assert chunks[0].data == bytes(size)
        file.truncate(0)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fstat", lambda number: whole)  # as just before the truncation
        with pytest.raises(WireError, match="truncated"):
            chunks[0]


def test_a_file_is_not_overwritten_while_a_reader_has_its_model(made: SharedFiles) -> None:
    writer = FileWriter()
    first, being_sent = handed_over(made, writer, b"first")
    second, dropped = handed_over(made, writer, b"second")
    del dropped
    third, chunks = handed_over(made, writer, b"third")
    assert first != second == third
    assert (being_sent[0].data, chunks[0].data) == (b"first", b"third")


def test_a_file_whose_writer_has_not_finished_is_not_offered_again(made: SharedFiles) -> None:
    writer = FileWriter()
    with made.create(4) as offer:
        write(writer, offer.path, b"late")
    abandoned = offer.path
    del offer
    assert made.held_bytes() == 0
    assert handed_over(made, writer, b"next")[0] != abandoned


def test_a_client_gets_no_file_of_another_one(made: SharedFiles) -> None:
    theirs = handed_over(made, FileWriter(), b"theirs")[0]
    ours, chunks = handed_over(made, FileWriter(), b"ours")
    assert ours != theirs
    assert made.held_bytes() == len(chunks[0].data) == 4


def test_a_client_keeps_no_memory_that_its_peer_has_freed(
    made: SharedFiles, open_files: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = FileWriter()
    handed_over(made, writer, b"spare")
    assert (made.held_bytes(), len(writer.open_files())) == (5, 1)
    made.keep_spares(False)
    assert (writer.open_files(), open_files()) == ([], 0)
    made.keep_spares(True)
    monkeypatch.setattr(shared_memory, "SPARE_BELOW_BYTES", 4)
    handed_over(made, writer, b"large")
    assert (writer.open_files(), open_files()) == ([], 0)


def test_a_forked_child_does_not_empty_the_files_of_its_parent(
    made: SharedFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = FileWriter()
    _, chunks = handed_over(made, writer, b"model")
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        del chunks
        made.keep_spares(False)
    assert made.held_bytes() == 0
    assert len(writer.open_files()) == 1


def test_the_store_has_the_models_of_the_last_rounds(base: Path, tmp_path_factory: Any) -> None:
    folder = tmp_path_factory.mktemp("store")
    sent = {ModelId(t, 0, 0): np.random.default_rng(t).random(100_000) for t in range(1, 7)}
    with PeerHost(store=Store(folder)) as host, link_to(host) as link:
        for id, weights in sent.items():
            link.publish(id, {"w": weights}, readers=[])
    with PeerHost(store=Store(folder)) as host, link_to(host) as link:
        for id in list(sent)[-2:]:
            np.testing.assert_array_equal(link.fetch([id], PATIENT)[0]["w"], sent[id])
