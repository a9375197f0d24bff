"""The peer client over gRPC, which callers use from ordinary threads.

All network code runs as tasks of one event loop, which the clients of a process share. This module
hands each call to the part that does the work there:

- :class:`.LocalPeer` stays attached to the own peer, also when that restarts.
- :class:`.NodePeers` fetches models and probes nodes.
- :class:`..pauses.fetches.PausingFetches` repeats a fetch while the connections are lost.
- :class:`..event_loop.ForkSafeLoop` disconnects both before a fork, and reconnects after it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Generator, Mapping, Sequence
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.event_loop import ForkSafeLoop, LoopThread, suspend_during_forks
from flwr_gossip.server_free.peers.pauses.fetches import PausingFetches
from flwr_gossip.server_free.peers.types import (
    SUM_KINDS,
    FetchTimeouts,
    Kind,
    Missing,
    ModelId,
    RunContext,
    SegmentEnded,
    Traffic,
)
from flwr_gossip.server_free.reachability import Unreachable

from .channels import open_channel
from .fetch import FetchState, RequestedModel
from .interface import NO_DESTINATIONS, Destinations, Pausing, PeerClient, Publication
from .local_calls import CLOSE_S, LocalPeerClient
from .missing import MissingNodes
from .node_peers import NodeConnections, NodePeers
from .own_peer import LocalConnection, LocalPeer, Registration
from .published import PublishedMessages
from .receive import ReceiveWindow
from .resource_cache import ResourceCache

T = TypeVar("T")
SHORT_WAIT_S, LONG_WAIT_S = 0.1, 1.0
"""A wait is announced to the own peer after a fifth of its ceiling, within these bounds."""


def ask_once(local: str, timeout_s: float, call: Callable[[LocalPeerClient], Awaitable[T]]) -> T:
    """Return the answer of the peer at ``local`` to one call; raises ``PeerUnreachable``."""

    async def ask() -> T:
        async with open_channel(local) as channel:
            return await call(LocalPeerClient(channel, local, timeout_s))

    loop = LoopThread.acquire()
    try:
        return loop.run(ask())
    finally:
        loop.release()


class _IdleConnections:
    """The connections of a closed client of the peer at ``local``. A fork closes them."""

    def __init__(self, local: str) -> None:
        self.local = local
        self._own: LocalConnection | None = None
        self._nodes: NodeConnections | None = None
        self.loop = ForkSafeLoop(self._disconnect, lambda: None, 3 * CLOSE_S)

    def keep(self, own: LocalConnection | None, nodes: NodeConnections) -> None:
        """Take over connections, in the loop."""
        self._own = own
        self._nodes = nodes

    def hand_over(self) -> tuple[LocalConnection | None, NodeConnections | None]:
        """Give up the connections, in the loop."""
        kept = self._own, self._nodes
        self._own = self._nodes = None
        return kept

    def close(self) -> None:
        """Close the connections that were not handed over, and release the loop."""
        self.loop.close(self._disconnect)

    async def _disconnect(self) -> None:
        for one in self.hand_over():
            if one is not None:
                await one.close()


class GrpcPeerClient(PeerClient):
    """A peer client over gRPC; see :class:`.connect.PeerClient`.

    Its methods block the calling thread while the shared event loop does the work. The state of its
    parts belongs to the loop, so it needs no locks.
    """

    def __init__(
        self,
        local: str,
        context: RunContext,
        *,
        timeout_s: float,
        return_s: float,
        spares: ResourceCache | None = None,
        pausing: Pausing | None = None,
    ) -> None:
        self.context = context
        self._spares = spares
        self._planned_last = context.last
        self._return_s = return_s
        self._bytes_published = 0
        self._upcoming = 0  # see begin_soon
        self._own = LocalPeer(local, context, timeout_s, return_s, self._on_registered)
        self._missing = MissingNodes(context, self._pass_on, pausing.unheard if pausing else set)
        self._fetches = FetchState(context, self._missing)
        self._peers = NodePeers(context, self._own, self._fetches)
        self._failed = pausing.failed if pausing else frozenset[int]
        self._pausing = None
        if pausing:
            self._pausing = PausingFetches(pausing, self._own, self._peers, self._fetches)
        self._loop = ForkSafeLoop(self._disconnect, self._own.notify, 3 * CLOSE_S)
        self._published = PublishedMessages(context)
        earlier = spares.take(PublishedMessages) if spares else None
        if earlier is not None and earlier.run == self._published.run:
            self._published = earlier
        idle = spares.take(_IdleConnections) if spares else None
        try:
            self._loop.run(partial(self._connect, idle))
        except BaseException:
            self._spares = None
            self.close()
            raise
        finally:
            if idle is not None:
                idle.close()
        suspend_during_forks(self._loop)

    async def _connect(self, idle: _IdleConnections | None) -> None:
        is_same_peer = idle is not None and idle.local == self._own.address
        own, nodes = idle.hand_over() if idle and is_same_peer else (None, None)
        if own is not None:
            self._own.adopt(own)
        try:
            await self._own.connect()
        except BaseException:
            if nodes is not None:
                await nodes.close()
            raise
        if nodes is not None:  # only now are the own peer's keys and its gateway known
            await self._peers.adopt(nodes)

    def publish(
        self,
        id: ModelId,
        model: Model,
        readers: Collection[int],
        replaces: Collection[ModelId] = (),
        *,
        keep: bool = False,
    ) -> None:
        """Send ``model`` to the own peer and wait for the acknowledgement."""
        self.publish_all([Publication(id, model, readers, replaces)], keep=keep)

    def publish_all(self, publications: Sequence[Publication], *, keep: bool = False) -> None:
        """Send the models to the own peer together, and wait for the acknowledgement."""

        async def send() -> None:
            begins = self._upcoming if self._upcoming > self._own.begun else 0
            sizes = await self._own.publish(publications, keep, begins)
            self.context = self._own.context
            for one, nbytes in zip(publications, sizes, strict=True):
                if one.id.kind != Kind.STATE:
                    self._bytes_published += nbytes
            # The peer frees a message that is not kept when it has been read, also by this node.
            for id, message, *_ in publications if self._spares and keep else ():
                self._published.add(id, message)

        self._loop.run(send)

    def fetch_each(
        self,
        wants: Sequence[ModelId],
        timeouts: FetchTimeouts,
        oldest: int = 0,
        into: Destinations = NO_DESTINATIONS,
    ) -> Generator[Model | Missing, None, None]:
        """Fetch all ``wants`` concurrently and yield the answers in their order.

        No reference to a model stays here after it was yielded, so the reader decides when its
        memory is freed.
        """
        with self._loop.in_use() as thread:
            window, loop = ReceiveWindow(), thread.loop
            wanted = (
                RequestedModel(id, oldest, window, position, into.get(id, {}))
                for position, id in enumerate(wants)
            )
            fetches = deque(
                asyncio.run_coroutine_threadsafe(self._fetch(one, timeouts), loop) for one in wanted
            )
            del into  # or the first model would stay in memory until the last has arrived
            try:
                for position in range(len(wants)):
                    # If the wait is interrupted, the fetch is cancelled below.
                    while not wait([fetches[0]], LONG_WAIT_S).done:
                        self._check_needed(wants[position])
                        self._missing.note_failed(self._failed())
                        self._follow_pause()
                    self._follow_pause()
                    yield fetches.popleft().result()
                    if window.release(position):
                        loop.call_soon_threadsafe(window.notify)
            finally:
                for unread in fetches:
                    unread.cancel()

    async def _fetch(self, wanted: RequestedModel, timeouts: FetchTimeouts) -> Model | Missing:
        if (message := self._published.take(wanted.id)) is not None:
            return message
        # Shorter waits are part of every round and not worth a call.
        after_s = min(LONG_WAIT_S, max(SHORT_WAIT_S, timeouts.ceiling_s / 5))
        with self._own.waiting(after_s):
            return await (self._pausing or self._peers).fetch(wanted, timeouts)

    def _follow_pause(self) -> None:
        """Tell the caller of a pause, and stop waiting for the nodes that it names."""
        if self._pausing and (given_up := self._pausing.tell_caller()):
            self.report_missing(dict.fromkeys(given_up, "the ServerApp goes on without it"))

    def begin(self, round: int) -> None:
        """Announce a round to the own peer; round 0 only asks for the end of the segment."""

        async def announce() -> None:  # in the loop, so that no thread brings back an older context
            await self._own.begin(round)
            self.context = self._own.context

        if round:
            self._published.close()  # the training needs the memory
        is_announced = 0 < round <= self._own.begun
        if self._may_end_early and not is_announced:
            self._loop.run(announce)

    def begin_soon(self, round: int) -> None:
        """Let the next publication announce a round."""
        if self._may_end_early:
            self._upcoming = round

    @property
    def _may_end_early(self) -> bool:
        """True if a ServerApp can shorten the segment, which always keeps its first round."""
        context = self.context
        return bool(context.segment and context.members.server) and context.first < context.last

    def _check_needed(self, id: ModelId) -> None:
        """Raise ``SegmentEnded`` if ``id`` is for a training after an early end of the segment."""
        with suppress(PeerError):  # the next publish reports a problem with the own peer
            self.begin(0)
        needed_in = id.round if id.kind in SUM_KINDS else id.round + 1
        ends_early = self.context.last < self._planned_last
        if ends_early and needed_in > self.context.last:
            raise SegmentEnded

    def report_missing(self, missing: Mapping[int, str]) -> None:
        """Report missing nodes to the own peer."""

        async def report() -> None:
            if new := self._missing.add(missing):
                await self._own.call(lambda peer: peer.report_missing(self.context, new))

        self._loop.run(report)

    def probe(self, nodes: Collection[int]) -> list[Unreachable]:
        """Probe all ``nodes`` concurrently; later fetches do not wait for those that fail."""

        async def probe() -> list[Unreachable]:
            found = await (self._pausing or self._peers).probe(nodes, self._return_s)
            reasons = {one.holder: f"not reached from here, {one.why}" for one in found}
            self._missing.add(reasons, only_here=True)
            return found

        with self._loop.in_use() as thread:
            probing = asyncio.run_coroutine_threadsafe(probe(), thread.loop)
            try:
                while not wait([probing], LONG_WAIT_S).done:
                    self._missing.note_failed(self._failed())
                    self._follow_pause()
                self._follow_pause()
                return probing.result()
            finally:
                probing.cancel()

    @property
    def is_replaceable(self) -> bool:
        """True if it is open and idle, and a new client with its context would know as much."""
        is_as_planned = self.context.last == self._planned_last
        has_learned = self._missing.reasons.keys() - self.context.known.keys()
        return not self._loop.is_closed and self._loop.is_idle and is_as_planned and not has_learned

    @property
    def known_missing(self) -> Mapping[int, str]:
        """Node -> reason: the missing nodes, as found by this client or reported by other peers."""
        return dict(self._missing.reasons)

    @property
    def traffic(self) -> Traffic:
        """Transfer counters up to now."""
        fetched = self._fetches.meter.total()
        indirect = tuple(self._peers.routes.indirect)
        is_relayed = dict(self._fetches.meter.is_relayed) if self.context.relays else {}
        return replace(
            fetched, bytes_published=self._bytes_published, indirect=indirect, is_relayed=is_relayed
        )

    def close(self, failure: str | None = None) -> None:
        """Detach from the own peer and give up all connections; further calls do nothing."""
        if self._loop.is_closed:
            return
        # Closing the channels is what ends the fetches of other threads.
        if self._spares is None or failure is not None or not self._loop.is_idle:
            self._loop.close(partial(self._disconnect, failure, for_good=True))
            return
        idle = _IdleConnections(self._own.address)

        async def hand_over() -> None:
            own = await self._own.hand_over(None, for_good=True)
            idle.keep(own, await self._peers.hand_over())

        try:
            self._loop.close(hand_over)
        finally:
            suspend_during_forks(idle.loop)
            self._spares.put(idle)
            self._spares.put(self._published)

    async def _disconnect(self, failure: str | None = None, *, for_good: bool = False) -> None:
        await self._own.disconnect(failure, for_good=for_good)
        await self._peers.disconnect()

    def _on_registered(self, registration: Registration) -> None:
        """Take over what the own peer has said about itself and about missing nodes."""
        self.info = registration.info
        self._missing.add(registration.known_missing)

    def _pass_on(self, missing: Mapping[int, str], found: Collection[int]) -> None:
        """Tell the own peer what was learned from others about missing nodes."""
        self._own.notify(lambda peer: peer.report_missing(self.context, missing, found))
