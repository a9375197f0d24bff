"""A gRPC channel to another peer that fails over to a new connection when it falls silent.

Clients use it for fetches and probes. A NAT or firewall that has forgotten a connection drops its
packets without notifying either end. To the caller, that looks like a dead peer, a slow link or a
busy machine. So silence alone never closes a connection here. Instead a second connection is
dialled, which takes over only if the peer answers on it while the first is still silent. A dead
peer answers on neither, and the caller times out no later than it would have otherwise.

Peers ping an idle connection every 20 s to keep it alive. The second connection is dialled after 3
s of silence, or a third of ``peer_timeout`` if that is less. During a transfer the link may merely
be slow, so the reader waits ``peer_timeout``, and 8 s more through a relay, before it requests the
model again. The model counts as missing after a third stall, or if its holder has evicted it: a
holder that is more than a round ahead keeps at most 64 MiB and 64 rounds of delivered models.

A peer with a store that is restarted on the same address serves its models again, and the run
notices that only after ``peer_timeout``. With another address or key, its site joins again.

A forgotten connection thus stalls a run for 3 to 6 s, or for 10 to 18 s during a transfer.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import grpc

from flwr_gossip.server_free.arrays.serialization import CHUNK_BYTES
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.event_loop import Tasks
from flwr_gossip.server_free.peers.peer_pb2_grpc import PeerStub
from flwr_gossip.server_free.peers.persistent_calls import PersistentCalls
from flwr_gossip.server_free.peers.tunnel.connection import expire
from flwr_gossip.server_free.peers.wire import raw_ask, raw_fetch

REDIAL_S = 3.0
"""The silence after which a second connection is opened: three heartbeats, and at most a third of
the caller's deadline. Further attempts follow at growing intervals."""
ATTEMPT_S = 40.0
"""How long a new connection may take to bring an answer; it may outlive the call that caused it."""
KNOCK_S = 4.0
"""The interval and duration of *knocks*, which are extra short attempts on a direct route.

TCP resends its SYN at doubling intervals, so an old attempt may notice the end of an outage 8 s
late.
"""
_RETRY_S = 0.5
FAST_BYTES_PER_S, STAYS_FAST_S = 2e6, 60.0
"""After a transfer at this speed, those within this time begin with large messages."""


@dataclass(eq=False)
class PeerChannel:
    """One gRPC connection to a peer, and the calls in flight on it.

    ``silent_since`` excludes the time without calls, in which the peer had nothing to answer.
    """

    channel: Any
    is_replaced: bool = False
    calls: dict[object, Callable[[], None]] = field(default_factory=dict)  # call -> its on_replaced
    silent_since: float = field(default_factory=lambda: time.monotonic())
    idle_since: float = field(default_factory=lambda: time.monotonic())
    last_seen_at: float = 0.0
    dialled_at: float = 0.0  # of the latest attempt to replace it
    backoff_s: float = 0.0  # from then to the next attempt, if it stays silent
    knocked_at: float = 0.0  # of the latest attempt, including knocks
    fast_until: float = 0.0  # until then, the peer may begin with large messages

    def __post_init__(self) -> None:
        self.fetch = raw_fetch(self.channel)
        self.ask = PersistentCalls(raw_ask(self.channel))

    def mark_alive(self) -> None:
        """Record that something has arrived."""
        self.last_seen_at = self.silent_since = time.monotonic()

    def time_transfer(self, nbytes: int, seconds: float) -> None:
        """Record the speed of a transfer. Its first chunk may have come with its header."""
        if nbytes >= 2 * CHUNK_BYTES:
            is_fast = nbytes - CHUNK_BYTES > FAST_BYTES_PER_S * seconds
            self.fast_until = time.monotonic() + STAYS_FAST_S if is_fast else 0.0

    async def close(self) -> None:
        """End the streams and the connection."""
        self.ask.close()
        await self.channel.close()


