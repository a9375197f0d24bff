"""A gRPC channel to another peer that is dialled again when it falls silent.

A NAT or a firewall that has forgotten a connection drops its packets, and tells neither end. To the
caller that looks the same as a dead peer, a slow line or a busy machine. So silence alone never
ends a connection here. It opens a second one beside the first, which takes over only if the peer
answers on it while the first is still silent. A dead peer answers on neither, and its caller gives
up no later than it would have otherwise.

Peers ping a quiet connection every 20 s, so that it is kept. The second one is opened after 3 s of
silence, or a third of ``peer_timeout`` if that is less. In the middle of a model the line may be
merely slow, so the reader waits ``peer_timeout``, and 8 s more through a relay, before the model is
sent again. It counts as missing if that happens a third time, or if its holder has dropped it: one
that is more than a round ahead keeps at most 64 MiB and 64 rounds of models that it has sent.

A peer with ``--store`` that is restarted on the same address serves its models again, and the run
notices that only after ``peer_timeout``. With another address or key, its site joins again. A peer
of ``gossip-peer="auto"`` is replaced at its node's next message.

A forgotten connection thus stalls a run for 3 to 6 s, or for 10 to 18 s in the middle of a model.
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

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.event_loop import Tasks
from flwr_gossip.server_free.peers.peer_pb2_grpc import PeerStub
from flwr_gossip.server_free.peers.persistent_calls import PersistentCalls
from flwr_gossip.server_free.peers.tunnel.connection import expire
from flwr_gossip.server_free.peers.wire import RELAY, raw_ask, raw_fetch

REDIAL_S = 3.0
"""The silence after which a second connection is opened: three heartbeats, and at most a third of
the caller's deadline. Further attempts follow at growing intervals."""
ATTEMPT_S = 40.0
"""How long a new connection may take to bring an answer; it may outlive the call that caused it."""
KNOCK_S = 4.0
"""Beside those attempts, a short one is begun so often on a direct way. TCP repeats its request for
a connection at doubling intervals, so an old attempt may notice the end of an outage 8 s late."""
_RETRY_S = 0.5


@dataclass(eq=False)
class PeerChannel:
    """One gRPC channel, and the calls on it.

    ``silent_since`` leaves out the time without calls, in which the peer had nothing to answer.
    """

    channel: Any
    is_replaced: bool = False
    calls: dict[object, Callable[[], None]] = field(default_factory=dict)  # -> its on_replaced
    silent_since: float = field(default_factory=lambda: time.monotonic())
    idle_since: float = field(default_factory=lambda: time.monotonic())
    last_seen_at: float = 0.0
    dialled_at: float = 0.0  # of the latest attempt to replace it
    gap_s: float = 0.0  # from then to the next attempt, if it stays silent
    knocked_at: float = 0.0  # of the latest attempt, also a short one

    def __post_init__(self) -> None:
        self.fetch = raw_fetch(self.channel)
        self.ask = PersistentCalls(raw_ask(self.channel))
        self.fetch_relayed = raw_fetch(self.channel, RELAY)

    def hear(self) -> None:
        """Take note that something has arrived."""
        self.last_seen_at = self.silent_since = time.monotonic()

    async def close(self) -> None:
        """End the streams and the connection."""
        self.ask.close()
        await self.channel.close()


