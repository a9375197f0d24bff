"""A real relay on loopback, with a record of all bytes that pass it."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from pathlib import Path

from flwr_gossip.server_free.peers.addresses import parse_host_port
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.tunnel.connection import Connection, cancel, race, serve
from support.proxies import free_port
from support.tunnels import running_relay


class TappedRelay:
    """A relay behind a port that records all bytes in both directions."""

    def __init__(self, folder: Path, loop: LoopThread) -> None:
        self.address = f"127.0.0.1:{free_port()}"
        self.streams: list[bytearray] = []
        self.folder, self._loop = folder, loop
        self._running = AsyncExitStack()

    def start(self) -> None:
        self._loop.run(self._start())

    def stop(self) -> None:
        self._loop.run(self._running.aclose())

    async def _start(self) -> None:
        # This port first, or the system may give it to the relay.
        port = parse_host_port(self.address, "address").port
        listener = self._running.enter_context(socket.create_server(("127.0.0.1", port)))
        self.relay = await self._running.enter_async_context(running_relay(self.folder))
        self._running.push_async_callback(cancel, [asyncio.create_task(serve(listener, self._tap))])

    async def _tap(self, site: Connection, _host: str) -> None:
        with suppress(OSError), closing(await self.relay.connect(tls=False)) as relay:
            await race(self._copy(site, relay), self._copy(relay, site))

    async def _copy(self, source: Connection, sink: Connection) -> None:
        self.streams.append(stream := bytearray())
        while data := await source.receive(1 << 16):
            stream += data
            await sink.send(data)


@contextmanager
def running(folder: Path) -> Iterator[TappedRelay]:
    loop = LoopThread.acquire()
    tapped = TappedRelay(folder, loop)
    tapped.start()
    try:
        yield tapped
    finally:
        tapped.stop()
        loop.release()
