"""Async TCP connections that can enter and leave TLS, and byte forwarding between two of them.

Relays and sites build their tunnels from these. The streams of asyncio read ahead, so they can
neither leave TLS nor hand their socket to the kernel's ``splice``. A connection is closed only when
no task waits for it, since its file descriptor may be reused at once.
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
"""The buffer size for one direction of a tunnel. Reading pauses until the buffer is drained."""
BATCH_BYTES = 1 << 20
BULK_BYTES = 1 << 14
SHORTEST_GATHER_S, LONGEST_GATHER_S = 0.001, 0.02
"""The bounds of the sleep between batches, which is a tenth of the transfer's duration so far.

Waking up for every few packets costs more than moving them, so data are given time to accumulate.
"""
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

        With ``shares_port``, other sockets can later dial and listen on the same local port.
        """
        loop = asyncio.get_running_loop()
        try:
            infos = await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
        except UnicodeError:
            raise OSError("that is not a valid host name") from None
        for number, (family, kind, _, _, target) in enumerate(infos, 1):
            is_last = number == len(infos)
            connection = None
            try:
                connection = cls(socket.socket(family, kind))
                if shares_port:
                    # Bind first, since `connect` could pick a port that other sockets use too.
                    connection.sock.bind(("", 0))
                    connection.share_port()
                async with asyncio.timeout(None if is_last else CONNECT_S):
                    await loop.sock_connect(connection.sock, target)
                return connection
            except BaseException as error:
                if connection is not None:
                    connection.close()
                if is_last or not isinstance(error, OSError):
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

    def mark_alive(self) -> None:
        """Record that bytes from this connection were forwarded."""
        self.last_seen_at = time.monotonic()

    def close(self) -> None:
        """Close the socket."""
        if self._owns_socket:
            self.sock.close()

    def hand_over(self) -> Connection:
        """Transfer the socket to a new ``Connection``, which ``self.close()`` does not affect."""
        owner = copy.copy(self)
        self._owns_socket = False
        return owner

    async def ready(self, to_write: bool = False) -> None:
        """Wait until the socket can be read or written."""
        loop = asyncio.get_running_loop()
        event = asyncio.Event()
        fd = self.sock.fileno()
        (loop.add_writer if to_write else loop.add_reader)(fd, event.set)
        try:
            await event.wait()
        finally:
            (loop.remove_writer if to_write else loop.remove_reader)(fd)

    async def retry(self, call: Callable[..., T], *args: Any, to_write: bool = False) -> T:
        """Retry a non-blocking socket call until it no longer would block."""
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
        unsent = memoryview(data)
        while unsent:
            unsent = unsent[await self.retry(self.sock.send, unsent, to_write=True) :]

    async def receive(self, max_bytes: int) -> bytes:
        """Return up to ``max_bytes`` bytes, or none at EOF."""
        return await self.retry(self.sock.recv, max_bytes)

    async def receive_exactly(self, size: int) -> bytes:
        """Return ``size`` bytes; raises ``ConnectionError`` at EOF."""
        data = b""
        while len(data) < size:
            if not (chunk := await self.receive(size - len(data))):
                raise ConnectionError("the connection was closed")
            data += chunk
        return data

    async def start_tls(self, context: ssl.SSLContext, host: str | None = None) -> bytes | None:
        """Start TLS as a client of ``host``, or as a server; return the other end's certificate."""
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
    """Make a timeout fire now, unless it has already expired."""
    if not timer.expired():
        timer.reschedule(0)


