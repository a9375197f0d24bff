"""Failures that only occur over a network: crashes, silence, broken or malicious connections."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from flwr_gossip.server_free.arrays.serialization import Chunk, EncodedModel, encode
from flwr_gossip.server_free.errors import MailboxFull, PeerError, PeerUnreachable
from flwr_gossip.server_free.peers import auth as tokens
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers import wire as frames
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect, describe
from flwr_gossip.server_free.peers.peer_pb2_grpc import LocalPeerStub
from flwr_gossip.server_free.peers.server import network_service
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import (
    OWN_KINDS,
    FetchTimeouts,
    Kind,
    Missing,
    ModelId,
    RunContext,
)
from flwr_gossip.server_free.peers.wire import (
    pack,
    parse,
    raw_ask,
    raw_fetch,
    raw_publish,
    raw_publish_whole,
    unpack,
)
from support.proxies import Proxy, free_port, mute_socket

pytestmark = pytest.mark.usefixtures("running_clock")

KEY = b"k" * 32
FIRST, SECOND = ModelId(1, 0, 0), ModelId(2, 0, 0)
PATIENT = FetchTimeouts(silence_s=10, start_s=20, ceiling_s=20)
HASTY = FetchTimeouts(silence_s=30, start_s=0.6, ceiling_s=1)
"""Gives up soon on a live peer of this process."""
DEAF = FetchTimeouts(silence_s=0.5, start_s=20, ceiling_s=20)
"""Gives up soon on a peer that never answers."""
WAIT_S = 60.0
"""For a peer that answers at once, on a machine that may be busy."""
MODEL = {"w": np.arange(1000, dtype=np.float32)}
BIG = {"w": np.random.default_rng(0).random(500_000)}


def member(node: int, *addresses: str, **changes: Any) -> RunContext:
    fields = {"training": "t", "key": KEY, "segment": "s", "addresses": addresses, **changes}
    return RunContext(node=node, **fields)


@pytest.fixture
def own() -> Iterator[PeerHost]:
    """The reader's own peer."""
    with PeerHost() as host:
        yield host


@pytest.fixture
def open_link() -> Iterator[Callable[..., PeerClient]]:
    """Connect clients and close them after the test."""
    with ExitStack() as stack:
        yield lambda host, membership: stack.enter_context(
            connect(host.local_address, membership, timeout_s=WAIT_S)
        )


@pytest.fixture
def publish(host: PeerHost, open_link: Callable[..., PeerClient]) -> Callable[..., None]:
    link = open_link(host, member(0, host.address))
    return lambda id, model: link.publish(id, model, readers=[1])


def missing(link: PeerClient, id: ModelId, timeouts: FetchTimeouts = HASTY) -> Missing:
    [answer] = link.fetch([id], timeouts)
    assert isinstance(answer, Missing), answer
    return answer


