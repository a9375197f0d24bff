"""The port that a site with ``--direct`` shares between gRPC and the holders that dial it."""

import asyncio
import socket
from contextlib import asynccontextmanager, closing

import pytest

from flwr_gossip.server_free.peers.addresses import HostPort, open_port_of
from flwr_gossip.server_free.peers.tunnel import open_port, punching
from flwr_gossip.server_free.peers.tunnel.connection import Connection, cancel, serve
from flwr_gossip.server_free.peers.tunnel.protocol import Introduction

from .test_tunnel import in_loop

GREETING = bytes(range(32))
TLS = b"\x16\x03" + bytes(100)


@asynccontextmanager
async def shared(max_connections=8):
    """Yield a port in front of a peer that echoes, and a function that sends it some bytes."""

    async def echo(connection, _host):
        while (data := await connection.receive(1000)) not in (b"", b"close"):
            await connection.send(data)

    async def call(first):
        connection = await Connection.open(HostPort("127.0.0.1", port.number))
        await connection.send(first)
        return closing(connection)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        peer = asyncio.create_task(serve(listener, echo))
        own = HostPort(*listener.getsockname())
        port = open_port.OpenPort(HostPort("127.0.0.1", 0), own, max_connections)
        try:
            yield port, call
        finally:
            await port.close()
            await cancel([peer])


@in_loop
async def test_tls_reaches_the_peer_and_a_greeting_its_reader_even_a_late_one(monkeypatch):
    monkeypatch.setattr(open_port, "EARLY_S", 120.0)
    async with shared() as (port, call):
        with await call(GREETING + b"more"), await call(TLS) as client:
            assert await client.receive_exactly(len(TLS)) == TLS
            with closing(await port.accept(GREETING)) as taken:
                assert await taken.receive_exactly(4) == b"more"


@pytest.mark.parametrize("first", [b"", b"short", GREETING])
@in_loop
async def test_other_callers_get_nothing_and_leave_their_place(first, monkeypatch):
    monkeypatch.setattr(open_port, "EARLY_S", 0.01)
    async with shared(max_connections=1) as (_, call):
        with monkeypatch.context() as impatient:
            impatient.setattr(open_port, "FIRST_BYTES_S", 120.0 if first == GREETING else 0.01)
            with await call(first) as stranger:
                assert await stranger.receive(1) == b""
        with await call(TLS) as client:
            assert await client.receive_exactly(len(TLS)) == TLS
            with await call(b"") as surplus:
                assert await surplus.receive(1) == b""


@in_loop
async def test_a_caller_loses_its_place_when_the_peer_closes_the_connection():
    async with shared(max_connections=1) as (port, call):
        with await call(TLS) as lingering:
            await lingering.receive_exactly(len(TLS))
            await lingering.send(b"close")
            async with asyncio.timeout(120):
                while not port._num_free:
                    await asyncio.sleep(0.01)
            assert await lingering.receive(1) == b""


@pytest.mark.parametrize(
    ("listed", "ports"),
    [
        ("10.9.9.9:9400", [4000, 9400]),
        ("oslo.example:9400", [4000, 9400]),
        ("127.0.0.1:9400", [4000]),
        ("nonsense", [4000]),
    ],
)
def test_a_listed_port_is_dialled_only_on_the_host_that_the_relay_has_seen(listed, ports):
    other = Introduction(1, b"", ("203.0.113.7", 4000))
    dialled = punching.addresses_to_dial(other, "", open_port_of(listed))
    assert dialled == [("203.0.113.7", port) for port in ports]