class RedialingChannel:
    """The current connection to one peer, replaced if it dies. Call all methods in one event loop.

    Parameters
    ----------
    dial : Callable[[], grpc.aio.Channel]
        Returns a new channel, which must not share its connection with earlier ones.
    redials : bool (default: True)
        False for a peer on this machine, where no NAT can forget the connection.
    is_direct : bool (default: True)
        False for a tunnel: the local peer dials the relay, so knocks would gain nothing.
    """

    def __init__(
        self, dial: Callable[[], Any], redials: bool = True, is_direct: bool = True
    ) -> None:
        self.channel = PeerChannel(dial())
        self.opened_at = time.monotonic()
        self._dial = dial
        self._redials = redials
        self._is_direct = is_direct
        self._redial_after_s = REDIAL_S
        self._watchdog: asyncio.Task[None] | None = None
        self._tasks = Tasks()
        self._open = {self.channel}

    @contextmanager
    def use(
        self, silence_s: float, on_replaced: Callable[[], None] = lambda: None
    ) -> Iterator[PeerChannel]:
        """Yield the connection for one call that times out after ``silence_s`` without an answer.

        The caller reports every answer with :meth:`PeerChannel.mark_alive`. If another connection
        takes over, ``on_replaced`` is called. The old connection stays open until its last call has
        ended.
        """
        connection, call = self.channel, object()
        if not connection.calls:
            # Accumulate silence across calls, since calls to a missing node time out early.
            connection.silent_since += time.monotonic() - connection.idle_since
        connection.calls[call] = on_replaced
        if self._redials:
            self._start_watchdog(min(REDIAL_S, silence_s / 3))
        try:
            yield connection
        finally:
            del connection.calls[call]
            connection.idle_since = time.monotonic()
            self._close_if_unused(connection)

    @asynccontextmanager
    async def use_until_replaced(self, silence_s: float) -> AsyncIterator[PeerChannel]:
        """Like :meth:`use`, but end the block with ``TimeoutError`` after a failover."""
        async with asyncio.timeout(None) as timer:
            with self.use(silence_s, partial(expire, timer)) as connection:
                yield connection

    async def connect(self, limit_s: float) -> Literal["open", "opening", "failed"]:
        """Connect without a call, and return the state after at most ``limit_s``."""
        channel = self.channel.channel
        try:
            with suppress(TimeoutError):
                await asyncio.wait_for(channel.channel_ready(), limit_s)
                return "open"
            has_failed = channel.get_state() == grpc.ChannelConnectivity.TRANSIENT_FAILURE
        except grpc.aio.UsageError:  # it was closed, which ends calls in the same way
            raise asyncio.CancelledError from None
        return "failed" if has_failed else "opening"

    @property
    def is_connected(self) -> bool:
        """True if gRPC has a connection, which a NAT may have forgotten nonetheless."""
        return bool(self.channel.channel.get_state() == grpc.ChannelConnectivity.READY)

    async def close(self) -> None:
        """Cancel all redial attempts and close all connections."""
        self._redials = False
        connections, self._open = self._open, set()
        await self._tasks.cancel()
        self._watchdog = None  # its traceback would keep gRPC alive during a fork
        for connection in connections:
            await connection.close()

    def _start_watchdog(self, after_s: float) -> None:
        """Have a task redial after ``after_s`` of silence; one task serves many short calls."""
        if self._watchdog is not None and not self._watchdog.done():
            if self._redial_after_s <= after_s:
                return
            self._watchdog.cancel()  # it might sleep past the deadline of this call
        self._redial_after_s = after_s
        self._watchdog = self._tasks.start(self._redial_while_silent())

    async def _redial_while_silent(self) -> None:
        while (current := self.channel).calls:
            now = time.monotonic()
            is_retry = current.dialled_at > current.last_seen_at
            due = (
                current.dialled_at + current.backoff_s
                if is_retry
                else current.silent_since + self._redial_after_s
            )
            knock_due = current.knocked_at + KNOCK_S if is_retry and self._is_direct else due
            if now >= due:
                current.dialled_at = current.knocked_at = now
                current.backoff_s = (
                    min(2 * current.backoff_s, ATTEMPT_S) if is_retry else self._redial_after_s
                )
                # Earlier attempts continue, since a handshake on a saturated link is slow.
                self._tasks.start(self._try_to_replace(current, ATTEMPT_S))
            elif now >= knock_due:
                current.knocked_at = now
                self._tasks.start(self._try_to_replace(current, KNOCK_S))
            else:
                await asyncio.sleep(min(due - now, knock_due - now, self._redial_after_s))

    async def _try_to_replace(self, old: PeerChannel, limit_s: float) -> None:
        started_at = time.monotonic()
        try:
            new = PeerChannel(self._dial())
        except PeerError:  # the TLS files cannot be read at the moment
            return
        self._open.add(new)

        def is_needed() -> bool:
            return not old.is_replaced and old.last_seen_at < started_at

        if await _is_answering(new.channel, limit_s, is_needed) and is_needed():
            self.channel, old.is_replaced = new, True
            for on_replaced in list(old.calls.values()):
                on_replaced()
            self._close_if_unused(old)
        else:
            await self._close(new)

    def _close_if_unused(self, connection: PeerChannel) -> None:
        if connection.is_replaced and not connection.calls and connection in self._open:
            self._tasks.start(self._close(connection))

    async def _close(self, connection: PeerChannel) -> None:
        await connection.close()
        self._open.discard(connection)


async def _is_answering(channel: Any, limit_s: float, is_needed: Callable[[], bool]) -> bool:
    """Return whether a peer answers in time. Any peer answers an empty probe with its version."""
    deadline = time.monotonic() + limit_s
    while is_needed() and time.monotonic() < deadline:
        with suppress(grpc.aio.AioRpcError):
            await PeerStub(channel).Probe(pb.ProbeRequest(), timeout=deadline - time.monotonic())
            return True
        await asyncio.sleep(_RETRY_S)
    return False
