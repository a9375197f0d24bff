"""The ServerApp's side of ending a segment early, through signed Stop calls to the nodes' peers.

Flower's messages cannot reach a busy SuperNode, but each client asks its peer before it begins a
round. :class:`SegmentStop` uses that in two phases: it *holds* all clients at that point and learns
their rounds, and then sets a common last round. :mod:`..server.stops` is the peer's side.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from logging import INFO, WARNING
from typing import Any

import grpc

from flwr_gossip.server_free.errors import OrderNotTaken, PeerUnreachable
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.auth import stop_text
from flwr_gossip.server_free.peers.orders.channel_factory import (
    ChannelFactory,
    PeerAddress,
    reason_of,
)
from flwr_gossip.server_free.peers.own_keys import sign
from flwr_gossip.server_free.peers.peer_pb2_grpc import PeerStub
from flwr_gossip.server_free.peers.tunnel.connection import cancel
from flwr_gossip.server_free.peers.tunnel.tickets import Ticket
from flwr_gossip.server_free.peers.types import MAX_HOLD_S
from flwr_gossip.server_free.support.logs import log

_RETRY_S = 0.5


@dataclass(slots=True)
class _Caller:
    """Calls the peer of one node, and keeps the channel for the next request."""

    channels: ChannelFactory
    peer: PeerAddress
    node: int
    reason: str = "no answer"
    is_at_work: bool = False
    _channel: Any = None

    async def deliver(self, request: pb.StopRequest) -> int:
        """Send ``request``, retrying until cancelled; return the node's newest begun round."""
        while True:  # the message that gives the node the ServerApp's key may be yet to come
            if self._channel is None:
                self._channel = await self.channels.connect(self.peer, self.node, self._set_reason)
            self._set_reason("no answer")
            try:
                reply = await PeerStub(self._channel).Stop(request)
                self.is_at_work = reply.at_work
                return int(reply.begun)
            except grpc.aio.AioRpcError as error:
                self._set_reason(reason_of(error))
            await self.close()  # another route may be better now
            await asyncio.sleep(_RETRY_S)

    async def close(self) -> None:
        """Close the channel."""
        channel, self._channel = self._channel, None
        if channel is not None:
            await channel.close()

    def _set_reason(self, reason: str) -> None:
        self.reason = reason


@dataclass(slots=True)
class SegmentStop:
    """Ends the segment of the rounds ``first`` to ``last`` as soon as possible.

    ``identity`` is the ServerApp's key and certificate. The clients are held for at most
    ``hold_s``.
    """

    training: str
    segment: str
    first: int
    last: int
    identity: tuple[bytes, bytes] = field(repr=False)
    hold_s: float = MAX_HOLD_S

    async def run(self, peers: Mapping[int, PeerAddress], tickets: Sequence[Ticket]) -> int:
        """Return the new last round; raises ``PeerUnreachable`` if the segment goes on unchanged.

        ``tickets`` admit the ServerApp to the training's relays.
        """
        async with self.calling(peers, tickets) as callers:
            return await self.agree(callers)

    @asynccontextmanager
    async def calling(
        self, peers: Mapping[int, PeerAddress], tickets: Sequence[Ticket]
    ) -> AsyncIterator[dict[int, _Caller]]:
        """Yield a caller for each node, and close their connections afterwards."""
        async with AsyncExitStack() as stack:
            channels = ChannelFactory(self.identity, tickets)
            stack.push_async_callback(channels.close)
            callers = {node: _Caller(channels, peer, node) for node, peer in peers.items()}
            for caller in callers.values():
                stack.push_async_callback(caller.close)
            yield callers

    async def agree(self, callers: Mapping[int, _Caller]) -> int:
        """Run the stop protocol with existing callers, and return the new last round."""

        async def broadcast(within_s: float, hold_s: float = 0.0, last: int = 0) -> list[int | str]:
            calls = (self.send(node, callers[node], within_s, hold_s, last) for node in callers)
            return await asyncio.gather(*calls)

        # Send an empty request first, so that nobody is held while the connections are opened.
        _check(await broadcast(self.hold_s), OrderNotTaken)
        try:
            begun = _check(await broadcast(self.hold_s / 3, hold_s=self.hold_s), PeerUnreachable)
        except PeerUnreachable:
            await broadcast(self.hold_s / 3, last=self.last)  # ends the hold
            raise
        # A client must know the last round before it begins that round, whose models are kept and
        # sent whole.
        last = min(self.last, max(self.first, max(begun, default=0) + 1))
        for answer in await broadcast(self.hold_s, last=last):
            if isinstance(answer, str):  # no rollback is possible: others may have ended already
                log(WARNING, "%s. The node fails if it trains beyond round %d.", answer, last)
        return last

    async def send(
        self, node: int, caller: _Caller, within_s: float, hold_s: float, last: int
    ) -> int | str:
        """Send a signed request; return the newest round that ``node`` began, or an error text."""
        request = pb.StopRequest(
            training=self.training, segment=self.segment, node=node, hold_s=hold_s, last=last
        )
        request.signature = sign(self.identity[0], stop_text(request))
        try:
            return await asyncio.wait_for(caller.deliver(request), within_s)
        except TimeoutError:
            return (
                f"the peer of node {node} did not take the request in {within_s:g} s "
                f"({caller.reason})"
            )