async def race(*coroutines: Coroutine[Any, Any, Any]) -> None:
    """Run coroutines until one returns or raises, and cancel the others."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await cancel(tasks)


async def serve(
    listener: socket.socket, handle: Callable[[Connection, str], Coroutine[Any, Any, None]]
) -> None:
    """Run ``handle(connection, host)`` for each connection to ``listener``, until cancelled."""
    listening = Connection(listener)
    tasks: dict[asyncio.Task[None], Connection] = {}
    try:
        while True:
            await listening.ready()
            try:
                sock, (host, *_) = listener.accept()
            except OSError:  # out of file descriptors, or the caller has gone
                await asyncio.sleep(0.05)
                continue
            connection = Connection(sock)
            task = asyncio.create_task(handle(connection, host))
            tasks[task] = connection
            task.add_done_callback(lambda done: tasks.pop(done).close())
    finally:
        await cancel(tasks)


async def forward(
    first: Connection, second: Connection, idle_s: float = IDLE_S, ends_with_second: bool = False
) -> None:
    """Forward bytes both ways until both directions end, or are idle for ``idle_s`` seconds.

    With ``ends_with_second``, EOF from ``second`` alone ends the forwarding.
    """
    first.mark_alive()  # the time spent opening the connections is not idle time
    both_ended = asyncio.Barrier(2)

    async def run(source: Connection, sink: Connection) -> None:
        await _Direction(source, sink).run()
        if not (ends_with_second and source is second):
            await both_ended.wait()

    async def wait_until_idle() -> None:
        while (
            wait_s := max(first.last_seen_at, second.last_seen_at) + idle_s - time.monotonic()
        ) > 0:
            await asyncio.sleep(wait_s)

    await race(run(first, second), run(second, first), wait_until_idle())


class _Direction:
    """One direction of a tunnel."""

    def __init__(self, source: Connection, sink: Connection) -> None:
        self._source = source
        self._sink = sink

    async def run(self) -> None:
        """Forward bytes until the source's EOF, and then half-close the sink."""
        started_at = time.monotonic()  # of the current transfer
        with suppress(EOFError):
            while True:
                await self._source.ready()
                if time.monotonic() - self._source.last_seen_at > 2 * LONGEST_GATHER_S:
                    started_at = time.monotonic()
                with _pipe() as pipe:  # an idle tunnel holds no pipe
                    while size := await self._move_batch(pipe):
                        if size < BULK_BYTES:  # a series of small messages is not a long transfer
                            started_at = self._source.last_seen_at
                        gather_s = max(
                            SHORTEST_GATHER_S, (self._source.last_seen_at - started_at) / 10
                        )
                        is_full = size >= BATCH_BYTES
                        await asyncio.sleep(0 if is_full else min(gather_s, LONGEST_GATHER_S))
        self._sink.sock.shutdown(socket.SHUT_WR)

    async def _move_batch(self, pipe: tuple[int, int] | None) -> int:
        """Move what has arrived, up to a batch, and return its size; raises ``EOFError``."""
        source, sink = self._source.sock, self._sink.sock
        batch_bytes = 0
        with suppress(BlockingIOError):
            while batch_bytes < BATCH_BYTES:
                if pipe:
                    unsent = size = os.splice(source.fileno(), pipe[1], BUFFER_BYTES)
                    while unsent:
                        fds = pipe[0], sink.fileno()
                        unsent -= await self._sink.retry(os.splice, *fds, unsent, to_write=True)
                else:
                    size = len(data := source.recv(BUFFER_BYTES))
                    await self._sink.send(data)
                if not size:
                    raise EOFError
                batch_bytes += size
                self._source.mark_alive()
        return batch_bytes


@contextmanager
def _pipe() -> Iterator[tuple[int, int] | None]:
    """Yield a pipe through which the kernel moves bytes between sockets, or None if it cannot."""
    if not CAN_SPLICE:
        yield None
        return
    import fcntl  # not at the top: Windows lacks it

    fds = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        with suppress(OSError):  # beyond a user's quota, pipes stay small
            fcntl.fcntl(fds[1], fcntl.F_SETPIPE_SZ, BUFFER_BYTES)
        yield fds
    finally:
        for fd in fds:
            os.close(fd)


def system_reason(error: Exception) -> str:
    """Return why a connection has failed, without the number and the address in Python's text."""
    if isinstance(error, socket.gaierror):
        return "the name cannot be resolved"
    return os.strerror(error.errno) if isinstance(error, OSError) and error.errno else str(error)
