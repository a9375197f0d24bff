"""TCP connections that can enter and leave TLS, and the forwarding of bytes between two of them.

The streams of asyncio read ahead, so they can neither leave TLS nor hand their socket to the
kernel. A connection is closed only when no task waits for it: its number may be reused at once.
"""

from __future__ import annotations

import asyncio
import copy
import os
import socket
import ssl
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from flwr_gossip.server_free.peers.addresses import HostPort

T = TypeVar("T")
BUFFER_BYTES = 1 << 18
"""The most that is held for one direction of a tunnel. Nothing more is read until it has left."""
BATCH_BYTES = 1 << 20
BULK_BYTES = 1 << 14
SHORTEST_GATHER_S, LONGEST_GATHER_S = 0.001, 0.02
"""Waking up for every few packets costs more than moving them. So while data keep arriving, more is
given time to gather: a tenth of the time that the transfer has taken, within these bounds."""
IDLE_S = 300.0
CONNECT_S = 5.0
CAN_SPLICE = hasattr(os, "splice")


class Connection:
    """A non-blocking socket for the running loop."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.last_seen_at = time.monotonic()  # when bytes from it were last forwarded
        self._owns_socket = True
        sock.setblocking(False)
        with suppress(OSError):  # macOS refuses if the other end has gone already
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    @classmethod
    async def open(cls, address: HostPort, shares_port: bool = False) -> Connection:
        """Connect to the first of the host's addresses that accepts; raises ``OSError``.

        If it ``shares_port``, other sockets can later dial and listen on the same local port.
        """
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
        except UnicodeError:
            raise OSError("that is not a valid host name") from None
        for left, (family, kind, _, _, target) in zip(range(len(found), 0, -1), found, strict=True):
            connection = None
            try:
                connection = cls(socket.socket(family, kind))
                if shares_port:
                    connection.sock.bind(("", 0))  # connect would pick one that others have too
                    connection.share_port()
                async with asyncio.timeout(CONNECT_S if left > 1 else None):
                    await loop.sock_connect(connection.sock, target)
                return connection
            except BaseException as error:
                if connection is not None:
                    connection.close()
                if left == 1 or not isinstance(error, OSError):
                    raise
        raise OSError("the host has no address")

    @property
    def own_address(self) -> tuple[str, int]:
        """The host and the port of this end."""
        host, port, *_ = self.sock.getsockname()
        return host, port

    @property
    def other_address(self) -> tuple[str, int]:
        """The host and the port of the other end; raises ``OSError`` if that has gone."""
        host, port, *_ = self.sock.getpeername()
        return host.removeprefix("::ffff:"), port  # IPv4, as a listener for both families sees it

    @property
    def is_connected(self) -> bool:
        """False once the connection is closed or reset."""
        with suppress(OSError):
            return bool(self.sock.getpeername())
        return False

    @property
    def has_hung_up(self) -> bool:
        """True if the other end has closed the connection, and nothing is left to read."""
        try:
            return not self.sock.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)

    def share_port(self) -> None:
        """Let other sockets of this user have the same local port."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)

    def hear(self) -> None:
        """Take note that bytes from this connection were forwarded."""
        self.last_seen_at = time.monotonic()

    def close(self) -> None:
        """Close the socket."""
        if self._owns_socket:
            self.sock.close()

    def hand_over(self) -> Connection:
        """Return a new owner of the socket; closing this one no longer affects it."""
        owner = copy.copy(self)
        self._owns_socket = False
        return owner

    async def ready(self, to_write: bool = False) -> None:
        """Wait until the socket can be read or written."""
        loop = asyncio.get_running_loop()
        event = asyncio.Event()
        number = self.sock.fileno()
        (loop.add_writer if to_write else loop.add_reader)(number, event.set)
        try:
            await event.wait()
        finally:
            (loop.remove_writer if to_write else loop.remove_reader)(number)

    async def retry(self, call: Callable[..., T], *args: Any, to_write: bool = False) -> T:
        """Repeat a call that uses the socket until it no longer would block."""
        while True:
            try:
                return call(*args)
            except BlockingIOError:
                wants_to_write = to_write
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                wants_to_write = isinstance(error, ssl.SSLWantWriteError)
            await self.ready(wants_to_write)

    async def send(self, data: bytes) -> None:
        """Send all of ``data``."""
        rest = memoryview(data)
        while rest:
            rest = rest[await self.retry(self.sock.send, rest, to_write=True) :]

    async def receive(self, most: int) -> bytes:
        """Return up to ``most`` bytes, or none at the end."""
        return await self.retry(self.sock.recv, most)

    async def receive_exactly(self, size: int) -> bytes:
        """Return ``size`` bytes; raises ``ConnectionError`` at the end."""
        data = b""
        while len(data) < size:
            if not (more := await self.receive(size - len(data))):
                raise ConnectionError("the connection was closed")
            data += more
        return data

    async def start_tls(self, context: ssl.SSLContext, host: str | None = None) -> bytes | None:
        """Shake hands, as a client of ``host`` or as a server; return the other's certificate."""
        self.sock = tls = context.wrap_socket(
            self.sock, server_side=host is None, server_hostname=host, do_handshake_on_connect=False
        )
        await self.retry(tls.do_handshake)
        return tls.getpeercert(binary_form=True)

    async def stop_tls(self) -> None:
        """Exchange TLS's closing alerts. OpenSSL reads nothing beyond them."""
        if isinstance(self.sock, ssl.SSLSocket):
            await self.retry(self.sock.unwrap)
            self.sock = socket.socket(fileno=self.sock.detach())  # frees the state of TLS
            self.sock.setblocking(False)


