"""Limits on the resources that strangers and stalled readers can take from a peer."""

from __future__ import annotations

import resource
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import grpc
import numpy as np
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from flwr_gossip.server_free.arrays.serialization import encode
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers import wire as frames
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.peer_pb2_grpc import PeerStub
from flwr_gossip.server_free.peers.server import host as host_module
from flwr_gossip.server_free.peers.server import limits, network_service
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import WIRE_VERSION, FetchTimeouts, ModelId, RunContext
from flwr_gossip.server_free.peers.wire import parse, raw_fetch
from running_clock import RunningClock
from support.attacks.strangers import head

pytestmark = pytest.mark.usefixtures("running_clock")

KEY = b"k" * 32
FIRST = ModelId(1, 0, 0)
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
WAIT_S = 60.0


def member(host: PeerHost) -> RunContext:
    return RunContext("t", KEY, 1, "s", (host.address,))


@pytest.fixture
def start() -> Iterator[Callable[[], PeerHost]]:
    """Start a peer. Set the limits for the test before the call."""
    with ExitStack() as stack:
        yield lambda: stack.enter_context(PeerHost())


def until(true: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + WAIT_S
    while not true():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


def dial(host: PeerHost, hello: bytes = b"") -> socket.socket:
    name, port = host.address.split(":")
    connection = socket.create_connection((name, int(port)), timeout=WAIT_S)
    connection.sendall(hello)
    return connection


def is_closed(connection: socket.socket) -> bool:
    """Return whether the peer has closed the connection."""
    connection.settimeout(WAIT_S)
    try:
        while connection.recv(4096):
            pass
    except TimeoutError:
        return False
    except OSError:
        return True
    return True


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_a_reader_that_accepts_no_data_is_cut_off(
    start: Callable[[], PeerHost], monkeypatch: pytest.MonkeyPatch, running_clock: RunningClock
) -> None:
    monkeypatch.setattr(network_service, "WRITE_TIMEOUT_S", 5.0)
    host = start()
    host.mailbox.open("t", KEY)
    host.mailbox.put("t", FIRST, encode({"w": np.zeros(10_000_000, np.float32)}))
    with grpc.insecure_channel(host.address, options=frames.CHANNEL_OPTIONS) as channel:
        fetch = raw_fetch(channel)
        [told] = fetch(frames.fetch_request(member(host), FIRST, 1), timeout=WAIT_S)
        challenge = parse(pb.FetchFrame, told).challenge
        call = fetch(frames.fetch_request(member(host), FIRST, 1, challenge))
        assert parse(pb.FetchFrame, next(call)).WhichOneof("frame") == "header"
        # Meanwhile the peer serves other readers.
        with connect(host.local_address, member(host)) as link:
            [whole] = link.fetch([FIRST], FetchTimeouts(WAIT_S))
            assert whole["w"].size == 10_000_000
        running_clock.sleep(6.5)
        with pytest.raises(grpc.RpcError) as caught:
            for _ in call:
                pass
    assert caught.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
    assert "the reader accepted no data for 5 s" in caught.value.details()


def test_a_connection_without_a_handshake_is_closed(
    start: Callable[[], PeerHost], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "HANDSHAKE_MS", 300)
    with dial(start()) as connection:
        assert is_closed(connection)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["Fetch", "Ask", "Probe"])
