"""Orders reach a client through its peer and reports come back, each once, on every way."""

from __future__ import annotations

import asyncio
import math
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import numpy as np
import pytest

from flwr_gossip.server_free.errors import PeerError, PeerUnreachable, WireError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers import wire
from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.orders import channel_factory as ways
from flwr_gossip.server_free.peers.orders import connection as line
from flwr_gossip.server_free.peers.orders import (
    service,
    stream,
    stripes,
)
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.server_free.peers.orders.connections import OrderConnections
from flwr_gossip.server_free.peers.orders.events import ClientReport, Connected, Gone, Unanswered
from flwr_gossip.server_free.peers.orders.inbox import LeaseEnded, OrderInbox
from flwr_gossip.server_free.peers.orders.invitation import Invitation, call_text
from flwr_gossip.server_free.peers.own_keys import make_key, name_of, sign
from flwr_gossip.server_free.peers.peer_pb2_grpc import OrdersStub, PeerStub
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.tunnel import server, site
from flwr_gossip.server_free.peers.types import WIRE_VERSION, ModelId, RunContext
from support.attacks.orders import Middleman
from support.offices import Office
from support.proxies import Nat, free_port
from support.tunnels import running_relay

pytestmark = pytest.mark.usefixtures("running_clock")

LONGEST_S = 120.0
NODE = 2**63 + 5
LARGE = os.urandom(700_000)


@pytest.fixture
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a silence be noticed soon."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(stream, "HEARTBEAT_S", 0.05)
    monkeypatch.setattr(line, "TICK_S", 0.05)
    monkeypatch.setattr(line, "REDIAL_S", 0.3)
    monkeypatch.setattr(ways, "HEAD_START_S", 0.1)
    monkeypatch.setattr(server, "PING_S", 0.1)
    monkeypatch.setattr(site, "REDIAL_S", 0.5)


@pytest.fixture
def far(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``LARGE`` travel in three stripes."""
    monkeypatch.setattr(stripes, "WORTHWHILE_S", 0.0)
    monkeypatch.setattr(stripes, "MIN_STRIPE_BYTES", len(LARGE) // 3)


class RestartingRelay:
    """A relay behind a NAT, which all its callers pass."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._folder = folder
        self._loop = LoopThread.acquire()
        self._running = AsyncExitStack()
        self._address = HostPort("127.0.0.1", free_port())
        stack.callback(self._loop.release)
        stack.callback(lambda: self._loop.run(self._running.aclose()))
        self.nat = stack.enter_context(closing(Nat(str(self._address))))
        self.restart()

    def restart(self) -> None:
        async def restart() -> Any:
            await self._running.aclose()
            relay = running_relay(self._folder, address=self._address)
            return await self._running.enter_async_context(relay)

        self.tokens = {self.nat.address: self._loop.run(restart()).token}


def address_of(host: PeerHost) -> PeerAddress:
    info = host.info
    return PeerAddress(info.address, info.certificate, info.tls, info.closed, info.authority)


def open_line(
    stack: ExitStack, host: PeerHost, at: str = "", **options: Any
) -> tuple[OrderConnections, OrderInbox]:
    lines = stack.enter_context(OrderConnections(make_key(), **{"silence_s": LONGEST_S, **options}))
    invitation = lines.invite(NODE, replace(address_of(host), address=at or host.address))
    desk = stack.enter_context(OrderInbox(host.local_address, invitation, return_s=LONGEST_S))
    assert lines.receive(LONGEST_S) == Connected(NODE)
    return lines, desk


def exchange(
    lines: OrderConnections, desk: OrderInbox, data: bytes, between: Callable[[], Any] = bool
) -> None:
    number = lines.send(NODE, data)
    between()
    assert desk.next(LONGEST_S) == (number, data)
    desk.report(number, b"", is_final=False)
    desk.report(number, data[::-1])
    between()
    assert lines.receive(LONGEST_S) == ClientReport(NODE, number, b"", False)
    assert lines.receive(LONGEST_S) == ClientReport(NODE, number, data[::-1], True)


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["none", "self-made", "issued"])
def test_orders_and_reports_travel(stack: ExitStack, tmp_path: Path, keys: str) -> None:
    office = Office(tmp_path)
    tls = office.issue("127.0.0.1", ca=office.ca) if keys == "issued" else None
    host = stack.enter_context(PeerHost(own_key=keys == "self-made", tls=tls))
    lines, desk = open_line(stack, host)
    for data in (b"", b"order", LARGE):
        exchange(lines, desk, data)
    assert (desk.next(0), lines.receive(0), lines.problem(NODE)) == (None, None, "")
    desk.report(0, b"last words", is_final=False)
    assert desk.close()
    assert lines.receive(LONGEST_S) == ClientReport(NODE, 0, b"last words", False)
    assert lines.receive(LONGEST_S) == Gone(NODE, "its client has closed its inbox", crashed=False)


