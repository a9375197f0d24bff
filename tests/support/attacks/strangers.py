"""Behaviours of a stranger: somebody who reaches the port of a peer and has no key.

``hostile.py`` starts this file as a process for each run:

    python tests/support/attacks/strangers.py BEHAVIOUR HOST:PORT RECORDED

It prints a line when the attack is under way, and ends when its input is closed or after
``LIMIT_S``. RECORDED is a request, in hex, that a member of another run has already used.
"""

from __future__ import annotations

import asyncio
import random
import signal
import ssl
import struct
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cache
from typing import Any

import grpc

from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.server.limits import allow_more_files
from flwr_gossip.server_free.peers.types import WIRE_VERSION, ModelId, RunContext
from flwr_gossip.server_free.peers.wire import fetch_request

__all__ = ["STRANGERS", "Stranger"]

LIMIT_S = 240
PER_S = 1000
"""Most requests or bursts per second, over all connections: the machine also has to train."""
SERVICE = "/flwr_gossip.peers.Peer/"
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, CONTINUATION = 0, 1, 3, 4, 6, 9
END_HEADERS = 4
MB = 1_000_000


@dataclass(frozen=True, slots=True)
class Stranger:
    """A behaviour, its number of parallel copies, and whether the run uses mutual TLS.

    The run begins ``warm_up_s`` after the attack.
    """

    attack: Callable[[Port], Awaitable[Any]]
    copies: int
    tls: bool
    warm_up_s: float


STRANGERS: dict[str, Stranger] = {}


def stranger(
    name: str, copies: int, *, tls: bool = False, warm_up_s: float = 3.0
) -> Callable[[Any], Any]:
    """Add a function to ``STRANGERS``. A copy that ends, or is cut off, begins again."""

    def add(attack: Callable[[Port], Awaitable[Any]]) -> Callable[[Port], Awaitable[Any]]:
        STRANGERS[name] = Stranger(attack, copies, tls, warm_up_s)
        return attack

    return add