async def cancel(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Cancel tasks and wait for their end."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def expire(timer: asyncio.Timeout) -> None:
    """End the block of a timer with ``TimeoutError`` now, unless it is about to end anyway."""
    if not timer.expired():
        timer.reschedule(0)


async def race(*work: Coroutine[Any, Any, Any]) -> None:
    """Run coroutines until one returns or raises, and cancel the others."""
    tasks = [asyncio.create_task(one) for one in work]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await cancel(tasks)


async def serve(
    listener: socket.socket, handle: Callable[[Connection, str], Coroutine[Any, Any, None]]
) -> None:
    """Run ``handle(connection, host)`` for each connection to ``listener``, until cancelled."""
    waiting = Connection(listener)
    tasks: dict[asyncio.Task[None], Connection] = {}
    try:
        while True:
            await waiting.ready()
            try:
                sock, (host, *_) = listener.accept()
            except OSError:  # out of files, or the caller has gone
                await asyncio.sleep(0.05)
                continue
            connection = Connection(sock)
            task = asyncio.create_task(handle(connection, host))
            tasks[task] = connection
            task.add_done_callback(lambda done: tasks.pop(done).close())
    finally:
        await cancel(tasks)


async def forward(
    one: Connection, other: Connection, idle_s: float = IDLE_S, ends_with_other: bool = False
) -> None:
    """Move bytes both ways until both have ended, or none has moved for ``idle_s`` seconds.

    If it ``ends_with_other``, it does not wait for the end of ``one``.
    """
    one.hear()  # the time in which they were opened does not count
    both_ended = asyncio.Barrier(2)

    async def run(source: Connection, sink: Connection) -> None:
        await _Direction(source, sink).run()
        if not (ends_with_other and source is other):
            await both_ended.wait()

    async def watch() -> None:
        while (left_s := max(one.last_seen_at, other.last_seen_at) + idle_s - time.monotonic()) > 0:
            await asyncio.sleep(left_s)

    await race(run(one, other), run(other, one), watch())


class _Direction:
    """One direction of a tunnel."""

    def __init__(self, source: Connection, sink: Connection) -> None:
        self._source = source
        self._sink = sink

    async def run(self) -> None:
        """Move bytes until the source ends, and pass the end on."""
        began = time.monotonic()  # of the current transfer
        with suppress(EOFError):
            while True:
                await self._source.ready()
                if time.monotonic() - self._source.last_seen_at > 2 * LONGEST_GATHER_S:
                    began = time.monotonic()
                with _pipe() as pipe:  # an idle tunnel holds none
                    while size := await self._move_batch(pipe):
                        if size < BULK_BYTES:  # small messages in turn are no long transfer
                            began = self._source.last_seen_at
                        gather_s = max(SHORTEST_GATHER_S, (self._source.last_seen_at - began) / 10)
                        is_full = size >= BATCH_BYTES
                        await asyncio.sleep(0 if is_full else min(gather_s, LONGEST_GATHER_S))
        self._sink.sock.shutdown(socket.SHUT_WR)

    async def _move_batch(self, pipe: tuple[int, int] | None) -> int:
        """Move what has arrived, up to a batch, and return its size; raises ``EOFError``."""
        source, sink = self._source.sock, self._sink.sock
        moved = 0
        with suppress(BlockingIOError):
            while moved < BATCH_BYTES:
                if pipe:
                    left = size = os.splice(source.fileno(), pipe[1], BUFFER_BYTES)
                    while left:
                        ends = pipe[0], sink.fileno()
                        left -= await self._sink.retry(os.splice, *ends, left, to_write=True)
                else:
                    size = len(data := source.recv(BUFFER_BYTES))
                    await self._sink.send(data)
                if not size:
                    raise EOFError
                moved += size
                self._source.hear()
        return moved


@contextmanager
def _pipe() -> Iterator[tuple[int, int] | None]:
    """Yield a pipe through which the kernel moves bytes between sockets, or None if it cannot."""
    if not CAN_SPLICE:
        yield None
        return
    import fcntl  # not at the top: Windows lacks it

    ends = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        with suppress(OSError):  # beyond a user's quota, pipes stay small
            fcntl.fcntl(ends[1], fcntl.F_SETPIPE_SZ, BUFFER_BYTES)
        yield ends
    finally:
        for end in ends:
            os.close(end)


def system_reason(error: Exception) -> str:
    """Return why a connection has failed, without the number and the address in Python's text."""
    if isinstance(error, socket.gaierror):
        return "the name cannot be resolved"
    return os.strerror(error.errno) if isinstance(error, OSError) and error.errno else str(error)