def test_a_note_and_a_dismissal_reach_a_busy_client_and_are_no_orders(stack: ExitStack) -> None:
    lines, desk = open_line(stack, stack.enter_context(PeerHost()))
    lines.send(NODE, b"first")
    assert desk.next(LONGEST_S) == (1, b"first")
    assert not desk.is_dismissed(1)
    lines.notify(NODE, b"go on")
    lines.dismiss(NODE)
    lines.send(NODE, b"second")
    assert desk.next(LONGEST_S) == (2, b"second")
    assert (desk.is_dismissed(1), desk.is_dismissed(2)) == (True, False)
    assert (desk.notices(1), desk.notices(2)) == ([b"go on"], [])


@pytest.mark.parametrize("was_silent", [False, True])
def test_a_client_tells_a_closed_connection_from_one_that_has_timed_out(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch, was_silent: bool
) -> None:
    monkeypatch.setattr(f"{OrderInbox.__module__}._HANG_UP_S", 0.0 if was_silent else LONGEST_S)
    has_left, tell = threading.Event(), service._End.notify

    def noting(end: Any, notice: Any) -> None:
        tell(end, notice)
        if notice == pb.LEFT:
            has_left.set()

    monkeypatch.setattr(service._End, "notify", noting)
    host = stack.enter_context(PeerHost())
    lines, desk = open_line(stack, host)
    assert not desk.is_hung_up
    lines._loop.suspend()
    assert has_left.wait(LONGEST_S)
    with desk._changed:
        desk._changed.wait_for(lambda: desk.is_hung_up, 0.2 if was_silent else LONGEST_S)
    assert desk.is_hung_up != was_silent
    with desk._changed:
        desk._changed.wait_for(lambda: desk.deserted_s, 0.0 if was_silent else LONGEST_S)
    assert bool(desk.deserted_s) != was_silent
    lines.invite(NODE + 1, address_of(host))  # which resumes the loop
    exchange(lines, desk, b"back")
    assert not (desk.is_hung_up or desk.deserted_s)


def test_a_peer_blames_the_server_app_only_if_its_relay_has_long_been_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(service, "time", clock := Mock())
    site = Mock()
    inbox = service._Registration("", b"", site, "run")

    def is_blamed(now: float, lacks_relay: bool = False) -> bool:
        clock.monotonic.return_value, site.lacks_relay.return_value = now, lacks_relay
        return inbox.client_heartbeat() == pb.CRASHED

    assert not is_blamed(0)  # it has not called yet
    inbox.attempt = 1
    assert is_blamed(1)
    assert not (is_blamed(1000, lacks_relay=True) or is_blamed(1039))
    assert is_blamed(1040)
    inbox.caller = Mock()
    assert not is_blamed(1041)