class RedialingChannel:
    """The way to one peer. All methods must be called in one event loop.

    Parameters
    ----------
    dial : Callable[[], grpc.aio.Channel]
        Returns a new channel, which must not share its connection with earlier ones.
    redials : bool (default: True)
        False for a peer on this machine: nothing on the way can forget that connection.
    is_direct : bool (default: True)
        False for a tunnel: the own peer dials the relay, so short attempts would gain nothing.
    """

    def __init__(
        self, dial: Callable[[], Any], redials: bool = True, is_direct: bool = True
    ) -> None:
        self.channel = PeerChannel(dial())
        self.opened_at = time.monotonic()
        self._dial = dial
        self._redials = redials
        self._is_direct = is_direct
        self._pause_s = REDIAL_S
        self._watch: asyncio.Task[None] | None = None
        self._tasks = Tasks()
        self._open = {self.channel}

    @contextmanager
    def use(
        self, silence_s: float, on_replaced: Callable[[], None] = lambda: None
    ) -> Iterator[PeerChannel]:
        """Yield the line for one call, whose caller gives up after ``silence_s`` without an answer.

        The caller reports every answer with :meth:`PeerChannel.hear`. If another line takes over,
        ``on_replaced`` is called. The old one stays open until its last call has ended.
        """
        line, call = self.channel, object()
        if not line.calls:
            # Silence adds up over calls: a node that counts as missing gets only short ones.
            line.silent_since += time.monotonic() - line.idle_since
        line.calls[call] = on_replaced
        if self._redials:
            self._keep_watch(min(REDIAL_S, silence_s / 3))
        try:
            yield line
        finally:
            del line.calls[call]
            line.idle_since = time.monotonic()
            self._close_if_unused(line)

    @asynccontextmanager
    async def use_until_replaced(self, silence_s: float) -> AsyncIterator[PeerChannel]:
        """Like :meth:`use`, but end the block with ``TimeoutError`` if another line takes over."""
        async with asyncio.timeout(None) as timer:
            with self.use(silence_s, partial(expire, timer)) as line:
                yield line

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
        """End all attempts and close all lines."""
        self._redials = False
        lines, self._open = self._open, set()
        await self._tasks.cancel()
        self._watch = None  # its traceback would keep gRPC alive during a fork
        for line in lines:
            await line.close()

    def _keep_watch(self, pause_s: float) -> None:
        """Have a task redial after ``pause_s`` of silence; one task serves many short calls."""
        if self._watch is not None and not self._watch.done():
            if self._pause_s <= pause_s:
                return
            self._watch.cancel()  # it might sleep past the deadline of this call
        self._pause_s = pause_s
        self._watch = self._tasks.start(self._redial_while_silent())

    async def _redial_while_silent(self) -> None:
        while (line := self.channel).calls:
            now = time.monotonic()
            is_repeated = line.dialled_at > line.last_seen_at
            due = line.dialled_at + line.gap_s if is_repeated else line.silent_since + self._pause_s
            knock_due = line.knocked_at + KNOCK_S if is_repeated and self._is_direct else due
            if now >= due:
                line.dialled_at = line.knocked_at = now
                line.gap_s = min(2 * line.gap_s, ATTEMPT_S) if is_repeated else self._pause_s
                # Earlier attempts go on meanwhile, since a handshake on a full line takes long.
                self._tasks.start(self._try_to_replace(line, ATTEMPT_S))
            elif now >= knock_due:
                line.knocked_at = now
                self._tasks.start(self._try_to_replace(line, KNOCK_S))
            else:
                await asyncio.sleep(min(due - now, knock_due - now, self._pause_s))

    async def _try_to_replace(self, old: PeerChannel, limit_s: float) -> None:
        began = time.monotonic()
        try:
            new = PeerChannel(self._dial())
        except PeerError:  # the TLS files cannot be read at the moment
            return
        self._open.add(new)

        def is_needed() -> bool:
            return not old.is_replaced and old.last_seen_at < began

        if await _answers(new.channel, limit_s, is_needed) and is_needed():
            self.channel, old.is_replaced = new, True
            for on_replaced in list(old.calls.values()):
                on_replaced()
            self._close_if_unused(old)
        else:
            await self._close(new)

    def _close_if_unused(self, line: PeerChannel) -> None:
        if line.is_replaced and not line.calls and line in self._open:
            self._tasks.start(self._close(line))

    async def _close(self, line: PeerChannel) -> None:
        await line.close()
        self._open.discard(line)


async def _answers(channel: Any, limit_s: float, is_needed: Callable[[], bool]) -> bool:
    """Return whether a peer answers in time. Any peer answers an empty probe with its version."""
    ends = time.monotonic() + limit_s
    while is_needed() and time.monotonic() < ends:
        with suppress(grpc.aio.AioRpcError):
            await PeerStub(channel).Probe(pb.ProbeRequest(), timeout=ends - time.monotonic())
            return True
        await asyncio.sleep(_RETRY_S)
    return False
