"""Protects a peer's gRPC network server from denial of service, and handles request errors.

Anyone who can reach the port can send anything. Limits on connections, requests and message sizes
bound what that costs the peer; tests/security_claims.md lists them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from flwr_gossip.server_free.errors import WireError, one_line
from flwr_gossip.server_free.peers.persistent_calls import BoundedWaits
from flwr_gossip.server_free.peers.wire import keepalive_options
from flwr_gossip.server_free.support.logs import RateLimitedLog

MAX_CONNECTIONS = 4096
MAX_FILES = 4 * MAX_CONNECTIONS
MAX_REQUESTS = 8192
"""Concurrent requests over all connections. Further ones are refused, and their senders retry."""
MAX_STREAMS = 1024
"""Concurrent requests on one connection. Further ones wait at the sender."""
MAX_PENDING = 256
"""Requests that wait for the event loop.

Above half of this limit, gRPC cancels some new requests, and their senders retry. In gRPC's default
queue of 3,000, a flood on a busy machine would delay requests until this peer is considered dead.
"""
MAX_REQUEST_BYTES = 64 << 10
BUFFERED_BYTES = 65_535
"""Bytes that gRPC buffers for a request; the least that HTTP/2 allows, since requests are small."""
MESSAGE_TIMEOUT_S = 10.0
"""Timeout for a request's message. Its headers alone already count toward ``MAX_REQUESTS``."""
MAX_SILENT = 1024
"""Requests whose message has not arrived yet; one more evicts the oldest.

Otherwise a stranger could occupy all ``MAX_REQUESTS``. An honest client sends its message at once.
"""
HANDSHAKE_MS = 20_000
"""TLS and HTTP/2 take three round trips, each of which may take seconds on a full uplink."""
IDLE_MS = 120_000
"""A connection without a request is closed after this time; the next request opens a new one."""
IDENTITY_ONLY = 1
"""gRPC's bit set for "no compression". It prevents decompression bombs: a few bytes that unpack to
many."""


