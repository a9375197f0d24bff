"""Requests and answers that take turns on a lasting gRPC stream, at both of its ends.

A request on an open stream takes about a third less processor time than a new call, so those that
come in every round share streams. If one fails or is cancelled, its stream is closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc

from .tunnel.connection import expire

IDLE_S = 60.0
"""A stream without a request is ended after this time, and the next request opens another one."""
MAX_IDLE = 256
"""Idle streams of one method at a peer, whoever has opened them. One more ends the oldest."""
MAX_KEPT = 4
"""Idle streams that a client keeps to one peer; it asks for several parts of a model at once."""
WRITE_TIMEOUT_S = 60.0
"""A reader that accepts no data for this long is cut off, since its model stays in memory."""


class StreamEnded(grpc.aio.AioRpcError):  # type: ignore[misc]
    """A stream has ended without an answer or a reason, which counts as a broken connection."""

    def __init__(self) -> None:
        none = grpc.aio.Metadata()
        super().__init__(grpc.StatusCode.UNAVAILABLE, none, none, "the stream has ended")


class PersistentCalls:
    """Calls a method of one peer; ``open_stream`` begins a stream. It belongs to one event loop."""

    def __init__(self, open_stream: Callable[[], Any]) -> None:
        self._open_stream = open_stream
        self._idle: list[Any] = []
        self._is_closed = False

    async def __call__(self, request: Any) -> Any:
        """Return the answer; raises ``AioRpcError``."""
        while self._idle:
            with suppress(StreamEnded):  # the peer has ended it for being idle, or has restarted
                if not (stream := self._idle.pop()).done():
                    return await self._ask(stream, request)
        return await self._ask(self._open_stream(), request)

    def close(self) -> None:
        """End the idle streams, and keep none from now on."""
        self._is_closed = True
        while self._idle:
            self._idle.pop().cancel()

    async def _ask(self, stream: Any, request: Any) -> Any:
        answer = await take_turn(stream, request)
        if self._is_closed or len(self._idle) >= MAX_KEPT:
            stream.cancel()
        else:
            self._idle.append(stream)
        return answer


async def take_turn(stream: Any, request: Any) -> Any:
    """Send a request and return the answer; raises ``AioRpcError``."""
    try:
        try:
            await stream.write(request)
        except asyncio.InvalidStateError:
            pass  # the stream has ended, and reading tells why
        except grpc.aio.AioRpcError as error:
            # If the stream ends during a write, gRPC reports an error of its own as the status.
            raise StreamEnded() if error.code() == grpc.StatusCode.INTERNAL else error from None
        answer = await stream.read()
    except BaseException:
        stream.cancel()  # or the next request would get this one's answer
        raise
    if answer is grpc.aio.EOF:
        raise StreamEnded
    return answer


class BoundedWaits:
    """Limits how many calls wait for their callers. One more than ``most`` ends the oldest wait."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._timers: dict[asyncio.Timeout, None] = {}  # a set that keeps the order

    @asynccontextmanager
    async def at_most(self, seconds: float) -> AsyncIterator[None]:
        """End the block with ``TimeoutError`` after this time, or to make room."""
        async with asyncio.timeout(seconds) as timer:
            self._timers[timer] = None
            if len(self._timers) > self._most:
                oldest = next(iter(self._timers))
                del self._timers[oldest]
                expire(oldest)
            try:
                yield
            finally:
                self._timers.pop(timer, None)


def answering_each(answer: Callable[[Any, Any], Awaitable[Any]]) -> Callable[..., Awaitable[None]]:
    """Return the handler of a stream, from the method that answers one of its requests."""
    idle = BoundedWaits(MAX_IDLE)

    async def serve(requests: AsyncIterator[Any], context: Any) -> None:
        request = await anext(requests, None)
        while request is not None:
            reply = await answer(request, context)
            request = None  # it may hold a model
            # gRPC raises InternalError if the caller has gone, before it cancels this handler.
            with suppress(TimeoutError, grpc.aio.InternalError):
                # Making room must not interrupt a write, after which gRPC may send no status.
                async with asyncio.timeout(WRITE_TIMEOUT_S):
                    await context.write(reply)
                del reply
                async with idle.at_most(IDLE_S):
                    request = await anext(requests, None)

    return serve