@dataclass(slots=True)
class Recall:
    """Stops a dead run's segment when the run is resumed, and polls which clients still work.

    ``notified`` are the nodes that were ordered to train the segment. A peer that is silent for
    ``silence_s`` is skipped: the others must not keep training for long because one site is down.
    """

    stop: SegmentStop
    notified: frozenset[int]
    silence_s: float
    at_work: frozenset[int] = field(init=False)
    """The nodes that still work, or whose first poll is pending. Any thread may read this."""
    _ended: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.at_work = self.notified

    async def run(self, peers: Mapping[int, PeerAddress], tickets: Sequence[Ticket]) -> None:
        """Poll until :meth:`end` is called. The arguments are as in :meth:`SegmentStop.run`."""
        async with self.stop.calling(peers, tickets) as callers:
            work = asyncio.create_task(self._poll(callers))
            await self._ended.wait()
            await cancel([work])

    def end(self) -> None:
        """Let :meth:`run` return; call this in its event loop."""
        self._ended.set()

    async def _poll(self, callers: Mapping[int, _Caller]) -> None:
        is_stopped = self.stop.last <= self.stop.first + 1
        while True:
            answers = await asyncio.gather(*(self._ask(*pair) for pair in callers.items()))
            begun = {n: r for n, r in zip(callers, answers, strict=True) if r is not None}
            answered = begun.keys()
            # After a restart, a peer's only client may be the one that asks for a final model.
            if not is_stopped and any(begun[node] for node in answered & self.at_work):
                with suppress(PeerUnreachable):  # the next pass leaves that peer out
                    last = await self.stop.agree({n: callers[n] for n in answered & self.notified})
                    is_stopped = True
                    text = "The sites still train for the earlier run, and end after round %d."
                    log(INFO, text, last)
            await asyncio.sleep(_RETRY_S)

    async def _ask(self, node: int, caller: _Caller) -> int | None:
        """Update ``at_work`` for a node, and return its newest round, or None without an answer."""
        answer = await self.stop.send(node, caller, self.silence_s, 0.0, 0)
        has_answered = not isinstance(answer, str)
        others = self.at_work - {node}
        self.at_work = others | {node} if has_answered and caller.is_at_work else others
        return None if isinstance(answer, str) else answer


def _check(answers: Sequence[int | str], error: type[PeerUnreachable]) -> list[int]:
    """Return the rounds, or raise ``error`` with the first reason."""
    for answer in answers:
        if isinstance(answer, str):
            raise error(answer)
    return [int(answer) for answer in answers]
