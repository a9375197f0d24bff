"""Simulate bad networks: proxies that cut off, slow down or forget, and a silent server."""

from __future__ import annotations

import math
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress


@contextmanager
def mute_socket() -> Iterator[str]:
    """Yield the address of a server that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0), backlog=50) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


def free_port() -> int:
    """Return a port on which nobody listens, and that no server gets by asking for any port."""
    from harness import local_processes

    return local_processes.free_port()


class Proxy:
    """A TCP proxy that can cut off or slow down the answers of ``target``.

    Parameters
    ----------
    target : str
        ``host:port``.
    limits : Callable[[], int | None]
        Called for each connection. Returns the number of answer bytes to forward, None for all.
    rate : float
        Maximum number of answer bytes per second.
    """

    def __init__(
        self,
        target: str,
        limits: Callable[[], int | None] = lambda: None,
        rate: float = math.inf,
    ) -> None:
        host, port = target.rsplit(":", 1)
        self._target, self._limits, self._rate = (host, int(port)), limits, rate
        self._server = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self.connections = 0
        self._sockets: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._server.accept()
                self.connections += 1
                upstream = socket.create_connection(self._target)
                self._sockets += [client, upstream]
                limit = self._limits()
                back = (upstream, client, limit, self._rate)
                for call in ((client, upstream, None, math.inf), back):
                    thread = threading.Thread(target=_pump, args=call)
                    self._threads.append(thread)
                    thread.start()

    def close(self) -> None:
        """Close all sockets and wait for the threads to end."""
        for sock in [self._server, *self._sockets]:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()
        for thread in self._threads:
            thread.join(5)


class Nat:
    """A TCP forwarder that can forget its connections, as a NAT does: it tells neither end.

    ``target`` is ``host:port``; it may be set later. ``rate`` limits the bytes of answers per
    second, and ``forget_after`` is the number of them after which it forgets once by itself. While
    ``is_down``, new connections are forgotten at once.
    """

    def __init__(self, target: str = "") -> None:
        self.target = target
        self.rate = math.inf
        self.forget_after = math.inf
        self.is_down = False
        self.rejects = False  # while it is down, it closes new connections at once
        self.connections = 0
        self.forwarded = 0  # bytes, in both directions
        self._known: set[socket.socket] = set()
        self._server = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self._sockets: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def forget(self) -> None:
        """Swallow everything on the connections that exist now, also their ends."""
        self._known.clear()

    def reset(self) -> None:
        """End the connections that it has forgotten, so that nobody waits for their timeouts."""
        for sock in [one for one in self._sockets if one not in self._known]:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close all sockets and wait for the threads to end."""
        for sock in [self._server, *self._sockets]:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()
        for thread in self._threads:
            thread.join(5)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._server.accept()
                self.connections += 1
                self._sockets.append(client)
                if self.is_down:
                    if self.rejects:
                        client.close()
                    continue
                host, port = self.target.rsplit(":", 1)
                try:
                    upstream = socket.create_connection((host, int(port)))
                except ConnectionError:  # the target is restarting
                    client.close()
                    continue
                self._sockets.append(upstream)
                self._known |= {client, upstream}
                for call in ((client, upstream, False), (upstream, client, True)):
                    self._threads.append(threading.Thread(target=self._copy, args=call))
                    self._threads[-1].start()

    def _copy(self, source: socket.socket, sink: socket.socket, is_answer: bool) -> None:
        with suppress(OSError):
            while (data := source.recv(16384)) and source in self._known:
                sink.sendall(data)
                self.forwarded += len(data)
                if is_answer:
                    time.sleep(len(data) / self.rate)
                    self.forget_after -= len(data)
                    if self.forget_after <= 0:
                        self.forget_after = math.inf
                        self.forget()
        if source in self._known:
            with suppress(OSError):
                sink.shutdown(socket.SHUT_WR)


def _pump(source: socket.socket, target: socket.socket, limit: int | None, rate: float) -> None:
    left = limit
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data if left is None else data[:left])
            time.sleep(len(data) / rate)
            if left is not None:
                left -= len(data)
                if left <= 0:
                    break
    for sock in (source, target):
        with suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