class Port:
    """The port of the attacked peer."""

    def __init__(self, address: str, recorded: bytes) -> None:
        self.address, self.recorded = address, recorded
        self._next = 0.0

    async def turn(self) -> None:
        """Wait until the next action is due."""
        now = asyncio.get_running_loop().time()
        self._next = max(now, self._next + 1 / PER_S)
        await asyncio.sleep(self._next - now)

    @asynccontextmanager
    async def line(self, *first: bytes) -> AsyncIterator[Line]:
        """Open a TCP connection and send some bytes."""
        host, port = self.address.split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        try:
            line = Line(reader, writer)
            await line.send(*first)
            yield line
        finally:
            writer.transport.abort()

    @asynccontextmanager
    async def channel(self) -> AsyncIterator[Any]:
        """Open a gRPC connection that is not shared with other copies."""
        options = [("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.insecure_channel(self.address, options) as channel:
            yield channel

    async def ask(self, method: str, request: Any, **options: Any) -> None:
        """Send the same request again and again over one connection; no answer may be a model."""
        async with self.channel() as channel:
            call = channel.unary_stream(SERVICE + method)
            while True:
                await self.turn()
                with suppress(grpc.aio.AioRpcError):
                    async for answer in call(request, timeout=LIMIT_S, **options):
                        if method == "Fetch" and is_model(answer):
                            raise AssertionError("the peer served a model")


@dataclass(slots=True)
class Line:
    """A TCP connection to the peer."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def send(self, *pieces: bytes) -> None:
        """Send bytes, as fast as the peer takes them."""
        self.writer.write(b"".join(pieces))
        await self.writer.drain()

    async def until_closed(self) -> None:
        """Read and ignore whatever the peer says."""
        while await self.reader.read(1 << 16):
            pass


def is_model(answer: bytes) -> bool:
    """Return whether the answer to a Fetch begins a model."""
    return bool(pb.FetchFrame.FromString(answer).HasField("header"))


def frame(kind: int, flags: int = 0, stream: int = 0, data: bytes = b"") -> bytes:
    """Return an HTTP/2 frame."""
    return struct.pack(">I", len(data))[1:] + struct.pack(">BBI", kind, flags, stream) + data


def head(number: int, method: str = "Fetch", flags: int = END_HEADERS) -> bytes:
    """Return the headers of the connection's request with this number, from 0."""
    pairs = {"te": "trailers", "content-type": "application/grpc"}
    fields = b"\x83\x86\x04" + text(SERVICE + method) + b"\x01" + text("x")
    fields += b"".join(b"\0" + text(name) + text(value) for name, value in pairs.items())
    return frame(HEADERS, flags, 2 * number + 1, fields)


def text(value: str) -> bytes:
    """Return a short text for a header."""
    return bytes([len(value)]) + value.encode()


HELLO = PREFACE + frame(SETTINGS) + frame(SETTINGS, 1)


def unknown() -> bytes:
    """Return a valid request for a run that the peer does not know, with a new token."""
    run = RunContext("unknown", random.randbytes(32), 1, "s", ("h:1",))
    return fetch_request(run, ModelId(1, 0, 0), 10.0).SerializeToString()


def probe() -> bytes:
    """Return a probe for a run that the peer does not know."""
    request = pb.ProbeRequest(protocol=WIRE_VERSION, training="unknown", address="h:1")
    return request.SerializeToString()


# ----- connections


@stranger("does nothing", 0)
async def _nothing(port: Port) -> None:
    """Show what a run costs without an attack."""


@stranger("opens 1,000 connections and says nothing", 1000)
async def _idle(port: Port) -> None:
    async with port.line() as line:
        await line.until_closed()


@stranger("opens 5,000 connections that are valid", 5000, warm_up_s=10.0)
async def _all_connections(port: Port) -> None:
    """Take all connections of the peer. It closes them only after two minutes."""
    async with port.line(HELLO) as line:
        await line.until_closed()


@stranger("sends half an HTTP/2 preface", 500)
async def _half_preface(port: Port) -> None:
    async with port.line(PREFACE[:12]) as line:
        await line.until_closed()


@stranger("sends half a TLS handshake", 500, tls=True)
async def _half_handshake(port: Port) -> None:
    async with port.line(client_hello()[:100]) as line:
        await line.until_closed()


@stranger("makes TLS handshakes without a certificate", 20, tls=True)
async def _no_certificate(port: Port) -> None:
    async with port.line() as line:
        await line.writer.start_tls(tls_context())
        await line.until_closed()


@cache
def tls_context() -> ssl.SSLContext:
    """Return the settings of a client that accepts every certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    return context


@cache
def client_hello() -> bytes:
    """Return the first bytes of a TLS client."""
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        tls_context().wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
    return sent.read()


@stranger("sends random bytes", 20)
async def _random(port: Port) -> None:
    first = random.choice([b"", HELLO])
    async with port.line(first, random.randbytes(10_000)) as line:
        await line.until_closed()


@stranger("sends HTTP/1 requests", 20)
async def _http1(port: Port) -> None:
    async with port.line(b"GET / HTTP/1.1\r\nHost: peer\r\n\r\n" * 10) as line:
        await line.until_closed()


# ----- HTTP/2 frames


@stranger("sends pings without a pause", 20)
async def _pings(port: Port) -> None:
    await _repeat(port, frame(PING, data=bytes(8)) * 100)


@stranger("changes its settings without a pause", 20)
async def _settings(port: Port) -> None:
    await _repeat(port, frame(SETTINGS, data=struct.pack(">HI", 4, 65_535)) * 100)


async def _repeat(port: Port, data: bytes) -> None:
    async with port.line(HELLO) as line:
        reading = asyncio.ensure_future(line.until_closed())
        while not reading.done():
            await port.turn()
            await line.send(data)


@stranger("opens requests and cancels them at once", 20)
async def _rapid_reset(port: Port) -> None:
    async with port.line(HELLO) as line:
        reading, cancel = asyncio.ensure_future(line.until_closed()), struct.pack(">I", 8)
        for number in range(1_000_000):
            await port.turn()
            await line.send(head(number), frame(RESET, 0, 2 * number + 1, cancel))
            if reading.done():
                break


@stranger("sends headers without an end", 20)
async def _headers(port: Port) -> None:
    more = frame(
        CONTINUATION, 0, 1, b"".join(b"\0" + text("x") + text("y" * 100) for _ in "x" * 99)
    )
    async with port.line(HELLO, head(0, flags=0)) as line:
        reading = asyncio.ensure_future(line.until_closed())
        while not reading.done():
            await port.turn()
            await line.send(more)


@stranger("never sends the message of its requests", 100, warm_up_s=15.0)
async def _no_message(port: Port) -> None:
    async with port.line(HELLO) as line:
        reading = asyncio.ensure_future(line.until_closed())
        for number in range(1_000_000):
            await port.turn()
            await line.send(head(number))
            if reading.done():
                break
            if number % 100 == 99:  # the peer ends them after ten seconds
                await asyncio.wait({reading}, timeout=8.0)


@stranger("accepts no answer", 200, warm_up_s=15.0)
async def _no_window(port: Port) -> None:
    no_window = frame(SETTINGS, data=struct.pack(">HI", 4, 0))
    request = probe()
    message = b"\0" + struct.pack(">I", len(request)) + request
    async with port.line(PREFACE, no_window, frame(SETTINGS, 1)) as line:
        for number in range(100):
            await port.turn()
            await line.send(head(number, "Probe"), frame(DATA, 1, 2 * number + 1, message))
        await line.until_closed()


# ----- valid HTTP/2


@stranger("sends megabytes behind its request", 200)
async def _fat(port: Port) -> None:
    async def messages() -> AsyncIterator[bytes]:
        yield unknown()
        while True:
            await port.turn()
            yield bytes(60_000)

    async with port.channel() as channel:
        async for _ in channel.stream_stream(SERVICE + "Fetch")(messages(), timeout=LIMIT_S):
            pass


@stranger("sends requests of 5 MB", 10)
async def _large(port: Port) -> None:
    await port.ask("Fetch", bytes(5 * MB))


@stranger("sends gzip bombs", 3)
async def _bomb(port: Port) -> None:
    await port.ask("Fetch", bytes(50 * MB), compression=grpc.Compression.Gzip)


@stranger("asks for an unknown run", 1000)
async def _unknown(port: Port) -> None:
    await port.ask("Fetch", unknown())


@stranger("calls unknown methods", 50)
async def _methods(port: Port) -> None:
    await port.ask(random.randbytes(20).hex(), b"")


@stranger("probes without a token", 50)
async def _probes(port: Port) -> None:
    await port.ask("Probe", probe())


@stranger("guesses tokens", 50)
async def _tokens(port: Port) -> None:
    request = pb.FetchRequest.FromString(port.recorded)
    request.token, request.nonce = random.randbytes(32), random.randbytes(16)
    await port.ask("Fetch", request.SerializeToString())


@stranger("repeats a recorded request", 50)
async def _replay(port: Port) -> None:
    await port.ask("Fetch", port.recorded)


# ----- the process


async def attack(name: str, port: Port) -> None:
    """Attack the peer until the input of this process is closed."""
    behaviour = STRANGERS[name]

    async def copy() -> None:
        while True:
            with suppress(OSError, EOFError, grpc.aio.AioRpcError):
                await behaviour.attack(port)
            await asyncio.sleep(0.05)

    copies = [asyncio.ensure_future(copy()) for _ in range(behaviour.copies)]
    await asyncio.sleep(behaviour.warm_up_s)
    print("attacking", flush=True)
    end = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await asyncio.wait({end, *copies}, return_when=asyncio.FIRST_COMPLETED)
    for one in copies:
        if one.done():
            one.result()  # raises: copies have no end


def main() -> None:
    """Run one behaviour."""
    name, address, recorded = sys.argv[1:]
    signal.alarm(LIMIT_S)  # ends this process, whatever it is doing
    allow_more_files()
    asyncio.run(attack(name, Port(address, bytes.fromhex(recorded))))


if __name__ == "__main__":
    main()
