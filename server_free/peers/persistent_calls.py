"""Request-response calls over pooled, long-lived gRPC streams, for both clients and peers.

A request on an open stream takes about a third less CPU time than a new call. So the requests that
recur in every round, to publish and fetch small models, reuse streams, one request at a time. If a
request fails or is cancelled, its stream is closed.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc

from .tunnel.connection import expire

IDLE_S = 60.0
"""A peer closes a stream that is idle for this long. The next request opens a new one."""
MAX_IDLE = 256
"""A peer's limit on idle streams per method, over all callers. Beyond it, the oldest is closed."""
MAX_KEPT = 4
"""A client's limit on idle streams per peer; it requests several parts of a model at once."""
WRITE_TIMEOUT_S = 60.0
"""A reader that accepts no data for this long is cut off, since the peer must hold its model."""


class StreamEnded(grpc.aio.AioRpcError):  # type: ignore[misc]
    """A stream has ended without an answer or a reason, which counts as a broken connection."""

    def __init__(self) -> None:
        empty = grpc.aio.Metadata()
        super().__init__(grpc.StatusCode.UNAVAILABLE, empty, empty, "the stream has ended")


class PersistentCalls:
    """A client's pool of streams to one method of one peer. Use it in a single event loop."""

    def __init__(self, open_stream: Callable[[], Any]) -> None:
        self._open_stream = open_stream
        self._idle: list[Any] = []
        self._is_closed = False

    async def __call__(self, request: Any) -> Any:
        """Send ``request`` on an idle or new stream; return the reply or raise ``AioRpcError``."""
        while self._idle:
            with suppress(StreamEnded):  # the peer has ended it for being idle, or has restarted
                if not (stream := self._idle.pop()).done():
                    return await self._ask(stream, request)
        return await self._ask(self._open_stream(), request)

    def close(self) -> None:
        """Close the idle streams, and stop pooling."""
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
    """Send one request on ``stream`` and return the reply; raises ``AioRpcError``."""
    try:
        try:
            await stream.write(request)
        except asyncio.InvalidStateError:
            pass  # the stream has ended, and reading tells why
        except grpc.aio.AioRpcError as error:
            # If the stream ends during a write, gRPC reports INTERNAL instead of the real status.
            raise StreamEnded() if error.code() == grpc.StatusCode.INTERNAL else error from None
        answer = await stream.read()
    except BaseException:
        stream.cancel()  # otherwise the next request would get this request's reply
        raise
    if answer is grpc.aio.EOF:
        raise StreamEnded
    return answer


class BoundedWaits:
    """Limits how many handlers wait for their callers at once, by timing out the oldest wait."""

    def __init__(self, max_waits: int) -> None:
        self._max_waits = max_waits
        self._timers: dict[asyncio.Timeout, None] = {}  # an ordered set

    @asynccontextmanager
    async def at_most(self, seconds: float) -> AsyncIterator[None]:
        """Raise ``TimeoutError`` in the block after ``seconds``, or when newer waits evict it."""
        async with asyncio.timeout(seconds) as timer:
            self._timers[timer] = None
            if len(self._timers) > self._max_waits:
                oldest = next(iter(self._timers))
                del self._timers[oldest]
                expire(oldest)
            try:
                yield
            finally:
                self._timers.pop(timer, None)


def answering_each(answer: Callable[[Any, Any], Awaitable[Any]]) -> Callable[..., Awaitable[None]]:
    """Return a gRPC stream handler that calls ``answer`` for each request and sends its reply."""
    idle = BoundedWaits(MAX_IDLE)

    async def serve(requests: AsyncIterator[Any], context: Any) -> None:
        request = await anext(requests, None)
        while request is not None:
            reply = await answer(request, context)
            request = None  # free it while idle, since it may hold a model
            # gRPC raises InternalError if the caller has gone, before it cancels this handler.
            with suppress(TimeoutError, grpc.aio.InternalError):
                # The write is outside ``idle``, so that eviction cannot interrupt it: gRPC may send
                # no status after an interrupted write.
                async with asyncio.timeout(WRITE_TIMEOUT_S):
                    await context.write(reply)
                del reply
                async with idle.at_most(IDLE_S):
                    request = await anext(requests, None)

    return serve