def test_a_server_app_that_closes_its_connections_ends_the_run(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines, desk = open_line(stack, stack.enter_context(PeerHost()))
    monkeypatch.setattr(f"{OrderInbox.__module__}._HANG_UP_S", LONGEST_S)
    monkeypatch.setattr(f"{OrderConnections.__module__}.FAREWELL_S", LONGEST_S)
    lines.close()
    with desk._changed:
        assert desk._changed.wait_for(lambda: desk.is_hung_up, LONGEST_S)
    assert desk.ended_at < math.inf


def test_a_lease_ends_after_its_orders_and_the_next_one_counts_anew(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost(own_key=True))
    lines, desk = open_line(stack, host)
    lines.send(NODE, b"last")
    invitation = lines.invite(NODE, address_of(host))
    assert lines.send(NODE, b"early") == 1
    assert desk.next(LONGEST_S) == (1, b"last")
    with pytest.raises(LeaseEnded):
        desk.next(LONGEST_S)
    desk.report(1, b"too late")
    desk.close()
    with OrderInbox(host.local_address, invitation) as second:
        assert second.next(LONGEST_S) == (1, b"early")
        assert lines.receive(LONGEST_S) == Connected(NODE)
        lines.close()
        with pytest.raises(LeaseEnded):
            second.next(LONGEST_S)
    assert lines.receive() is None


@pytest.mark.slow
@pytest.mark.usefixtures("hasty")
@pytest.mark.parametrize("keys", ["self-made", "issued"])
@pytest.mark.parametrize("mishap", ["forget", "restart"])
def test_a_site_without_an_open_port_is_reached_through_a_relay_that_fails(
    stack: ExitStack, tmp_path: Path, keys: str, mishap: str
) -> None:
    relay, office = RestartingRelay(stack, tmp_path / "relay"), Office(tmp_path)
    tls = office.issue("127.0.0.1", ca=office.ca) if keys == "issued" else None
    host = stack.enter_context(PeerHost(own_key=tls is None, tls=tls))
    lines, desk = open_line(stack, host, f"127.0.0.1:{free_port()}", tokens=relay.tokens)
    exchange(lines, desk, LARGE, relay.restart if mishap == "restart" else relay.nat.forget)
    assert (desk.next(0), lines.receive(0)) == (None, None)
    assert relay.nat.forwarded > 4 * len(LARGE) and relay.nat.connections > 4


@pytest.mark.slow
@pytest.mark.usefixtures("hasty")
def test_a_nat_that_forgets_in_the_middle_of_a_report_loses_nothing(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost())
    nat = stack.enter_context(closing(Nat(host.address)))
    lines, desk = open_line(stack, host, nat.address)
    nat.forget_after = len(LARGE) // 2
    exchange(lines, desk, LARGE)
    exchange(lines, desk, b"next")
    assert nat.connections >= 2


@pytest.mark.usefixtures("hasty")
def test_a_line_returns_without_waiting_for_an_attempt_from_the_outage(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ways, "KNOCK_S", 0.1)
    host = stack.enter_context(PeerHost())
    nat = stack.enter_context(closing(Nat(host.address)))
    lines, desk = open_line(stack, host, nat.address)
    nat.is_down = True
    nat.forget()
    ends = time.monotonic() + 60.0
    while nat.connections < 10:  # gRPC alone dials every 20 s
        assert time.monotonic() < ends
        time.sleep(0.01)
    monkeypatch.setattr(ways, "KNOCK_S", 4.0)
    nat.is_down = False
    exchange(lines, desk, b"back")


@pytest.mark.usefixtures("hasty", "far")
@pytest.mark.slow
@pytest.mark.parametrize("mishap", ["none", "forget"])
def test_a_large_order_takes_several_connections_and_keeps_its_place(
    stack: ExitStack, mishap: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ways, "ATTEMPT_S", 2.0)  # the NAT may forget a handshake
    host = stack.enter_context(PeerHost())
    nat = stack.enter_context(closing(Nat(host.address)))
    lines, desk = open_line(stack, host, nat.address)
    before = nat.connections
    orders = [b"before", LARGE, b"after"]
    for order in orders:
        lines.send(NODE, order[:5], order[5:])
    assert desk.next(LONGEST_S) == (1, b"before")
    if mishap == "forget":
        nat.forget()
    assert [desk.next(LONGEST_S) for _ in range(2)] == [(2, LARGE), (3, b"after")]
    assert nat.connections >= before + 3
    with lines._changed:
        assert lines._changed.wait_for(lambda: len(lines._unfinished) == 1, LONGEST_S)
    assert (lines._stripes, lines.receive(0)) == ({}, None)


@pytest.mark.usefixtures("far")
def test_stripes_arrive_if_the_first_must_wait_for_the_connections_of_the_others(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def one_at_a_time(self: line.OrderConnection, ways: ways.ChannelFactory) -> None:
        while self is not list(lines._stripes)[-1]:
            await asyncio.sleep(0.01)
        await run(self, ways)

    run = line.OrderConnection.run
    lines, desk = open_line(stack, stack.enter_context(PeerHost()))
    monkeypatch.setattr(line.OrderConnection, "run", one_at_a_time)
    lines.send(NODE, LARGE)
    assert desk.next(LONGEST_S) == (1, LARGE)


@pytest.mark.slow
@pytest.mark.usefixtures("hasty", "far")
def test_stripes_pass_a_relay(stack: ExitStack, tmp_path: Path) -> None:
    relay = RestartingRelay(stack, tmp_path / "relay")
    host = stack.enter_context(PeerHost(own_key=True))
    lines, desk = open_line(stack, host, f"127.0.0.1:{free_port()}", tokens=relay.tokens)
    before = relay.nat.connections
    exchange(lines, desk, LARGE)
    assert relay.nat.connections >= before + 2 * 3


def test_only_orders_that_would_take_long_are_striped_and_the_stripes_are_bounded() -> None:
    def count(size: int, round_trip_s: float, num_open: int = 0, num_nodes: int = 4) -> int:
        return -(-size // stripes.stripe_bytes(size, round_trip_s, num_open, num_nodes))

    assert [count(size, 0.2) for size in (1, 1_100_000, 2_200_000, 20_000_000)] == [1, 1, 4, 16]
    assert count(20_000_000, 0.001) == 1
    assert [count(20_000_000, 0.2, 96, nodes) for nodes in (4, 24, 1000)] == [16, 4, 1]
    for data in (b"", stripes.encode_stripes([]), stripes.encode_stripes([b""] * 17)):
        with pytest.raises(WireError, match="list of stripes"):
            stripes.decode_stripes(data)


@pytest.mark.slow
def test_a_peer_that_restarts_loses_nothing(stack: ExitStack, tmp_path: Path) -> None:
    options = {"listen": f"127.0.0.1:{free_port()}", "own_key": str(tmp_path / "key")}
    host = stack.enter_context(PeerHost(local=f"127.0.0.1:{free_port()}", **options))
    lines, desk = open_line(stack, host)

    def restart() -> None:
        host.stop()
        host.start()

    exchange(lines, desk, LARGE, restart)
    assert (desk.next(0), lines.receive(0)) == (None, None)


def test_a_client_learns_that_its_peer_is_gone(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost())
    lines = stack.enter_context(OrderConnections(make_key()))
    invitation = lines.invite(NODE, address_of(host))
    desk = stack.enter_context(OrderInbox(host.local_address, invitation, return_s=0.1))
    host.stop()
    with pytest.raises(PeerUnreachable, match=r"own peer at .* does not answer"):
        desk.next(LONGEST_S)
    with pytest.raises(PeerUnreachable, match=r"own peer at .* does not answer"):
        OrderInbox(host.local_address, invitation, timeout_s=0.1)


@pytest.mark.usefixtures("hasty")
@pytest.mark.parametrize(
    ("wrong", "why"),
    [("port", "Connection refused"), ("key", "CERTIFICATE_VERIFY_FAILED"), ("form", "its address")],
)
def test_the_serverapp_says_why_it_cannot_call(stack: ExitStack, wrong: str, why: str) -> None:
    host = stack.enter_context(PeerHost(own_key=True))
    changes = {
        "port": {"address": f"127.0.0.1:{free_port()}"},
        "key": {"certificate": make_key()[1].decode()},
        "form": {"address": host.local_address},
    }
    lines = stack.enter_context(OrderConnections(make_key(), silence_s=0.1))
    invitation = lines.invite(NODE, replace(address_of(host), **changes[wrong]))
    desk = stack.enter_context(OrderInbox(host.local_address, invitation))
    assert isinstance(lines.receive(LONGEST_S), Unanswered)
    for _ in range(int(LONGEST_S / 0.05)):
        if why in lines.problem(NODE) or desk.wait_for_call(0.05):
            break
    assert why in lines.problem(NODE)
    assert (desk.wait_for_call(0), lines.receive(0)) == (False, None)


@pytest.mark.usefixtures("hasty")
def test_a_line_on_which_all_reports_are_withheld_is_unanswered(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost())
    address = stack.enter_context(Middleman(host.address, lambda tap: [], False).listening())
    lines = stack.enter_context(OrderConnections(make_key(), silence_s=0.3))
    desk = OrderInbox(host.local_address, lines.invite(NODE, address))
    assert desk.wait_for_call(LONGEST_S)
    desk.report(0, b"", is_final=False)
    assert isinstance(lines.receive(LONGEST_S), Unanswered)
    assert not desk.close(timeout_s=0.1)


def test_only_the_serverapp_is_put_through_and_no_call_twice(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost())
    listener = Middleman(host.address, lambda tap: tap.seen[-1:], True)
    lines, desk = open_line(stack, host, stack.enter_context(listener.listening()).address)
    recorded = listener.calls[-1]
    renumbered = pb.DeskCall(protocol=WIRE_VERSION, desk=recorded.desk, attempt=10**9)
    forged = pb.DeskCall(protocol=WIRE_VERSION, desk=recorded.desk, attempt=10**9)
    renumbered.signature = recorded.signature
    forged.signature = sign(make_key()[0], call_text(forged))
    refusals = [
        (recorded, "made before"),
        (renumbered, "not from the ServerApp"),
        (forged, "not from the ServerApp"),
        (pb.DeskCall(protocol=WIRE_VERSION, desk=bytes(16)), "no client waits"),
        (pb.DeskCall(desk=recorded.desk), "install the same version"),
    ]
    with grpc.insecure_channel(host.address, [("grpc.enable_http_proxy", 0)]) as channel:
        for call, why in refusals:
            with pytest.raises(grpc.RpcError, match=why):
                next(OrdersStub(channel).Call(iter([pb.Envelope(call=call)]), timeout=LONGEST_S))
    exchange(lines, desk, b"still there")


def test_an_invitation_opens_one_desk(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost())
    invitation = stack.enter_context(OrderConnections(make_key())).invite(NODE, address_of(host))
    stack.enter_context(OrderInbox(host.local_address, invitation))
    with pytest.raises(PeerError, match="has been used"):
        OrderInbox(host.local_address, invitation)
    with pytest.raises(WireError, match="invitation is malformed"):
        OrderInbox(host.local_address, invitation[:-1])
    with pytest.raises(PeerError, match="certificate of the ServerApp is not valid"):
        OrderInbox(host.local_address, Invitation(bytes(16), bytes(32), "a CA", 1).encode())


@pytest.mark.parametrize("numbers", [[2], [0], [1, 1]])
def test_a_report_on_no_open_order_ends_the_line(stack: ExitStack, numbers: list[int]) -> None:
    lines, desk = open_line(stack, stack.enter_context(PeerHost()))
    lines.send(NODE, b"")
    for number in numbers:
        desk.report(number, b"")
    *reports, last = (lines.receive(LONGEST_S) for _ in numbers)
    assert reports == [ClientReport(NODE, 1, b"", True)] * (len(numbers) - 1)
    assert last.crashed and f"order {numbers[-1]}, which is not open" in last.reason
    desk.close(timeout_s=0)


def test_under_a_ca_the_serverapp_gets_no_model(stack: ExitStack, tmp_path: Path) -> None:
    office, identity = Office(tmp_path), make_key()
    host = stack.enter_context(PeerHost(tls=office.issue("127.0.0.1", ca=office.ca)))
    # The ServerApp has the key of the run, and writes the addresses: here one with its own name.
    listed = (host.address, *[f"{name_of(identity[1].decode())}:1"] * 2)
    holder = RunContext("t", bytes(32), 0, "s", listed)
    link = stack.enter_context(connect(host.local_address, holder))
    link.publish(ModelId(1, 0, 0), {"w": np.ones(3)}, [1])
    lines = stack.enter_context(OrderConnections(identity))
    stack.enter_context(OrderInbox(host.local_address, lines.invite(NODE, address_of(host))))
    credentials = grpc.ssl_channel_credentials(host.info.authority.encode(), *identity)
    options = [("grpc.enable_http_proxy", 0)]
    channel = stack.enter_context(grpc.secure_channel(host.address, credentials, options))
    reader = replace(holder, node=1)
    challenge = next(PeerStub(channel).Fetch(wire.fetch_request(reader, ModelId(1, 0, 0), 9)))
    calls = [
        PeerStub(channel).Fetch,
        lambda request, **options: PeerStub(channel).Ask(iter([request]), **options),
    ]
    for call in calls:
        request = wire.fetch_request(reader, ModelId(1, 0, 0), 9, challenge.challenge)
        with pytest.raises(grpc.RpcError, match="that of a ServerApp, which gets no model"):
            next(call(request, timeout=LONGEST_S))


FORKING_CLIENT = """
import multiprocessing, sys, threading
from flwr_gossip.server_free.peers.orders.inbox import OrderInbox
desk = OrderInbox(sys.argv[1], bytes.fromhex(sys.argv[2]))
def answer():
    while True:
        number, data = desk.next()
        desk.report(number, data)
threading.Thread(target=answer, daemon=True).start()
for _ in range(10):
    with multiprocessing.get_context("fork").Pool(2) as pool:
        assert pool.map_async(abs, [-1, -2]).get(100) == [1, 2]
    desk.report(0, b"forked", is_final=False)
sys.stdin.read()
"""


def test_a_fork_is_no_crash_but_a_crash_is_noticed(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost(own_key=True))
    lines = stack.enter_context(OrderConnections(make_key(), silence_s=LONGEST_S))
    invitation = lines.invite(NODE, address_of(host))
    command = [sys.executable, "-c", FORKING_CLIENT, host.local_address, invitation.hex()]
    client = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    stack.enter_context(client)
    stack.callback(client.kill)
    assert lines.receive(LONGEST_S) == Connected(NODE)
    num_forks = 0
    while num_forks < 10:
        number = lines.send(NODE, LARGE)
        while (event := lines.receive(LONGEST_S)) == ClientReport(NODE, 0, b"forked", False):
            num_forks += 1
        assert event == ClientReport(NODE, number, LARGE, True)
    client.kill()
    gone = lines.receive(LONGEST_S)
    assert gone.crashed and "crashed or was killed" in gone.reason
    assert client.stderr.read() == ""


FORKING_SERVER = """
import multiprocessing, sys
from flwr_gossip.server_free.peers.orders.events import Connected, ClientReport
from flwr_gossip.server_free.peers.orders.connections import OrderConnections
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.server_free.peers.own_keys import make_key
with OrderConnections(make_key(), silence_s=100) as lines:
    print(lines.invite(0, PeerAddress(*sys.argv[1:])).hex(), flush=True)
    assert lines.receive(100) == Connected(0)
    for _ in range(5):
        number = lines.send(0, b"order")
        with multiprocessing.get_context("fork").Pool(2) as pool:
            assert pool.map_async(abs, [-1, -2]).get(100) == [1, 2]
        assert lines.receive(100) == ClientReport(0, number, b"report", True)
"""


@pytest.mark.slow
def test_the_serverapp_may_fork(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost(own_key=True))
    command = [sys.executable, "-c", FORKING_SERVER, host.address, host.info.certificate]
    app = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    stack.enter_context(app)
    stack.callback(app.kill)
    desk = stack.enter_context(OrderInbox(host.local_address, bytes.fromhex(app.stdout.readline())))
    for number in range(1, 6):
        assert desk.next(LONGEST_S) == (number, b"order")
        desk.report(number, b"report")
    assert app.communicate(timeout=LONGEST_S) == ("", "")
    assert app.returncode == 0
