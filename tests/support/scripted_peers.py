"""Stand-ins for gRPC's calls and channels, whose answers a test writes down in advance."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import grpc
from google.protobuf.message import Message

EOF = grpc.aio.EOF


def status(code: str, text: str = "as scripted") -> grpc.aio.AioRpcError:
    none = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(grpc.StatusCode[code], none, none, text)


class Call:
    """Follows a script: waits for a number, raises an error, answers all else; then is silent."""

    def __init__(self, script: Iterable[Any], is_raw: bool = False) -> None:
        self._script = iter(script)
        self._is_raw = is_raw
        self.written: list[Any] = []
        self.is_cancelled = False

    async def read(self) -> Any:
        await asyncio.sleep(0.001)
        for step in self._script:
            if isinstance(step, Exception):
                raise step
            if not isinstance(step, int | float):
                return (
                    step.SerializeToString() if self._is_raw and isinstance(step, Message) else step
                )
            await asyncio.sleep(step)
        return await asyncio.Future()

    async def write(self, message: Any) -> None:
        self.written.append(message)

    async def done_writing(self) -> None:
        pass

    def cancel(self) -> None:
        self.is_cancelled = True

    def done(self) -> bool:
        return self.is_cancelled

    def add_done_callback(self, callback: Any) -> None:
        pass

    def __aiter__(self) -> Call:
        return self

    async def __anext__(self) -> Any:
        if (message := await self.read()) is EOF:
            raise StopAsyncIteration
        return message


class Channel:
    """Has a function for each method of the peer, which returns the script for a request."""

    def __init__(self, **methods: Callable[[Any], Iterable[Any]]) -> None:
        self.methods = methods
        self.state = grpc.ChannelConnectivity.CONNECTING
        self.calls: list[tuple[str, Any, Call]] = []

    def requests(self, method: str) -> list[Any]:
        return [request for name, request, _ in self.calls if name == method]

    def unary_stream(self, path: str, **options: Any) -> Callable[..., Call]:
        def start(request: Any = None, **_: Any) -> Call:
            name = path.rpartition("/")[2]
            script = self.methods[name](request) if name in self.methods else ()
            call = Call(script, is_raw="response_deserializer" not in options)
            self.calls.append((name, request, call))
            return call

        return start

    stream_stream = unary_stream

    def unary_unary(self, path: str, **options: Any) -> Callable[..., Any]:
        async def call(request: Any, timeout: float | None = None, **_: Any) -> Any:
            try:
                async with asyncio.timeout(timeout):
                    return await self.unary_stream(path, **options)(request).read()
            except TimeoutError:
                raise status("DEADLINE_EXCEEDED") from None

        return call

    stream_unary = unary_unary

    async def channel_ready(self) -> None:
        await asyncio.Future()  # only calls show that a scripted peer is there

    def get_state(self) -> grpc.ChannelConnectivity:
        return self.state

    async def close(self) -> None:
        pass


def in_turn(*scripts: Iterable[Any]) -> Callable[[Any], Iterable[Any]]:
    """Return a method that follows one script in each call, and repeats the last one."""
    left = iter(scripts)
    return lambda request: next(left, scripts[-1])