def max_connections() -> int:
    """Return the connection limit: at most half of the file descriptors that this process may open.

    Without the reserve, connections could leave no descriptors for model files and the store.
    """
    import resource  # not at the top: Windows lacks it, and in-process runs import this module

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return MAX_CONNECTIONS if soft < 0 else min(MAX_CONNECTIONS, max(1, soft // 2))


def allow_more_files(max_files: int = MAX_FILES) -> None:
    """Raise this process's limit on open files toward ``max_files``, as far as the system allows.

    Many systems start a process with a limit of 1024. A few hundred idle connections from a
    stranger would then lock out the members of a run.
    """
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = max_files if hard == resource.RLIM_INFINITY else min(max_files, hard)
    while soft != resource.RLIM_INFINITY and soft < target:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
            return
        except (ValueError, OSError):  # macOS reports no hard limit, but may allow only 10,240
            target //= 2


def network_options() -> tuple[tuple[str, int], ...]:
    """Return the gRPC options for a server that is open to the network."""
    return (
        ("grpc.max_receive_message_length", MAX_REQUEST_BYTES),
        ("grpc.max_concurrent_streams", MAX_STREAMS),
        ("grpc.server.max_pending_requests", MAX_PENDING // 2),
        ("grpc.server.max_pending_requests_hard_limit", MAX_PENDING),
        ("grpc.http2.lookahead_bytes", BUFFERED_BYTES),
        ("grpc.http2.bdp_probe", 0),  # else gRPC enlarges its buffers on fast connections
        ("grpc.max_allowed_incoming_connections", max_connections()),
        ("grpc.server_handshake_timeout_ms", HANDSHAKE_MS),
        ("grpc.max_connection_idle_ms", IDLE_MS),
        *keepalive_options(),
        ("grpc.compression_enabled_algorithms_bitset", IDENTITY_ONLY),
    )


Behaviour = Callable[[Any, Any], Awaitable[Any]]
INVALID_MESSAGE = "the request is not a valid message for this method"
ERRORS: dict[type[Exception], grpc.StatusCode] = {WireError: grpc.StatusCode.INVALID_ARGUMENT}
"""The expected errors of the network server, with their status codes."""


class Refusal(Exception):
    """Raised by a handler to refuse a request, with a gRPC status code and the reason."""

    def __init__(self, code: grpc.StatusCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code


class ErrorInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[misc]
    """Answers malformed requests and unexpected errors without a traceback.

    By default gRPC logs a traceback for each of them, so a stranger could fill the disk. It also
    sends the text of the exception to the client, which may contain private data.

    Parameters
    ----------
    codes : Mapping[type[Exception], grpc.StatusCode]
        The expected errors, whose text the client may see. The first match counts, so subclasses
        come before their base classes.
    message_timeout_s : float | None (default: None)
        How long a request may take to send its first message. None disables both this timeout and
        the limit ``MAX_SILENT``.
    """

    def __init__(
        self,
        codes: Mapping[type[Exception], grpc.StatusCode],
        message_timeout_s: float | None = None,
    ) -> None:
        self._codes, self._message_timeout_s = codes, message_timeout_s
        self._log = RateLimitedLog()
        self._handlers: dict[str, Any] = {}
        self._silent = BoundedWaits(MAX_SILENT)

    async def intercept_service(self, continuation: Any, details: grpc.HandlerCallDetails) -> Any:
        """Return the method's handler with error handling around it; cached for each method."""
        if (cached := self._handlers.get(details.method)) is not None:
            return cached
        handler = await continuation(details)
        if handler is None:  # not cached: a caller can invent any number of method names
            return None
        # Register every method as taking a stream of raw bytes, which looks the same to a client.
        # For a unary request, gRPC would wait for the message without a timeout. It would also
        # parse outside the handler, where no error could be caught.
        streaming_flags = (handler.request_streaming, handler.response_streaming)
        kind = "_".join("stream" if streaming else "unary" for streaming in streaming_flags)
        guarded = self._guard(getattr(handler, kind), handler, details.method)
        responses = "stream" if handler.response_streaming else "unary"
        make_handler = getattr(grpc, f"stream_{responses}_rpc_method_handler")
        wrapped = make_handler(guarded, response_serializer=handler.response_serializer)
        self._handlers[details.method] = wrapped
        return wrapped

    def _guard(self, behaviour: Behaviour, handler: Any, method: str) -> Behaviour:
        parse = handler.request_deserializer or bytes

        # Do not use gRPC's message iterator: leaving it unfinished costs an asyncio task.
        async def guarded(_: AsyncIterator[bytes], context: Any) -> Any:
            try:
                if handler.request_streaming:
                    return await behaviour(self._read_all(context, parse), context)
                return await behaviour(parse(await self._read_first(context)), context)
            except (asyncio.CancelledError, grpc.aio.AbortError):  # the normal ways to end a call
                raise
            except Refusal as refusal:
                await context.abort(refusal.code, str(refusal))
            except DecodeError:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, INVALID_MESSAGE)
            except Exception as error:
                for kind, code in self._codes.items():
                    if isinstance(error, kind):
                        await context.abort(code, str(error))
                self._log.warning(f"gossip peer: {method} failed: {one_line(error)}")
                await context.abort(
                    grpc.StatusCode.INTERNAL, "internal error in this peer; see its log"
                )

        return guarded

    async def _read_all(self, context: Any, parse: Any) -> AsyncIterator[Any]:
        """Yield the parsed messages of a stream."""
        if self._message_timeout_s is not None:
            yield parse(await self._read_first(context))
        while (message := await context.read()) is not grpc.aio.EOF:
            yield parse(message)
            del message  # or a persistent stream would keep a model in memory until the next one

    async def _read_first(self, context: Any) -> bytes:
        """Return the first message of a request."""
        if self._message_timeout_s is None:
            return await _read_next(context)
        try:
            async with self._silent.at_most(self._message_timeout_s):
                return await _read_next(context)
        except TimeoutError:
            # Not INVALID_ARGUMENT: an honest client on a bad connection may try again.
            reason = "the message of the request did not arrive in time"
            raise Refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, reason) from None


async def _read_next(context: Any) -> bytes:
    message: bytes = await context.read()
    if message is grpc.aio.EOF:
        raise WireError("the request ended without a message")
    return message
