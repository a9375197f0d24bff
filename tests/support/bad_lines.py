"""Network connections that can be cut, silenced, damaged or slowed down during a run.

Each connection is a TCP proxy in front of one peer, which advertises the proxy's address. All
proxies run in one event loop, in a thread of this process.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Self

__all__ = ["Line", "Network"]

PIECE_BYTES = 65536
LATE_S = 0.02


class Line:
    """One proxied address.

    Parameters
    ----------
    target : (str, int)
        Host and port to which connections are forwarded.

    Attributes
    ----------
    mode : str
        ``"open"``: data passes. ``"mute"``: connections are accepted, but no data passes.
        ``"cut"``: connections are closed at once.
    cuts : list of int
        For each of the next connections, the number of answer bytes after which it is cut.
    flips : int
        Number of further answers in which one bit is flipped, after the first 4096 bytes.
    bytes_per_s : float
        The limit for the answers on all connections together; 0 is none.
    answered : int
        The bytes of all answers so far.
    """

    def __init__(self, target: tuple[str, int]) -> None:
        self.target = target
        self.address = ""
        self.mode = "open"
        self.cuts: list[int] = []
        self.flips = 0
        self.bytes_per_s = 0.0
        self.answered = 0
        self._free_at = 0.0
        self._changed = asyncio.Event()
        self._connections: set[asyncio.Task[Any]] = set()
        self._server: asyncio.Server | None = None

    async def start(self) -> None:
        """Listen on a free port."""
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def set_mode(self, mode: str) -> None:
        """Change the mode, also for open connections."""
        self.mode = mode
        self._changed.set()
        self._changed = asyncio.Event()
        if mode == "cut":
            await self._end()

    async def stop(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._server.close()
        await self._end()

    async def _end(self) -> None:
        for task in list(self._connections):
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is None or self.mode == "cut":
            writer.close()
            return
        self._connections.add(task)
        try:
            with suppress(OSError, asyncio.CancelledError):
                await self._forward(reader, writer)
        finally:
            self._connections.discard(task)
            writer.close()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection(*self.target)
        limit = self.cuts.pop(0) if self.cuts else None
        ways = [
            asyncio.ensure_future(self._pump(reader, back, None)),
            asyncio.ensure_future(self._pump(there, writer, limit, is_answer=True)),
        ]
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for way in ways:
                way.cancel()
            back.close()

    async def _take_turn(self, size: int) -> None:
        self.answered += size
        if self.bytes_per_s:
            # From a moment ago, so that waking up late does not lower the rate.
            now = time.monotonic()
            self._free_at = max(self._free_at, now - LATE_S) + size / self.bytes_per_s
            await asyncio.sleep(self._free_at - now)

    async def _pump(
        self,
        source: asyncio.StreamReader,
        sink: asyncio.StreamWriter,
        limit: int | None,
        is_answer: bool = False,
    ) -> None:
        passed = 0
        while piece := await source.read(PIECE_BYTES):
            while self.mode == "mute":
                await self._changed.wait()
            if self.mode == "cut":  # the change wakes this task before it is cancelled
                return
            if limit is not None:
                piece = piece[: limit - passed]
            if self.flips and passed > 4096:
                self.flips -= 1
                piece = bytes([piece[0] ^ 1]) + piece[1:]
            passed += len(piece)
            if is_answer:
                await self._take_turn(len(piece))
            sink.write(piece)
            await sink.drain()
            if limit is not None and passed >= limit:
                return


class Network:
    """Proxied connections to ports of this machine; a context manager."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="bad-lines")
        self._lines: list[Line] = []

    def line(self, port: int) -> Line:
        """Return a new open connection to ``port``."""
        line = Line(("127.0.0.1", port))
        self.run(line.start())
        self._lines.append(line)
        return line

    def run(self, call: Coroutine[Any, Any, None]) -> None:
        """Run ``call`` in the event loop of the proxies."""
        asyncio.run_coroutine_threadsafe(call, self._loop).result(10.0)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        for line in self._lines:
            self.run(line.stop())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10.0)
        self._loop.close()