@pytest.mark.parametrize("kind", OWN_KINDS)
def test_only_the_node_itself_reads_its_account_and_its_state(
    kind: Kind, host: PeerHost, own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    account, link = ModelId(0, 0, 0, kind), open_link(host, member(0, host.address))
    link.publish(account, MODEL, readers=[])
    [answer] = link.fetch([account], PATIENT)
    assert not isinstance(answer, Missing)
    answer = missing(open_link(own, member(1, host.address, own.address)), account)
    assert (answer.kind, "only the node itself" in answer.reason) == ("refused", True)


# ----- death and silence

CLIENT = """
import sys, time
import numpy as np
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.types import RunContext, ModelId
local, address = sys.argv[1:]
link = connect(local, RunContext("t", b"k" * 32, 0, "s", (address,)))
link.publish(ModelId(1, 0, 0), {"w": np.ones(3, np.float32)}, readers=[1])
print("published", flush=True)
time.sleep(60)
"""


def test_a_killed_client_is_gone_at_once(
    host: PeerHost, open_link: Callable[..., PeerClient], in_background: Callable[..., Any]
) -> None:
    reader = open_link(host, member(1, host.address))
    command = [sys.executable, "-c", CLIENT, host.local_address, host.address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
        try:
            assert client.stdout is not None and client.stdout.readline() == "published\n"
            result = in_background(lambda: missing(reader, SECOND, PATIENT))
            time.sleep(0.2)
            client.send_signal(signal.SIGKILL)
            answer = result()
        finally:
            client.kill()
    assert answer.kind == "gone"
    assert "ended unexpectedly" in answer.reason
    [model] = reader.fetch([FIRST], HASTY)
    assert model["w"].tolist() == [1, 1, 1]


def test_a_peer_without_heartbeats_is_silent(
    own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    with mute_socket() as address:
        link = open_link(own, member(1, address, own.address))
        answer = missing(link, FIRST, DEAF)
    assert answer.kind == "silent"
    assert f"node 0's peer at {address} sent no heartbeat for 0.5 s" in answer.reason


def test_a_stopped_process_is_silent_and_its_neighbours_are_not(
    own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    """After SIGSTOP the kernel still accepts connections, but the process does not answer."""
    code = (
        "from flwr_gossip.server_free.peers.server.host import PeerHost\nimport time\n"
        "host = PeerHost().start()\nprint(host.address, flush=True)\ntime.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as peer:
        try:
            assert peer.stdout is not None
            address = peer.stdout.readline().strip()
            link = open_link(own, member(1, address, own.address))
            alive = FetchTimeouts(silence_s=WAIT_S, start_s=0.6, ceiling_s=WAIT_S)
            assert missing(link, FIRST, alive).kind == "not-started"
            peer.send_signal(signal.SIGSTOP)
            assert missing(link, FIRST, DEAF).kind == "silent"
        finally:
            peer.kill()


@pytest.mark.usefixtures("patient_fetches")
def test_a_port_where_nobody_listens_is_unreachable(
    own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    address = f"127.0.0.1:{free_port()}"
    answer = missing(open_link(own, member(1, address, own.address)), FIRST, DEAF)
    assert answer.kind == "unreachable"
    assert f"{address} could not be reached for 0.5 s" in answer.reason
    assert "refused" in answer.reason


def test_a_peer_that_starts_late_is_found(
    own: PeerHost, open_link: Callable[..., PeerClient], in_background: Callable[..., Any]
) -> None:
    address = f"127.0.0.1:{free_port()}"
    link = open_link(own, member(1, address, own.address))
    result = in_background(lambda: link.fetch([FIRST], PATIENT))
    time.sleep(0.5)
    with PeerHost(listen=address) as late:
        open_link(late, member(0, address)).publish(FIRST, MODEL, readers=[1])
        [model] = result()
    np.testing.assert_array_equal(model["w"], MODEL["w"])


def test_a_dead_machine_that_is_known_costs_one_probe(
    own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    with mute_socket() as address:
        link = open_link(own, member(1, address, own.address))
        link.report_missing({0: "it was silent"})
        began = time.monotonic()
        kinds = [missing(link, ModelId(round, 0, 0), PATIENT).kind for round in range(1, 21)]
        assert kinds == ["known"] * 20
        assert time.monotonic() - began < 10  # a probe takes a second


@pytest.mark.usefixtures("idle_clock")
def test_a_connection_that_stalls_once_is_used_again(
    own: PeerHost,
    open_link: Callable[..., PeerClient],
    monkeypatch: pytest.MonkeyPatch,
    in_background: Callable[..., Any],
) -> None:
    fetch, stalls = network_service.NetworkService.Fetch, [2.0]

    async def stalling(self: Any, request: Any, context: Any) -> None:
        if stalls:
            await asyncio.sleep(stalls.pop())
        await fetch(self, request, context)

    async def never(*_: Any) -> None:
        await asyncio.Future()

    monkeypatch.setattr(network_service.NetworkService, "Fetch", stalling)
    monkeypatch.setattr(network_service.NetworkService, "Probe", never)  # so no redial succeeds
    with PeerHost() as host:
        holder = open_link(host, member(0, host.address, own.address))
        reader = open_link(own, member(1, host.address, own.address))
        answer = missing(reader, FIRST, DEAF)
        assert answer.kind == "silent"
        reader.report_missing({0: answer.reason})
        result = in_background(lambda: reader.fetch([FIRST], PATIENT))
        time.sleep(0.3)
        holder.publish(FIRST, MODEL, readers=[1])
        np.testing.assert_array_equal(result()[0]["w"], MODEL["w"])
        assert reader.known_missing == {}


# ----- cuts and damage


@pytest.mark.parametrize("cuts", [1, 2, 3])
def test_a_broken_transfer_is_retried_twice(
    cuts: int,
    host: PeerHost,
    own: PeerHost,
    publish: Callable[..., None],
    open_link: Callable[..., PeerClient],
) -> None:
    large = {"w": np.random.default_rng(0).random(3_000_000)}  # more than may be under way unread
    publish(FIRST, large)
    limits = [20_000_000] * cuts
    with closing(Proxy(host.address, lambda: limits.pop() if limits else None)) as proxy:
        link = open_link(own, member(1, proxy.address, own.address))
        [answer] = link.fetch([FIRST], PATIENT)
        assert proxy.connections == min(cuts + 1, 3)
    if cuts < 3:
        np.testing.assert_array_equal(answer["w"], large["w"])
    else:
        assert answer.kind == "damaged"
        assert "the stream broke" in answer.reason
        assert link.traffic.bytes_fetched == 0


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_a_transfer_may_take_longer_than_a_silence(
    host: PeerHost,
    own: PeerHost,
    publish: Callable[..., None],
    open_link: Callable[..., PeerClient],
) -> None:
    """Only silence has a deadline, because nobody knows how long a transfer may take."""
    model = {"w": np.random.default_rng(0).random(600_000)}
    publish(FIRST, model)
    with closing(Proxy(host.address, rate=8e5)) as proxy:  # 6 s for it
        link = open_link(own, member(1, proxy.address, own.address))
        [answer] = link.fetch([FIRST], FetchTimeouts(5, 5, 5))
    np.testing.assert_array_equal(answer["w"], model["w"])


@pytest.mark.slow
@pytest.mark.parametrize(("count", "numbers", "rate"), [(12, 60_000, 4.8e5), (1, 400_000, 1.8e5)])
@pytest.mark.usefixtures("idle_clock")
def test_a_slow_line_is_no_silence(host, own, publish, open_link, count, numbers, rate) -> None:
    """Parts queue up in one connection, and a socket's buffer hides that a line is slow."""
    model = {"w": np.random.default_rng(0).random(numbers)}
    ids = [ModelId(1, slot, 0) for slot in range(count)]
    for id in ids:
        publish(id, model)
    with closing(Proxy(host.address, rate=rate)) as proxy:
        link = open_link(own, member(1, proxy.address, own.address))
        answers = link.fetch(ids, FetchTimeouts(5, 60, 60, transfer_s=60))
    assert [one for one in answers if isinstance(one, Missing)] == []


@pytest.mark.slow
def test_a_transfer_goes_on_if_its_node_is_reported_missing(
    own: PeerHost,
    open_link: Callable[..., PeerClient],
    in_background: Callable[..., Any],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Bytes that arrive prove that the node is alive, so the transfer must not begin again."""
    fetch, requests = network_service.NetworkService.Fetch, []

    async def counted(self: Any, request: Any, context: Any) -> None:
        requests.append(request)
        await fetch(self, request, context)

    monkeypatch.setattr(network_service.NetworkService, "Fetch", counted)
    with PeerHost() as slow, closing(Proxy(slow.address, rate=1.2e6)) as proxy:
        model = {"w": np.random.default_rng(0).random(600_000)}  # 4 s for it
        open_link(slow, member(0, slow.address)).publish(FIRST, model, readers=[1])
        reader = open_link(own, member(1, proxy.address, own.address))
        result = in_background(lambda: reader.fetch([FIRST], PATIENT))
        time.sleep(1)
        reader.report_missing({0: "another node says so"})
        np.testing.assert_array_equal(result()[0]["w"], model["w"])
    assert len(requests) == 2  # the first one only gets the challenge


def test_reports_about_nodes_that_do_not_exist_are_ignored(
    own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    """Otherwise a faulty peer could fill the memory of its readers."""
    said = dict.fromkeys([-1, 0, 2, 10**9, 2**63 - 1], "it says so")
    frame = pb.FetchFrame(absent=pb.Absent(kind="gone"), known_missing=said)
    states = pb.FetchFrame(not_ready=pb.State(started=True), known_missing=said)
    messages = [states.SerializeToString(), frame.SerializeToString()]
    with closing(_Liar(*messages)) as liar:
        link = open_link(own, member(1, liar.address, own.address, own.address))
        missing(link, FIRST, PATIENT)
        assert set(link.known_missing) <= {0, 2}


def test_a_damaged_chunk_is_found(
    host: PeerHost, publish: Callable[..., None], open_link: Callable[..., PeerClient]
) -> None:
    whole = encode(BIG)
    bad = Chunk(whole.chunks[3].data[:-1] + b"\x00", whole.chunks[3].crc32 ^ 1)
    chunks = (*whole.chunks[:3], bad, *whole.chunks[4:])
    host.mailbox.open("t", KEY)
    host.mailbox.put("t", FIRST, EncodedModel(whole.tensors, whole.nbytes, chunks))
    answer = missing(open_link(host, member(1, host.address)), FIRST, PATIENT)
    assert answer.kind == "damaged"
    assert "CRC-32" in answer.reason


class _Liar:
    """A malicious peer that sends arbitrary bytes."""

    def __init__(self, *messages: bytes, first: Sequence[bytes] = ()) -> None:
        from concurrent.futures import ThreadPoolExecutor

        answers = chain([first] if first else [], repeat(messages))
        self._server = grpc.server(ThreadPoolExecutor(2))
        handler = grpc.unary_stream_rpc_method_handler(
            lambda request, context: iter(next(answers)),
            request_deserializer=None,
            response_serializer=None,
        )
        service = grpc.method_handlers_generic_handler("flwr_gossip.peers.Peer", {"Fetch": handler})
        self._server.add_generic_rpc_handlers((service,))
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(0).wait(5)


def header(nbytes: int, dtype: str, *shape: int, crc32: Sequence[int] = ()) -> bytes:
    tensors = [pb.Tensor(name="w", dtype=dtype, shape=shape)]
    header = pb.Header(nbytes=nbytes, tensors=tensors, crc32=crc32)
    return pb.FetchFrame(header=header).SerializeToString()


@pytest.mark.parametrize(
    "messages",
    [
        [],
        [b""],
        [b"\xff\xff not protobuf"],
        [b"x"],
        [header(8, "object", 1)],
        [header(8, "float32", 1)],
        [header(2**62, "float32", 2**60)],
        [header(4, "float32", -1)],
        [pb.FetchFrame(absent=pb.Absent(kind="nonsense")).SerializeToString()],
        [header(4, "float32", 1)],
        [header(4, "float32", 1), header(4, "float32", 1)],
        [header(4, "float32", 1), b"\xff\xff"],
        [header(4, "float32", 1), b"four"],
        [header(4, "float32", 1, crc32=[1]), b"four"],
        [header(4, "float32", 1, crc32=[zlib.crc32(b"four")]), b"four", b"four"],
        [header(4, "float32", 1, crc32=[zlib.crc32(b"fo"), zlib.crc32(b"ur")]), b"fo"],
        [header(2048, "float32", 512, crc32=[zlib.crc32(bytes(1024))]), bytes(2048)],
    ],
)
def test_a_peer_that_lies_is_damaged_and_never_an_exception(
    messages: list[bytes], own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    with closing(_Liar(*messages)) as liar:
        link = open_link(own, member(1, liar.address, own.address))
        answer = missing(link, FIRST, PATIENT)
        assert answer.kind in ("damaged", "refused", "unreachable")


# ----- who may read


class Asking:
    """Call a peer's Fetch directly."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._fetch = raw_fetch(channel)

    def Fetch(self, request: pb.FetchRequest, timeout: float) -> Any:
        return self._fetch(request, timeout=timeout)


def frame_of(message: bytes) -> str | None:
    return parse(pb.FetchFrame, message).WhichOneof("frame")


@pytest.fixture
def stub(host: PeerHost) -> Iterator[Asking]:
    with grpc.insecure_channel(host.address) as channel:
        yield Asking(channel)


def ask(stub: Asking, request: pb.FetchRequest, timeout_s: float = WAIT_S) -> list[Any]:
    return list(stub.Fetch(request, timeout=timeout_s))


def test_a_model_is_a_header_and_its_bytes(host: PeerHost, publish: Callable[..., None]) -> None:
    publish(FIRST, MODEL)
    with grpc.insecure_channel(host.address) as channel:
        frame, *messages = raw_fetch(channel)(request_of(host), timeout=WAIT_S)
    header = parse(pb.FetchFrame, frame).header
    assert messages == [MODEL["w"].tobytes()]
    assert (header.nbytes, header.chunk_bytes) == (4000, 4000)
    assert list(header.crc32) == [zlib.crc32(messages[0])]


def answer_of(host: PeerHost, id: ModelId = FIRST, **changes: Any) -> tuple[pb.FetchFrame, bytes]:
    with grpc.insecure_channel(host.address, options=frames.CHANNEL_OPTIONS) as channel:
        (answer,) = raw_ask(channel)(iter([request_of(host, id, **changes)]), timeout=WAIT_S)
    frame, data = unpack(pb.FetchFrame, answer)
    return frame, bytes(data)


def test_ask_answers_at_once(host: PeerHost, publish: Callable[..., None]) -> None:
    publish(FIRST, MODEL)
    publish(SECOND, BIG)
    frame, data = answer_of(host)
    assert (frame.header.nbytes, data) == (4000, MODEL["w"].tobytes())
    assert list(frame.header.crc32) == [zlib.crc32(data)]
    frame, data = answer_of(host, SECOND)
    assert (frame.header.nbytes, data) == (4_000_000, b"")
    frame, data = answer_of(host, ModelId(3, 0, 0))
    assert (frame.not_ready.started, frame.not_ready.round, data) == (True, 2, b"")
    assert answer_of(host, challenge=b"")[0].WhichOneof("frame") == "challenge"
    with pytest.raises(grpc.RpcError, match="the token is not valid for this request"):
        answer_of(host, token=b"x" * 32)


def test_models_may_grow_and_shrink_from_round_to_round(
    host: PeerHost, publish: Callable[..., None], open_link: Callable[..., PeerClient]
) -> None:
    link, empty = open_link(host, member(1, host.address)), {"w": np.zeros((0, 3))}
    for round, model in enumerate([MODEL, MODEL, BIG, BIG, MODEL, empty, MODEL, BIG, empty], 1):
        id = ModelId(round, 0, 0)
        publish(id, model)
        [fetched] = link.fetch([id], PATIENT)
        np.testing.assert_array_equal(fetched["w"], model["w"])
        assert fetched["w"].flags.aligned


def test_a_damaged_answer_to_ask_costs_nothing_but_time(
    own: PeerHost, open_link: Callable[..., PeerClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    async def garbage(self: Any, request: Any, context: Any) -> bytes:
        asked.append(request)
        return b"x"

    monkeypatch.setattr(network_service.NetworkService, "Ask", garbage)
    with PeerHost() as other:
        holder = open_link(other, member(0, other.address))
        link = open_link(own, member(1, other.address, own.address))
        for id in (FIRST, SECOND):
            holder.publish(id, MODEL, readers=[1])
            np.testing.assert_array_equal(link.fetch([id], PATIENT)[0]["w"], MODEL["w"])
    assert len(asked) == 1  # the first model has shown that they are small


def test_ask_waits_briefly_for_a_model(
    host: PeerHost, publish: Callable[..., None], in_background: Callable[..., Any]
) -> None:
    publish(FIRST, MODEL)
    rounds = [ModelId(round, 0, 0) for round in range(2, 6)]
    for id in rounds:
        result = in_background(lambda id=id: answer_of(host, id))
        publish(id, MODEL)
        frame, data = result()
        late = frame.WhichOneof("frame") == "not_ready"
        assert late or data == MODEL["w"].tobytes()


def test_a_large_model_is_a_header_and_then_its_bytes(
    host: PeerHost, publish: Callable[..., None]
) -> None:
    publish(FIRST, BIG)
    with grpc.insecure_channel(host.address, options=frames.CHANNEL_OPTIONS) as channel:
        frame, *messages = raw_fetch(channel)(request_of(host), timeout=WAIT_S)
    header = parse(pb.FetchFrame, frame).header
    assert b"".join(messages) == BIG["w"].tobytes()
    assert (header.nbytes, len(header.crc32)) == (4_000_000, 16)


def refusal(stub: Asking, request: pb.FetchRequest) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as caught:
        ask(stub, request)
    return caught.value.code(), caught.value.details()


def request_of(host: PeerHost, id: ModelId = FIRST, **changes: Any) -> pb.FetchRequest:
    """Return a request of node 1, with the host's challenge if its training is registered."""
    membership, challenge = member(1, host.address), b""
    if host.mailbox.key("t") is not None:
        with grpc.insecure_channel(host.address) as channel:
            first = frames.fetch_request(membership, FIRST, silence_s=1)
            [answer] = ask(Asking(channel), first)
            challenge = parse(pb.FetchFrame, answer).challenge
    request = frames.fetch_request(membership, id, 1, challenge)
    for name, value in changes.items():
        setattr(request, name, value)
    return request


def test_a_valid_token_works_once(
    host: PeerHost, stub: Asking, publish: Callable[..., None]
) -> None:
    publish(FIRST, MODEL)
    request = request_of(host)
    with grpc.insecure_channel(host.address) as channel:
        frame, _ = raw_fetch(channel)(request, timeout=WAIT_S)
    assert frame_of(frame) == "header"
    code, details = refusal(stub, request)
    assert code == grpc.StatusCode.PERMISSION_DENIED
    assert "used before" in details


def test_a_request_with_an_old_challenge_gets_only_the_new_one(
    host: PeerHost, stub: Asking, publish: Callable[..., None]
) -> None:
    publish(FIRST, MODEL)
    for challenge in (b"", b"x" * 16, b"x" * 1000):
        answers = ask(stub, request_of(host, challenge=challenge))
        assert [frame_of(answer) for answer in answers] == ["challenge"]
        assert len(parse(pb.FetchFrame, answers[0]).challenge) == 16


def test_a_request_cannot_be_replayed_after_a_restart() -> None:
    """A restarted peer has lost its list of used nonces, but may still have the models."""
    told = []
    for _ in range(2):
        with PeerHost() as host, grpc.insecure_channel(host.address) as channel:
            host.mailbox.open("t", KEY)
            host.mailbox.put("t", FIRST, encode(MODEL))
            told.append(request_of(host))
            [first, *_] = ask(Asking(channel), told[0])
            assert frame_of(first) == ("header" if len(told) == 1 else "challenge")


def test_a_request_cannot_be_replayed_once_its_nonce_is_forgotten(
    monkeypatch: pytest.MonkeyPatch, open_link: Callable[..., PeerClient]
) -> None:
    """Clients that are connected meanwhile do not notice the new challenge."""
    monkeypatch.setattr(tokens, "REMEMBERED_NONCES", 3)
    with PeerHost() as host, grpc.insecure_channel(host.address) as channel:
        open_link(host, member(0, host.address)).publish(FIRST, MODEL, readers=[1])
        replayed, reader = request_of(host), open_link(host, member(1, host.address))
        answers = [frame_of(ask(Asking(channel), replayed)[0])]
        for _ in range(10):
            [model] = reader.fetch([FIRST], PATIENT)
            np.testing.assert_array_equal(model["w"], MODEL["w"])
        answers.append(frame_of(ask(Asking(channel), replayed)[0]))
    assert answers == ["header", "challenge"]


def test_a_peer_that_always_wants_another_token_is_given_up(
    own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    for size in (16, 17):
        frame = pb.FetchFrame(challenge=bytes(size)).SerializeToString()
        with closing(_Liar(frame)) as liar:
            link = open_link(own, member(1, liar.address, own.address))
            assert missing(link, FIRST, PATIENT).kind == "damaged"


def test_a_peer_that_breaks_off_and_then_wants_more_tokens_is_given_up(
    own: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    challenge = pb.FetchFrame(challenge=bytes(16)).SerializeToString()
    half = [header(4, "float32", 1, crc32=[1, 2]), b"fo"]
    with closing(_Liar(challenge, first=half)) as liar:
        link = open_link(own, member(1, liar.address, own.address))
        assert missing(link, FIRST, PATIENT).kind == "damaged"


@pytest.mark.parametrize(
    "changes",
    [
        {"token": b""},
        {"token": b"x" * 32},
        {"nonce": b"n" * 16},
        {"nonce": b"short"},
        {"requester": 2},
    ],
)
def test_a_token_is_bound_to_the_request(
    changes: dict[str, Any], host: PeerHost, stub: Asking, publish: Callable[..., None]
) -> None:
    publish(FIRST, MODEL)
    code, _ = refusal(stub, request_of(host, **changes))
    assert code == grpc.StatusCode.PERMISSION_DENIED


def test_a_token_is_bound_to_the_model_and_the_training(
    host: PeerHost, stub: Asking, publish: Callable[..., None]
) -> None:
    publish(FIRST, MODEL)
    publish(SECOND, MODEL)
    request = request_of(host)
    request.id.round = 2
    assert refusal(stub, request)[0] == grpc.StatusCode.PERMISSION_DENIED
    host.mailbox.open("u", KEY)
    request = request_of(host, training="u")
    assert refusal(stub, request)[0] == grpc.StatusCode.PERMISSION_DENIED


def test_a_node_that_works_for_another_run_is_waited_for(
    host: PeerHost,
    own: PeerHost,
    open_link: Callable[..., PeerClient],
    in_background: Callable[..., Any],
) -> None:
    """Its SuperNode handles one message at a time, whichever run it belongs to."""
    busy = open_link(host, member(0, host.address, training="another"))
    reader = open_link(own, member(1, host.address, own.address))
    patient = FetchTimeouts(silence_s=WAIT_S, start_s=0.5, ceiling_s=WAIT_S)
    result = in_background(lambda: reader.fetch([FIRST], patient)[0])
    time.sleep(1.5)
    holder = open_link(host, member(0, host.address, own.address))
    busy.close()
    holder.publish(FIRST, MODEL, readers=[1])
    np.testing.assert_array_equal(result()["w"], MODEL["w"])


def test_the_key_of_another_training_reads_nothing(
    host: PeerHost, stub: Asking, publish: Callable[..., None]
) -> None:
    publish(FIRST, MODEL)
    host.mailbox.open("u", b"u" * 32)
    stranger = member(1, host.address, key=b"u" * 32)
    request = frames.fetch_request(stranger, FIRST, silence_s=1)
    with pytest.raises(grpc.RpcError) as caught:
        for frame in stub.Fetch(request, timeout=0.5):
            assert frame_of(frame) == "not_ready"
    assert caught.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED


def test_a_refusal_is_missing_with_the_reason(
    host: PeerHost,
    publish: Callable[..., None],
    open_link: Callable[..., PeerClient],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    publish(FIRST, MODEL)
    link = open_link(host, member(1, host.address))
    monkeypatch.setattr(network_service, "WIRE_VERSION", 99)
    answer = missing(link, FIRST, PATIENT)
    assert answer.kind == "refused"
    assert "protocol 99" in answer.reason
    assert "install the same version" in answer.reason


def test_the_number_of_waiting_strangers_is_limited(
    host: PeerHost, stub: Asking, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network_service, "MAX_STRANGERS", 3)
    waiting = [stub.Fetch(request_of(host), timeout=WAIT_S) for _ in range(3)]
    assert all(frame_of(next(call)) == "not_ready" for call in waiting)
    code, details = refusal(stub, request_of(host))
    assert code == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "3 fetches already wait" in details
    waiting[0].cancel()
    deadline = time.monotonic() + WAIT_S
    while True:  # readers that have left no longer count
        call = stub.Fetch(request_of(host), timeout=WAIT_S)
        try:
            assert frame_of(next(call)) == "not_ready"
            break
        except grpc.RpcError:
            assert time.monotonic() < deadline
    for waiter in [*waiting, call]:
        waiter.cancel()


def test_a_new_key_ends_the_access_of_admitted_readers(host: PeerHost, stub: Asking) -> None:
    host.mailbox.open("t", KEY)
    call = stub.Fetch(request_of(host), timeout=WAIT_S)
    assert frame_of(next(call)) == "not_ready"
    host.mailbox.open("t", b"n" * 32, run_no=1)
    host.mailbox.put("t", FIRST, encode(MODEL))
    assert {frame_of(next(call)) for _ in range(4)} == {"not_ready"}
    call.cancel()


def test_the_network_server_is_read_only(host: PeerHost) -> None:
    with grpc.insecure_channel(host.address) as channel:
        local = LocalPeerStub(channel)
        calls = {
            "Describe": lambda: local.Describe(pb.DescribeRequest(), timeout=WAIT_S),
            "Attach": lambda: next(local.Attach(iter([pb.AttachRequest()]), timeout=WAIT_S)),
            "Wait": lambda: local.Wait(pb.WaitRequest(), timeout=WAIT_S),
            "Diagnose": lambda: local.Diagnose(pb.DiagnoseRequest(), timeout=WAIT_S),
            "Publish": lambda: local.Publish(iter([pb.PublishFrame()]), timeout=WAIT_S),
            "PublishWhole": lambda: next(
                local.PublishWhole(iter([pb.Publications()]), timeout=WAIT_S)
            ),
            "HandOver": lambda: next(local.HandOver(iter([pb.Publications()]), timeout=WAIT_S)),
            "ReportMissing": lambda: local.ReportMissing(pb.ReportMissingRequest(), timeout=WAIT_S),
        }
        methods = pb.DESCRIPTOR.services_by_name["LocalPeer"].methods_by_name
        assert sorted(calls) == sorted(methods)
        for name, call in calls.items():
            with pytest.raises(grpc.RpcError) as caught:
                call()
            assert caught.value.code() == grpc.StatusCode.UNIMPLEMENTED, name


def test_invalid_requests_to_the_local_server_are_refused(host: PeerHost) -> None:
    with grpc.insecure_channel(host.local_address) as channel:
        local = LocalPeerStub(channel)
        host.mailbox.open("t", KEY)

        tensors = encode(MODEL).tensors
        header = frames.publish_header(member(0, "a:1"), FIRST, tensors, 4000, {}, [1])
        good = pb.PublishFrame(header=header)
        whole, no_sums = MODEL["w"].tobytes(), frames.publish_checksums([])
        attempts = [
            *([], [b""], [b"\xff"], [pb.PublishFrame()], [good], [good, b"xxxx"]),
            *([good, whole + whole], [good, whole], [good, whole, b"\xff"], [good, whole, no_sums]),
        ]
        for attempt in attempts:
            with pytest.raises(grpc.RpcError) as caught:
                raw_publish(channel)(iter(attempt), timeout=WAIT_S)
            assert caught.value.code() in (
                grpc.StatusCode.INVALID_ARGUMENT,
                grpc.StatusCode.NOT_FOUND,
            )
        right = pb.Checksums(crc32=[zlib.crc32(whole)])
        one_sum = pb.Publications(headers=[header], checksums=[right])
        no_sum = pb.Publications(headers=[header], checksums=[pb.Checksums()])
        too_few = pb.Publications(headers=[header, header], checksums=[right])
        packed = pack(one_sum, whole)
        for refused in (
            *(b"", b"\xff", packed[:3], packed[:20], packed[:-1], packed + b"\0", b"\xff" * 99),
            *(pack(pb.Publications()), pack(one_sum), pack(no_sum, whole)),
            pack(too_few, whole, whole),
        ):
            with pytest.raises(grpc.RpcError) as caught:
                next(raw_publish_whole(channel)(iter([refused]), timeout=WAIT_S))
            assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
        short_key = pb.AttachRequest(open=pb.OpenRequest(training="t", key=b"short"))
        with pytest.raises(grpc.RpcError, match="a key of 32 bytes"):
            next(local.Attach(iter([short_key]), timeout=WAIT_S))
    assert host.mailbox.stored_ids("t") == ()


def test_publications_in_progress_share_the_limit(open_link: Callable[..., PeerClient]) -> None:
    with (
        PeerHost(max_bytes=10_000) as host,
        grpc.insecure_channel(host.local_address) as channel,
    ):
        link, hold = open_link(host, member(0, host.address)), threading.Event()
        specs = encode(MODEL).tensors

        def unfinished() -> Iterator[pb.PublishFrame]:
            header = frames.publish_header(member(0, "a:1"), SECOND, specs, 4000, {}, [1])
            yield pb.PublishFrame(header=header)
            hold.wait(2 * WAIT_S)

        calls = [raw_publish(channel).future(unfinished()) for _ in range(2)]
        deadline = time.monotonic() + WAIT_S
        while True:
            try:
                with host.mailbox.memory.reserve("t", 4000):
                    assert time.monotonic() < deadline, "they are not counted"
            except MailboxFull as error:
                if "receiving 8000 bytes" in str(error):
                    break
            time.sleep(0.01)
        with pytest.raises(MailboxFull, match="is receiving 8000 bytes of its limit of 10000"):
            link.publish(FIRST, MODEL, readers=[1])
        hold.set()
        for call in calls:
            with pytest.raises(grpc.RpcError):
                call.result(timeout=WAIT_S)
        link.publish(FIRST, MODEL, readers=[1])


def test_health(host: PeerHost) -> None:
    with grpc.insecure_channel(host.address) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        for service in ("", "flwr_gossip.peers.Peer"):
            request = health_pb2.HealthCheckRequest(service=service)
            answer = stub.Check(request, timeout=WAIT_S)
            assert answer.status == health_pb2.HealthCheckResponse.SERVING


# ----- threads, processes, sizes


@pytest.mark.slow
def test_many_waiting_fetches_hold_no_threads(
    host: PeerHost, open_link: Callable[..., PeerClient], in_background: Callable[..., Any]
) -> None:
    link = open_link(host, member(0, host.address))
    reader = open_link(host, member(999, host.address))
    wants = [ModelId(1, 0, node) for node in range(200)]
    before = threading.active_count()
    timeouts = FetchTimeouts(240, 240, 240)  # 200 publications take long on a busy machine
    result = in_background(lambda: reader.fetch(wants, timeouts))
    time.sleep(1.0)
    assert threading.active_count() <= before + 1  # the one of in_background
    for want in wants:
        link.publish(want, {"w": np.full(3, want.node, np.float32)}, readers=[999])
    assert [answer["w"][0] for answer in result()] == list(range(200))


@pytest.mark.slow
def test_nothing_is_left_behind() -> None:
    gc.collect()
    before = set(threading.enumerate())
    descriptors = len(os.listdir("/proc/self/fd")) if os.path.isdir("/proc/self/fd") else 0
    for _ in range(3):
        with PeerHost() as host:
            with connect(host.local_address, member(0, host.address)) as link:
                link.publish(FIRST, MODEL, readers=[1])
                link.fetch([FIRST, SECOND], HASTY)
            socket_path = host.local_address.removeprefix("unix:")
            assert os.path.exists(socket_path)
        assert not os.path.exists(os.path.dirname(socket_path))
        gc.collect()
        deadline = time.monotonic() + WAIT_S
        while set(threading.enumerate()) - before and time.monotonic() < deadline:
            time.sleep(0.01)
        assert set(threading.enumerate()) - before == set()
    deadline = time.monotonic() + WAIT_S
    while descriptors and len(os.listdir("/proc/self/fd")) > descriptors + 2:
        assert time.monotonic() < deadline  # gRPC closes them in threads of its own
        time.sleep(0.01)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_host_can_stop_while_fetches_wait(in_background: Callable[..., Any]) -> None:
    host = PeerHost().start()
    link = connect(host.local_address, member(1, host.address))
    result = in_background(lambda: missing(link, FIRST, FetchTimeouts(5, 20, 20)))
    time.sleep(0.3)
    host.stop()
    host.stop()
    assert result().kind == "unreachable"
    link.close()


FORKING_CLIENT = """
import multiprocessing, sys
import numpy as np
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.types import RunContext, ModelId, FetchTimeouts
local, address = sys.argv[1:]
fork = multiprocessing.get_context("fork")
link = connect(local, RunContext("t", b"k" * 32, 0, "s", (address,)))
def use_in_child(number):
    try:
        link.fetch([], FetchTimeouts())
    except PeerError:
        return -number
for round in range(1, 9):
    with fork.Pool(2) as pool:
        assert pool.map_async(use_in_child, [1, 2]).get(100) == [-1, -2]
        link.publish(ModelId(round, 0, 0), {"w": np.full(3, round, np.float32)}, readers=[1])
        [model] = link.fetch([ModelId(round, 0, 0)], FetchTimeouts())
        assert model["w"][0] == round
print("done", flush=True)
sys.stdin.read()
link.close("told at the end")
"""


@pytest.mark.slow
def test_train_functions_may_fork_workers(
    host: PeerHost, open_link: Callable[..., PeerClient]
) -> None:
    """DataLoader(num_workers=2) forks while the client is open; the children must not crash."""
    reader = open_link(host, member(1, host.address))
    command = [sys.executable, "-c", FORKING_CLIENT, host.local_address, host.address]
    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as client:
        try:
            assert client.stdout is not None
            assert client.stdout.readline() == "done\n"
            assert missing(reader, ModelId(9, 0, 0)).kind == "late"  # it is attached again
            _, errors = client.communicate("", timeout=WAIT_S)
        finally:
            client.kill()
    assert errors == ""
    answer = missing(reader, ModelId(9, 0, 0))
    assert answer.kind == "gone"
    assert "told at the end" in answer.reason


@pytest.mark.slow
def test_fifty_megabytes_to_several_readers_at_once(
    host: PeerHost, open_link: Callable[..., PeerClient], in_background: Callable[..., Any]
) -> None:
    sent = {"w": np.random.default_rng(1).random(12_500_000, np.float32)}
    open_link(host, member(0, host.address)).publish(FIRST, sent, readers=[1, 2, 3])
    readers = [open_link(host, member(node, host.address)) for node in (1, 2, 3)]
    results = [in_background(lambda link=link: link.fetch([FIRST], PATIENT)) for link in readers]
    for result, link in zip(results, readers, strict=True):
        [model] = result()
        np.testing.assert_array_equal(model["w"], sent["w"])
        assert link.traffic.bytes_fetched == 50_000_000


# ----- addresses


def test_a_port_that_is_taken(host: PeerHost) -> None:
    with pytest.raises(PeerError, match=rf"listen is '{host.address}'.*Address already in use"):
        PeerHost(listen=host.address).start()


def test_an_address_of_another_machine() -> None:
    with pytest.raises(PeerError, match=r"listen is '192\.0\.2\.1:9400'.*cannot be listened on"):
        PeerHost(listen="192.0.2.1:9400").start()


def test_an_address_of_all_interfaces_needs_one_to_advertise() -> None:
    with pytest.raises(ValueError, match=r"listen is '0\.0\.0\.0:0'.*--advertise HOST:PORT"):
        PeerHost(listen="0.0.0.0:0")
    with pytest.raises(ValueError, match=r"advertise is '0\.0\.0\.0:1'"):
        PeerHost(listen="0.0.0.0:0", advertise="0.0.0.0:1")
    with PeerHost(listen="0.0.0.0:0", advertise="localhost:0") as host:
        name, port = host.address.split(":")
        assert name == "localhost"
        with socket.create_connection(("127.0.0.1", int(port)), timeout=WAIT_S):
            pass


@pytest.mark.parametrize("listen", ["", "9400", "host:", ":9400", "h:99999", "::1:9400", "h:x"])
def test_an_invalid_address(listen: str) -> None:
    with pytest.raises(ValueError, match="must be HOST:PORT"):
        PeerHost(listen=listen)


def test_a_chosen_socket_path(tmp_path: Path, open_link: Callable[..., PeerClient]) -> None:
    address = f"unix:{tmp_path}/p.sock"
    with PeerHost(local=address) as host:
        assert host.local_address == address
        assert os.stat(tmp_path / "p.sock").st_mode & 0o777 == 0o600
        assert describe(address).address == host.address
        with pytest.raises(PeerError, match="another process listens there already"):
            PeerHost(local=address).start()
        assert describe(address).address == host.address
    assert not (tmp_path / "p.sock").exists()


def test_a_socket_is_never_open_to_other_users(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It must not depend on a later chmod: between bind and chmod anyone could connect."""
    monkeypatch.setattr(os, "chmod", lambda *args: None)
    before = os.umask(0o022)
    try:
        with PeerHost(local=f"unix:{tmp_path}/p.sock"):
            assert os.stat(tmp_path / "p.sock").st_mode & 0o777 == 0o600
    finally:
        assert os.umask(before) == 0o022


def test_a_socket_left_by_a_crash_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "p.sock"
    with socket.socket(socket.AF_UNIX) as crashed:
        crashed.bind(str(path))
    with PeerHost(local=f"unix:{path}") as host:
        assert describe(f"unix:{path}").address == host.address


def test_a_socket_path_that_is_too_long(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"its path has \d+ bytes, a unix socket's path may have"):
        PeerHost(local=f"unix:{tmp_path}/{'x' * 100}").start()
    with pytest.raises(ValueError, match="there is no folder"):
        PeerHost(local="unix:/nowhere/p.sock").start()


def test_the_local_side_on_a_loopback_port_only(open_link: Callable[..., PeerClient]) -> None:
    with PeerHost(local="127.0.0.1:0") as host:
        assert host.local_address.startswith("127.0.0.1:")
        open_link(host, member(0, host.address)).publish(FIRST, MODEL, readers=[])
    with pytest.raises(ValueError, match=r"must be unix:PATH or a loopback address"):
        PeerHost(local="10.0.0.1:9401").start()


def test_no_own_peer_names_the_field_and_the_command(tmp_path: Path) -> None:
    for local in (f"unix:{tmp_path}/none.sock", f"127.0.0.1:{free_port()}"):
        says = r"own peer at .*does not answer \(unavailable.*gossip-peer.*flwr-gossip peer"
        with pytest.raises(PeerUnreachable, match=says):
            connect(local, member(0, "a:1"), timeout_s=0.5)
        with pytest.raises(PeerUnreachable, match=says):
            describe(local, timeout_s=0.5)


def test_a_local_peer_that_does_not_answer() -> None:
    with mute_socket() as address, pytest.raises(PeerUnreachable, match=address):
        connect(address, member(0, "a:1"), timeout_s=0.5)
