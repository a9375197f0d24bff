"""The peer client over gRPC: connects to the own peer on a local address, and to other peers.

Callers use it from ordinary threads. All network code runs as tasks of one event loop, which the
clients of a process share. Two things shape this module:

- The own peer may restart at any time. Then the client registers and attaches again.
- Training code may fork, for example to load data. gRPC does not survive a fork, so the client
  disconnects before it and reconnects after it.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from ...arrays.models import Model
from ...errors import PeerError, PeerUnreachable, one_line
from ...reachability import Unreachable
from .. import wire as frames
from ..event_loop import LoopThread, suspend_during_forks
from ..types import (
    FetchTimeouts,
    Kind,
    Missing,
    ModelId,
    PeerInfo,
    RunContext,
    SegmentEnded,
    Traffic,
    Unregistered,
)
from .channels import Target, check_own_peer, open_channel, open_node_channel, target_of
from .fetch import Fetch, FetchState
from .interface import PeerClient
from .local_peer import CLOSE_S, LocalPeerClient
from .missing import MissingNodes
from .probe import PROBE_S, Prober, with_proxy_note
from .receive import ReceiveWindow
from .redial import RedialingChannel
from .routes import DIAGNOSE_S, DIRECT_S, RECONNECT_S, Routes

T = TypeVar("T")
LONG_WAIT_S = 1.0
"""A wait of this length is announced to the own peer."""


def describe_peer(local: str, timeout_s: float) -> PeerInfo:
    """Return the self-description of the peer at ``local``; raises ``PeerUnreachable``."""
    return _ask_once(local, timeout_s, LocalPeerClient.describe)


def why_no_relay(local: str, tickets: Collection[bytes], timeout_s: float = 10.0) -> str:
    """Return why no relay of ``tickets`` admits the peer at ``local``, or "" if one does."""
    return _ask_once(local, timeout_s, lambda own: own.try_relays(tickets, DIAGNOSE_S))


def _ask_once(local: str, timeout_s: float, call: Callable[[LocalPeerClient], Awaitable[T]]) -> T:
    async def ask() -> T:
        async with open_channel(local) as channel:
            return await call(LocalPeerClient(channel, local, timeout_s))

    loop = LoopThread.acquire()
    try:
        return loop.run(ask())
    finally:
        loop.release()


def _is_silence(answer: Model | Missing) -> bool:
    return isinstance(answer, Missing) and answer.kind in ("silent", "unreachable")


class GrpcPeerClient(PeerClient):
    """A peer client over gRPC; see :class:`.connect.PeerClient`.

    Its methods block the calling thread while the shared event loop does the work. All state that
    is not about forks belongs to the loop, so it needs no locks.
    """

    def __init__(
        self, local: str, context: RunContext, *, timeout_s: float, return_s: float
    ) -> None:
        self.context = context
        self._local, self._timeout_s, self._return_s = local, timeout_s, return_s
        self._own: LocalPeerClient | None = None  # None until connected
        self._lost_at: float | None = None  # since when the own peer has been unavailable
        self._connecting = asyncio.Lock()
        self._channels: dict[Target | None, RedialingChannel] = {}  # None: to the own peer
        self._missing = MissingNodes(context, self._pass_on)
        self._fetches = FetchState(context, self._missing)
        self._routes = Routes(
            context,
            self._probe_peer,
            self._diagnose,
            lambda test: self._start(test, self._watching),
        )
        self._bytes_published = 0
        self._long_waits = 0
        self._ends_early = False
        # The loop keeps only weak references to tasks: without these sets they could vanish.
        # Disconnecting waits for the first, and cancels the second, which run until something ends.
        self._background: set[asyncio.Task[None]] = set()
        self._watching: set[asyncio.Task[None]] = set()
        # Guards the rest: a fork must not suspend the client while another thread calls it.
        self._use_lock = threading.Lock()
        self._closed = False
        self._loop: LoopThread | None = LoopThread.acquire()  # None while suspended
        self._calls = 0
        try:
            with self._in_use() as thread:
                thread.run(self._own_peer())
        except BaseException:
            self.close()
            raise
        suspend_during_forks(self)

    def publish(
        self, id: ModelId, model: Model, readers: Collection[int], *, keep: bool = False
    ) -> None:
        """Send ``model`` to the own peer and wait for the acknowledgement."""

        async def send(own: LocalPeerClient) -> None:
            present = set(readers) - self.context.unread_by
            nbytes = await own.publish(self.context, id, model, present, keep)
            self._bytes_published += nbytes

        with self._in_use() as thread:
            thread.run(self._call_own(send))

    def fetch_each(
        self, wants: Sequence[ModelId], timeouts: FetchTimeouts, oldest: int = 0
    ) -> Iterator[Model | Missing]:
        """Fetch all ``wants`` concurrently and yield the answers in their order.

        No reference to a model stays here after it was yielded, so the reader decides when its
        memory is freed.
        """
        with self._in_use() as thread:
            window, loop = ReceiveWindow(), thread.loop
            fetches = deque(
                asyncio.run_coroutine_threadsafe(
                    self._fetch(id, timeouts, window, position, oldest), loop
                )
                for position, id in enumerate(wants)
            )
            try:
                for position in range(len(wants)):
                    # If the wait is interrupted, the fetch is cancelled below.
                    while not wait([fetches[0]], LONG_WAIT_S).done:
                        self._check_needed(wants[position])
                    yield fetches.popleft().result()
                    if window.release(position):
                        loop.call_soon_threadsafe(window.notify)
            finally:
                for unread in fetches:
                    unread.cancel()

    def begin(self, round: int) -> None:
        """Announce a round to the own peer; round 0 only asks for the end of the segment."""
        if self.context.segment and self.context.members.server:
            with self._in_use() as thread:
                last = thread.run(self._call_own(lambda own: own.begin(self.context, round)))
            if 0 < last < self.context.last:
                self.context, self._ends_early = replace(self.context, last=last), True

    def _check_needed(self, id: ModelId) -> None:
        """Raise ``SegmentEnded`` if ``id`` is for a training after an early end of the segment."""
        with suppress(PeerError):  # the next publish reports a problem with the own peer
            self.begin(0)
        needed_in = id.round if id.kind == Kind.AVERAGE else id.round + 1
        if self._ends_early and needed_in > self.context.last:
            raise SegmentEnded

    def report_missing(self, missing: Mapping[int, str]) -> None:
        """Report missing nodes to the own peer."""

        async def report() -> None:
            if new := self._missing.add(missing):
                await self._call_own(lambda own: own.report_missing(self.context, new))

        with self._in_use() as thread:
            thread.run(report())

    def probe(self, nodes: Collection[int]) -> list[Unreachable]:
        """Probe all ``nodes`` concurrently."""
        with self._in_use() as thread:
            return thread.run(self._probe(nodes))

    @property
    def known_missing(self) -> Mapping[int, str]:
        """Node -> reason: the missing nodes, as found by this client or reported by other peers."""
        return dict(self._missing.reasons)

    @property
    def traffic(self) -> Traffic:
        """Transfer counters up to now."""
        done = self._fetches
        relayed = dict(done.relayed)
        return Traffic(
            done.bytes_fetched,
            self._bytes_published,
            done.num_fetched,
            sum(relayed.values()),
            dict(done.links),
            done.waited_s,
            relayed,
            tuple(self._routes.indirect),
        )

    def free_buffers(self) -> None:
        """Free the memory that is kept for the next models."""
        self._fetches.buffers.clear()

    def close(self, failure: str | None = None) -> None:
        """Detach from the own peer and close all connections; further calls do nothing."""
        if self._closed:  # also in a forked child, where another thread may have held the lock
            return
        with self._use_lock:
            self._closed = True
            self._fetches.buffers.close()
            self._shut_down(failure)

    @contextmanager
    def _in_use(self) -> Iterator[LoopThread]:
        """Yield the event loop and keep :meth:`suspend` from releasing it during the call."""
        if self._closed:
            raise PeerError("this peer client is closed; open another one with connect()")
        with self._use_lock:
            self._calls += 1
            if self._loop is None:
                self._loop = LoopThread.acquire()
            loop = self._loop
        try:
            yield loop
        finally:
            with self._use_lock:
                self._calls -= 1

    # ----- around a fork

    def suspend(self) -> None:
        """Disconnect before a fork, unless another thread is in the middle of a call."""
        with self._use_lock:
            if not self._closed and self._calls == 0:
                self._shut_down(None)

    def resume(self) -> None:
        """Reconnect in the parent process, in the background: the forking thread does not wait."""
        with self._use_lock:
            if not self._closed and self._loop is None:
                self._loop = LoopThread.acquire()
                self._loop.loop.call_soon_threadsafe(self._notify_own)

    def abandon(self) -> None:
        """Close the copy in the child process without telling the peer, which serves the parent."""
        self._closed = True

    def _shut_down(self, failure: str | None) -> None:
        """Detach, drop everything that belongs to gRPC, and release the event loop.

        The thread of ``grpc.aio`` ends only when its last object is gone. It must not run during a
        fork.
        """
        loop, self._loop = self._loop, None
        if loop is None:
            return
        try:
            with suppress(TimeoutError):
                loop.run(self._close_connections(failure), 3 * CLOSE_S)
        finally:
            loop.release()

    async def _close_connections(self, failure: str | None) -> None:
        if self._background:
            _, late = await asyncio.wait(self._background, timeout=CLOSE_S)
            for task in late:
                task.cancel()
        for task in (watching := list(self._watching)):
            task.cancel()
        await asyncio.gather(*watching, return_exceptions=True)  # they hold objects of gRPC
        if self._own is not None:
            await self._own.detach(failure)  # this also ends a wait that was announced
        for channel in self._channels.values():
            await channel.close()
        self._channels.clear()
        # A lock belongs to the loop that used it; after a fork there is a new loop.
        self._connecting, self._own = asyncio.Lock(), None

    # ----- the own peer

    async def _own_peer(self, failed: LocalPeerClient | None = None) -> LocalPeerClient:
        """Return the own peer, connected; ``failed`` is a connection that does not work any more.

        Concurrent callers share one connection. If several of them notice that it has failed, the
        first one reconnects for all.
        """
        async with self._connecting:
            if self._own is not None and self._own is not failed:
                return self._own
            within_s = None
            if failed is not None:
                # The time for a restart counts from the first failure, not from each attempt.
                now = time.monotonic()
                self._lost_at = self._lost_at or now
                within_s = max(0.0, self._lost_at + self._return_s - now)
            own = LocalPeerClient(self._channel(None).line.channel, self._local, self._timeout_s)
            reply = await own.open(self.context, within_s)
            self.info = frames.from_description(reply.peer)
            check_own_peer(self.info, self.context)
            self._fetches.tls = self.info.tls_files
            self._fetches.max_bytes = self.context.max_bytes or reply.max_bytes
            self._missing.add(reply.known_missing)
            try:
                await own.attach(self.context)
            except (PeerUnreachable, Unregistered):  # it was restarted since it was opened
                reply = await own.open(self.context, self._return_s)
                await own.attach(self.context)
            self._routes.gateway = reply.gateway
            self._start(self._reattach_after(own.ended), self._watching)
            self._own, self._lost_at = own, None
            if failed is not None:
                failed.abandon()
            return own

    async def _reattach_after(self, ended: asyncio.Event) -> None:
        """Attach again when the own peer was restarted.

        Otherwise the peer would tell other nodes that this client is not at work. This waits for an
        event and not for the stream itself, since a reference to the stream would keep gRPC alive
        during a fork.
        """
        await ended.wait()
        if self._own is not None and self._own.ended is ended:
            with suppress(PeerError):  # the next publish reports a problem with the own peer
                await self._own_peer(self._own)

    async def _call_own(self, call: Callable[[LocalPeerClient], Awaitable[T]]) -> T:
        """Call the own peer, and once more if it was restarted."""
        own = self._own or await self._own_peer()
        try:
            return await call(own)
        except (PeerUnreachable, Unregistered):
            return await call(await self._own_peer(own))

    def _notify_own(self, call: Callable[[LocalPeerClient], Awaitable[None]] | None = None) -> None:
        """Connect to the own peer and call it in the background; disconnecting waits for that."""

        async def notify() -> None:
            with suppress(PeerError):  # the next publish reports a problem with the own peer
                own = await self._own_peer()
                if call is not None:
                    await call(own)

        self._start(notify(), self._background)

    def _pass_on(self, missing: Mapping[int, str], found: Collection[int]) -> None:
        """Tell the own peer what was learned from others about missing nodes."""
        self._notify_own(lambda own: own.report_missing(self.context, missing, found))

    def _start(
        self, call: Coroutine[Any, Any, None], tasks: set[asyncio.Task[None]]
    ) -> asyncio.Task[None]:
        """Run ``call`` as a task that is in ``tasks`` until it ends."""
        task = asyncio.ensure_future(call)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return task

    # ----- the peers of other nodes

    async def _announce_wait(self, ended: asyncio.Event) -> None:
        """Tell the own peer that this client waits, until ``ended`` is set.

        The peer passes it on to the nodes that wait for this one. They would otherwise count the
        time against it and take it for late.
        """
        if self._closed:
            return
        self._long_waits += 1
        try:
            if self._long_waits == 1:
                await self._set_waiting(True)
            await ended.wait()
        finally:
            self._long_waits -= 1
        if self._long_waits == 0:
            await self._set_waiting(False)

    async def _set_waiting(self, waiting: bool) -> None:
        with suppress(PeerError):  # the next publish reports a problem with the own peer
            await (await self._own_peer()).set_waiting(waiting)

    async def _fetch(
        self,
        id: ModelId,
        timeouts: FetchTimeouts,
        window: ReceiveWindow,
        position: int,
        oldest: int,
    ) -> Model | Missing:
        """Fetch a model from its holder's peer, or through the peer that relays its models."""
        ended = asyncio.Event()
        # Shorter waits are part of every round and not worth a call.
        timer = asyncio.get_running_loop().call_later(
            min(LONG_WAIT_S, timeouts.ceiling_s / 5),
            lambda: self._start(self._announce_wait(ended), self._watching),
        )
        try:
            while True:
                is_asked = not (self.context.is_own(id) or id.node in self.context.cut)
                tunnel = await self._routes.target(id.node) if is_asked else None
                if tunnel is None or not tunnel.gateway:
                    answer = await self._fetch_by(None, id, timeouts, window, position, oldest)
                    if tunnel and _is_silence(answer) and await self._routes.fall_back(id.node):
                        continue
                    return answer
                patient = replace(timeouts, silence_s=timeouts.silence_s + RECONNECT_S)
                answer = await self._fetch_by(tunnel, id, patient, window, position, oldest)
                if not (isinstance(answer, Missing) and self._routes.has_changed(tunnel, id.node)):
                    return answer
        finally:
            timer.cancel()
            ended.set()

    async def _fetch_by(
        self,
        tunnel: Target | None,
        id: ModelId,
        timeouts: FetchTimeouts,
        window: ReceiveWindow,
        position: int,
        oldest: int,
    ) -> Model | Missing:
        """Fetch a model on one way: through ``tunnel``, or without one."""
        target, relay = None, None
        if not self.context.is_own(id):
            target, relay = (
                tunnel or target_of(self.context, id.node),
                self.context.relay_to(id.node),
            )
        deadline = self._missing.deadline_of(id, target.label if target else self._local, timeouts)
        if id.node in self.context.cut:
            return deadline.already_missing(self.context.cut[id.node])
        called = target if relay is None else target_of(self.context, relay)
        try:
            channel = self._channel(called)
        except PeerError as error:
            return deadline.missing("refused", f"is not asked: {error}")
        try:
            fetch = Fetch(self._fetches, channel, deadline, window, position, oldest, called)
            answer = await fetch.run()
        except Exception as error:
            # Whatever another machine sends, this node must not fail for it.
            answer = deadline.missing("damaged", f"caused an error here: {one_line(error)}")
        if isinstance(answer, Missing):
            self._missing.waited_in_vain(id, time.monotonic() - deadline.began)
            is_silent = tunnel is not None and _is_silence(answer)
            if is_silent and (reason := await self._diagnose(id.node, DIRECT_S)):
                return replace(answer, reason=f"{answer.reason}; {reason}")
        return answer

    async def _diagnose(self, node: int, timeout_s: float) -> str:
        """Return why no relay leads to ``node``, or "" if one does."""
        try:
            return await (await self._own_peer()).diagnose(self.context, node, timeout_s)
        except PeerError as error:  # it is restarting, and the client attaches again by itself
            return one_line(error)

    async def _probe_peer(self, target: Target, node: int) -> Unreachable | None:
        try:
            prober = Prober(self.context, self.info.tls_files, PROBE_S, target)
            for _ in range(2):  # once more if the connection was dead, and another one works
                with self._channel(target).use(PROBE_S) as line:
                    failed = await prober.probe(line.channel, node)
                    if failed is None:
                        line.hear()
                if failed is None or not line.is_replaced:
                    break
            return failed
        except Exception as error:  # nothing that another node says may end this client's work
            return Unreachable(self.context.node, node, target.address, "failed", one_line(error))

    async def _probe(self, nodes: Collection[int]) -> list[Unreachable]:
        await self._own_peer()  # it provides the TLS files
        probes = (self._routes.probe(node, self._return_s) for node in nodes)
        found = [with_proxy_note(one) for one in await asyncio.gather(*probes) if one is not None]
        reasons = {one.holder: f"not reached from here, {one.why}" for one in found}
        self._missing.add(reasons, only_here=True)
        return found

    def _channel(self, target: Target | None) -> RedialingChannel:
        if target not in self._channels:
            # The own peer listens on a local address, where it does not use TLS.
            if target is None:
                dial = partial(open_channel, self._local)
            else:
                dial = partial(open_node_channel, target, self.info.tls_files)
            self._channels[target] = RedialingChannel(dial, redials=target is not None)
        return self._channels[target]