def test_a_request_that_sends_no_message_is_ended(
    method: str, start: Callable[[], PeerHost], monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC counts a request from its headers on, and waits for its message without a limit."""
    monkeypatch.setattr(host_module, "MESSAGE_TIMEOUT_S", 0.3)
    host, never = start(), threading.Event()
    with grpc.insecure_channel(host.address) as channel:
        call = channel.stream_stream(f"/flwr_gossip.peers.Peer/{method}")
        with pytest.raises(grpc.RpcError) as caught:
            next(call(never.wait(WAIT_S) for _ in range(1)))
        never.set()
    assert caught.value.details() == "the message of the request did not arrive in time"


def test_requests_without_a_message_do_not_keep_others_out(
    start: Callable[[], PeerHost], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_module, "MAX_REQUESTS", 8)
    monkeypatch.setattr(host_module, "MESSAGE_TIMEOUT_S", 10 * WAIT_S)
    monkeypatch.setattr(limits, "MAX_SILENT", 4)
    host = start()
    with dial(host, PREFACE) as connection, grpc.insecure_channel(host.address) as channel:
        for number in range(30):
            connection.sendall(head(number))
            time.sleep(0.01)

        def is_answered() -> bool:
            try:
                reply = PeerStub(channel).Probe(pb.ProbeRequest(), timeout=WAIT_S)
            except grpc.RpcError as error:
                assert error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
                return False
            return bool(reply.protocol == WIRE_VERSION)

        assert until(is_answered)


def test_an_idle_connection_is_closed(
    start: Callable[[], PeerHost], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "IDLE_MS", 300)
    with dial(start(), PREFACE) as connection:
        assert is_closed(connection)


def test_the_number_of_connections_is_limited(
    start: Callable[[], PeerHost], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MAX_CONNECTIONS", 3)
    host = start()
    with ExitStack() as stack:
        for _ in range(3):
            stack.enter_context(dial(host, PREFACE)).recv(1)
        extra = stack.enter_context(dial(host))
        assert is_closed(extra)
    host.mailbox.open("t", KEY)
    host.mailbox.put("t", FIRST, encode({"w": np.ones(3)}))
    with connect(host.local_address, member(host)) as link:  # closed connections no longer count
        assert not isinstance(link.fetch([FIRST], FetchTimeouts(WAIT_S, 5, 5))[0], type(None))


@pytest.mark.slow
def test_connections_leave_file_descriptors_for_the_peer_itself() -> None:
    code = (
        "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))\n"
        "from flwr_gossip.server_free.peers.server.limits import max_connections\n"
        "print(max_connections())"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60
    )
    assert result.stdout == "50\n"
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert limits.max_connections() <= max(soft, limits.MAX_CONNECTIONS)


@pytest.mark.parametrize("compression", [grpc.Compression.NoCompression, grpc.Compression.Gzip])
def test_a_large_request_is_refused(
    start: Callable[[], PeerHost], compression: grpc.Compression
) -> None:
    """The limit also holds for a request that is small only while it is compressed."""
    host = start()
    request = frames.fetch_request(member(host), FIRST, 1)
    request.segment = "x" * 5_000_000
    with grpc.insecure_channel(host.address) as channel, pytest.raises(grpc.RpcError) as caught:
        list(PeerStub(channel).Fetch(request, timeout=WAIT_S, compression=compression))
    expected = (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.UNIMPLEMENTED)
    assert caught.value.code() in expected


def test_requests_beyond_the_limit_are_refused(
    start: Callable[[], PeerHost], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flwr_gossip.server_free.peers.server.host.MAX_REQUESTS", 2)
    host = start()
    with grpc.insecure_channel(host.address) as channel:
        stub = PeerStub(channel)
        calls = [stub.Fetch(frames.fetch_request(member(host), FIRST, 1)) for _ in range(2)]
        for call in calls:
            assert next(call).WhichOneof("frame") == "not_ready"
        with pytest.raises(grpc.RpcError) as caught:
            list(stub.Fetch(frames.fetch_request(member(host), FIRST, 1), timeout=WAIT_S))
        assert caught.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        for call in calls:
            call.cancel()


@pytest.mark.parametrize("code", [grpc.StatusCode.CANCELLED, grpc.StatusCode.RESOURCE_EXHAUSTED])
@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_an_overloaded_peer_is_not_taken_for_dead(
    start: Callable[[], PeerHost], monkeypatch: pytest.MonkeyPatch, code: grpc.StatusCode
) -> None:
    serve, refusals = network_service.NetworkService.Fetch, 0

    async def overloaded(self: object, request: object, context: object) -> None:
        nonlocal refusals
        if refusals:
            refusals -= 1
            raise limits.Refusal(code, "no room")
        await serve(self, request, context)

    monkeypatch.setattr(network_service.NetworkService, "Fetch", overloaded)
    monkeypatch.setattr(network_service.NetworkService, "Ask", overloaded)
    host, timeouts = start(), FetchTimeouts(silence_s=5.0, start_s=WAIT_S, ceiling_s=WAIT_S)
    with (
        connect(host.local_address, RunContext("t", KEY, 0, "s", (host.address,))) as holder,
        connect(start().local_address, member(host)) as reader,
    ):
        for id in (FIRST, ModelId(2, 0, 0)):  # before and after the holder was seen at work
            holder.publish(id, {"w": np.ones(3)}, [1])
            refusals = 11  # with the pauses, they take longer than silence_s
            (model,) = reader.fetch([id], timeouts)
            np.testing.assert_array_equal(model["w"], np.ones(3))
        refusals = 1000
        (late,) = reader.fetch([ModelId(3, 0, 0)], FetchTimeouts(5.0, 0.1, 0.1))
        assert late.kind == "late" and "was overloaded for" in late.reason


def test_the_health_service_refuses_watch(start: Callable[[], PeerHost]) -> None:
    request = health_pb2.HealthCheckRequest()
    with grpc.insecure_channel(start().address) as channel, pytest.raises(grpc.RpcError) as caught:
        list(health_pb2_grpc.HealthStub(channel).Watch(request, timeout=WAIT_S))
    assert caught.value.code() == grpc.StatusCode.UNIMPLEMENTED


def test_a_stranger_learns_nothing_about_the_models_of_a_peer(
    start: Callable[[], PeerHost],
) -> None:
    """Health checks and requests with a wrong key reveal no names, rounds or nodes."""
    host, answers = start(), []
    stranger = RunContext("secret-training", b"x" * 32, 1, "s", (host.address,))
    with grpc.insecure_channel(host.address) as channel:
        for _ in range(2):
            call = PeerStub(channel).Fetch(frames.fetch_request(stranger, FIRST, 1))
            answers.append(next(call).SerializeToString())
            call.cancel()
            health = health_pb2_grpc.HealthStub(channel)
            status = health.Check(health_pb2.HealthCheckRequest(), timeout=WAIT_S)
            answers.append(status.SerializeToString())
            host.mailbox.open("secret-training", KEY)
            host.mailbox.put("secret-training", FIRST, encode({"secret.weight": np.ones(3)}))
            host.mailbox.report_missing("secret-training", "s", {7: "secret reason"})
    assert answers[:2] == answers[2:]


def test_a_header_of_too_many_tensors_is_refused() -> None:
    many = pb.Header(nbytes=0, tensors=[pb.Tensor()] * (frames.MAX_TENSORS + 1))
    with pytest.raises(ValueError, match="131073 tensors, at most 131072"):
        frames.from_tensors(many, 1000)
    with pytest.raises(ValueError, match="more than 32 dimensions"):
        frames.from_tensors(pb.Header(tensors=[pb.Tensor(name="w", shape=[0] * 33)]), 1000)


def test_a_header_that_was_accepted_before_must_meet_the_limits_again() -> None:
    tensors = [pb.Tensor(name=name, dtype="uint8", shape=[8]) for name in "ab"]
    header = pb.Header(nbytes=16, tensors=tensors)
    assert [spec.name for spec in frames.from_tensors(header, 16)] == ["a", "b"]
    with pytest.raises(ValueError, match="more than the 15 allowed"):
        frames.from_tensors(header, 15)
    with pytest.raises(ValueError, match="2 tensors, at most 1"):
        frames.from_tensors(header, 16, max_tensors=1)
    with pytest.raises(ValueError, match="states 8 bytes, but its tensors have 16"):
        frames.from_tensors(pb.Header(nbytes=8, tensors=tensors), 16)


def test_a_large_header_is_not_remembered() -> None:
    name = "w" * frames.MAX_KNOWN_HEADER_BYTES
    header = pb.Header(nbytes=1, tensors=[pb.Tensor(name=name, dtype="uint8")])
    first, second = (frames.from_tensors(header, 1) for _ in range(2))
    assert first == second
    assert first is not second
