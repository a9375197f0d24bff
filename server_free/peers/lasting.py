"""Requests and answers that take turns on a lasting gRPC stream, at both of its ends.

A new call costs each end about as much processor time as a model of 250 kB, so the requests that
come in every round share their streams. A request that fails or is given up takes its stream with
it, as it would a call of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc

from ..errors import WireError
from .tunnel.connection import expire

IDLE_S = 60.0
"""A stream without a request is ended after this time, and the next request opens another one."""
MAX_IDLE = 256
"""Idle streams of one method at a peer, whoever has opened them. One more ends the oldest."""
MAX_KEPT = 4
"""Idle streams that a client keeps to one peer; it asks for several parts of a model at once."""


class LastingCalls:
    """Calls a method of one peer; ``open_stream`` begins a stream. It belongs to one event loop."""

    def __init__(self, open_stream: Callable[[], Any]) -> None:
        self._open_stream = open_stream
        self._idle: list[Any] = []

    async def __call__(self, request: Any) -> Any:
        """Return the answer; raises ``AioRpcError``, or ``WireError`` if the peer gives none."""
        while True:
            self._idle = [one for one in self._idle if not one.done()]
            is_reused = bool(self._idle)
            stream = self._idle.pop() if is_reused else self._open_stream()
            answer = await take_turn(stream, request)
            if answer is not grpc.aio.EOF:
                break
            if not is_reused:  # else the peer has just ended it for being idle
                raise WireError("the peer ended the stream without an answer")
        if len(self._idle) < MAX_KEPT:
            self._idle.append(stream)
        else:
            stream.cancel()
        return answer

    def close(self) -> None:
        """End the idle streams, which closing their channel would not do."""
        while self._idle:
            self._idle.pop().cancel()


async def take_turn(stream: Any, request: Any) -> Any:
    """Send a request, and return the answer or ``grpc.aio.EOF``."""
    try:
        with suppress(asyncio.InvalidStateError):  # the stream has ended, and reading tells why
            await stream.write(request)
        return await stream.read()
    except BaseException:
        stream.cancel()  # or the next request would get this one's answer
        raise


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
                async with idle.at_most(IDLE_S):
                    await context.write(reply)
                    del reply
                    request = await anext(requests, None)

    return serve
