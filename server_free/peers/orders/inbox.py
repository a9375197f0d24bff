"""The client's end of a lease's control channel, which receives orders and sends reports.

The client keeps a streaming gRPC call, a *visit*, open to its local peer, which forwards encrypted
frames to and from the ServerApp. A large order may arrive in *stripes*, through several temporary
inboxes.
"""

from __future__ import annotations

import asyncio
import math
import secrets
import threading
import time
from collections import deque
from contextlib import suppress
from functools import partial
from typing import Any, Self

import grpc

from flwr_gossip.server_free.errors import PeerError, PeerUnreachable, WireError, one_line
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.client.channels import open_channel
from flwr_gossip.server_free.peers.client.local_calls import CLOSE_S, RETRY_S, own_peer_error
from flwr_gossip.server_free.peers.event_loop import ForkSafeLoop, Tasks, suspend_during_forks
from flwr_gossip.server_free.peers.peer_pb2_grpc import DesksStub
from flwr_gossip.server_free.peers.tunnel.connection import race

from .invitation import Invitation
from .stream import Content, Stream, StreamMessage
from .stripes import decode_stripes

_SWEEP_S = 0.1
"""The interval for polling the stripes other than the first missing one."""

_MAX_NOTICES = 256

_HANG_UP_S = 3.0
"""If the ServerApp's call ends this soon after a heartbeat, the ServerApp has closed it.

Any later, the call may have timed out.
"""


class LeaseEnded(PeerError):
    """The ServerApp sends no more orders to this inbox."""


class OrderInbox:
    """A blocking queue of orders. One thread takes the orders; any thread may report or fork.

    Parameters
    ----------
    local : str
        The address of the local peer, which need not know the run.
    invitation : bytes
        The result of :meth:`.connections.OrderConnections.invite`.
    timeout_s, return_s : float (default: 10.0)
        How long the peer may take to answer at first, and to return after a restart.

    Attributes
    ----------
    is_hung_up : bool
        True if the ServerApp has closed its connection, as it does when it is killed.
    deserted_s : float
        How long the ServerApp has stayed away since, although the local peer could be called.
    ended_at : float
        The monotonic time at which the ServerApp ended the lease, or infinity.

    Raises
    ------
    PeerError
        If the invitation is invalid or used, or the local peer does not answer.
    """

    def __init__(
        self, local: str, invitation: bytes, *, timeout_s: float = 10.0, return_s: float = 10.0
    ) -> None:
        self._local = local
        self._invitation = Invitation.decode(invitation)
        self._return_s = return_s
        self._stream = Stream(self._invitation.key, self._invitation.max_bytes, gives_orders=False)
        self._changed = threading.Condition()  # guards the next eleven fields
        self._orders: deque[StreamMessage] = deque()
        self._error: PeerError | None = None  # raised after the last order
        self._is_open: bool = False
        self._is_called = False
        self._last_seen_at = time.monotonic()
        self.is_hung_up = False
        self.deserted_s = 0.0
        self._deserted_at = math.inf
        self.ended_at = math.inf
        self._dismissed = 0
        self._notices: deque[StreamMessage] = deque(maxlen=_MAX_NOTICES)
        self._striped: _StripedOrder | None = None  # belongs to the thread that takes the orders
        # The rest belongs to the loop.
        self._id = secrets.token_bytes(16)
        self._visits = 0
        self._channel: Any = None
        self._tasks = Tasks()
        self._loop = ForkSafeLoop(self._leave, partial(self._connect, return_s), 2 * CLOSE_S)
        try:
            with self._loop.in_use() as thread, self._changed:
                thread.loop.call_soon_threadsafe(self._connect, timeout_s)
                self._changed.wait_for(lambda: self._is_open or self._error)
                if not self._is_open:
                    self._next_message(0.0)  # raises the error
        except BaseException:
            self._loop.close(partial(self._leave, for_good=True))
            raise
        suspend_during_forks(self._loop)

    @property
    def silent_s(self) -> float:
        """Seconds since the ServerApp was last heard, or else since the inbox was opened."""
        striped = self._striped
        inboxes = [self, *striped.inboxes] if striped else [self]
        return time.monotonic() - max(inbox._last_seen_at for inbox in inboxes)

    def notices(self, number: int) -> list[bytes]:
        """Return the ServerApp's notices about order ``number``, oldest first."""
        with self._changed:
            return [notice.data for notice in self._notices if notice.number == number]

    def is_dismissed(self, number: int) -> bool:
        """Return whether the ServerApp has stopped waiting for the final report on an order."""
        return number <= self._dismissed

    @property
    def is_delivered(self) -> bool:
        """True if the ServerApp has all reports so far."""
        return self._stream.is_delivered

    def wait_for_call(self, timeout_s: float) -> bool:
        """Return whether the ServerApp has reached this inbox, or does so in time."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_called or self._error, timeout_s)
            return self._is_called

    def next(self, timeout_s: float | None = None) -> tuple[int, bytes] | None:
        """Return the number and the content of the next order, or None after the timeout.

        Raises ``LeaseEnded`` after the last order, and ``PeerUnreachable`` if the peer is gone.
        """
        if self._striped is None:
            order = self._next_message(timeout_s)
            if order is None:
                return None
            if order.content != Content.STRIPED:
                return order.number, order.data
            self._striped = _StripedOrder(order, self._local, self._return_s)
        assembled = self._striped.take(timeout_s)
        if assembled is not None:
            self._last_seen_at = time.monotonic()
            self._striped = None
        return assembled

    def report(self, number: int, data: bytes, is_final: bool = True) -> None:
        """Queue a report on an order. An interim one with ``number`` 0 belongs to no order."""
        if self._loop.is_closed:
            raise PeerError("this inbox is closed")
        self._stream.put(
            StreamMessage(Content.FINAL if is_final else Content.INTERIM, number, data)
        )

    def close(self, timeout_s: float = 30.0) -> bool:
        """Leave the inbox, and return whether the ServerApp has all reports.

        Waits for their delivery until no chunk has been acknowledged for ``timeout_s``.
        """
        stream = self._stream
        if self._loop.is_closed:  # also in a forked child
            return False
        try:
            with self._changed:
                is_complete = stream.is_delivered
                if not self._error:
                    stream.put(StreamMessage(Content.END))
                while self._is_called and not (stream.is_delivered or self._error):
                    has_progressed = partial(self._has_progressed, stream.acknowledged)
                    if not self._changed.wait_for(has_progressed, timeout_s):
                        break
                return is_complete or stream.is_delivered
        finally:
            self._loop.close(partial(self._leave, for_good=True))
            self._fail(PeerError("this inbox is closed"))
            if self._striped:
                self._striped.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _next_message(self, timeout_s: float | None) -> StreamMessage | None:
        with self._changed:
            self._changed.wait_for(lambda: self._orders or self._error, timeout_s)
            if self._orders:
                order = self._orders.popleft()
                self._stream.release(order)
                return order
            if self._error:
                raise self._error
            return None

    def _has_progressed(self, acknowledged: int) -> bool:
        return self._stream.acknowledged > acknowledged or self._error is not None

    def _fail(self, error: PeerError) -> None:
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()

    def _connect(self, within_s: float) -> None:
        self._channel = open_channel(self._local)
        self._tasks.start(self._stay_connected(within_s))

    async def _stay_connected(self, within_s: float) -> None:
        """Keep a call to the peer open, and reopen the inbox if the peer was restarted."""
        deadline = time.monotonic() + within_s
        with suppress(asyncio.CancelledError):  # its traceback would keep gRPC alive during a fork
            while True:
                call = DesksStub(self._channel).Sit()
                answered = asyncio.Event()
                error: PeerError = own_peer_error(self._local, "it has ended the call")
                try:
                    watchdog = _expire(answered, max(RETRY_S, deadline - time.monotonic()))
                    await race(self._write(call), self._read(call, answered), watchdog)
                except TimeoutError:
                    error = own_peer_error(self._local, f"no answer for {within_s:g} s")
                except grpc.aio.AioRpcError as failure:
                    error = own_peer_error(self._local, failure)
                except Exception as failure:  # nobody awaits this task
                    error = WireError(f"the orders cannot be read: {one_line(failure)}")
                finally:
                    call.cancel()
                if answered.is_set():
                    within_s = self._return_s
                    deadline = time.monotonic() + within_s
                if not isinstance(error, PeerUnreachable) or time.monotonic() > deadline:
                    return self._fail(error)
                await asyncio.sleep(RETRY_S)

    async def _write(self, call: Any) -> None:
        self._visits += 1
        invitation = self._invitation
        visit = pb.DeskVisit(
            desk=invitation.desk,
            client=self._id,
            number=self._visits,
            server=invitation.server,
            tickets=invitation.tickets,
        )
        await self._stream.write_to(call, pb.Envelope(visit=visit))

    async def _read(self, call: Any, answered: asyncio.Event) -> None:
        while True:
            envelope = await call.read()
            if envelope is grpc.aio.EOF:
                return
            answered.set()
            if envelope.notice == pb.JOINED:
                self._stream.rewind()
            accepted = self._stream.accept(envelope.sealed)
            with self._changed:
                self._is_open = True
                if accepted:
                    self._dispatch(accepted.message)
                elif envelope.notice == pb.LEFT:
                    self.is_hung_up |= time.monotonic() - self._last_seen_at < _HANG_UP_S
                self._count_desertion(self.is_hung_up and envelope.notice == pb.CRASHED)
                self._changed.notify_all()

    def _count_desertion(self, is_deserted: bool) -> None:
        # Only the peer's heartbeats advance this time, so it is never out of date after a stall.
        now = time.monotonic()
        self._deserted_at = min(self._deserted_at, now) if is_deserted else math.inf
        self.deserted_s = max(0.0, now - self._deserted_at)

    def _dispatch(self, message: StreamMessage | None) -> None:
        self._is_called = True
        self.is_hung_up = False
        self._last_seen_at = time.monotonic()
        if message and message.content == Content.END:
            self.ended_at = self._last_seen_at
            self._fail(LeaseEnded("the ServerApp has ended the lease"))
        elif message and message.content == Content.DISMISSAL:
            self._dismissed = message.number
            self._stream.release(message)
        elif message and message.content == Content.INTERIM:
            self._notices.append(message)
            self._stream.release(message)
        elif message:
            self._orders.append(message)

    async def _leave(self, for_good: bool = False) -> None:
        """Tell the peer that this is no crash, and release all gRPC objects."""
        channel = self._channel
        if channel is None:
            return
        # Another visit may be about to begin, and its end must not count as a crash either. So the
        # request covers its number, which is skipped below.
        request = pb.LeaveRequest(
            desk=self._invitation.desk, client=self._id, visit=self._visits + 1, for_good=for_good
        )
        with suppress(grpc.aio.AioRpcError):
            await DesksStub(channel).Leave(request, timeout=CLOSE_S)
        await self._tasks.cancel()
        self._visits += 1
        self._channel = None
        await channel.close()


class _StripedOrder:
    """The inboxes at which the stripes of one order arrive, all at the same time."""

    def __init__(self, order: StreamMessage, local: str, return_s: float) -> None:
        self._number = order.number
        self._stripes: dict[OrderInbox, bytes] = {}
        self.inboxes: list[OrderInbox] = []
        try:
            for invitation in decode_stripes(order.data):
                self.inboxes.append(
                    OrderInbox(local, invitation, timeout_s=return_s, return_s=return_s)
                )
        except BaseException:
            self.close()
            raise

    def take(self, timeout_s: float | None) -> tuple[int, bytes] | None:
        """Return the whole order, or None if it is not complete in time."""
        deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
        while True:
            missing = [inbox for inbox in self.inboxes if inbox not in self._stripes]
            if not missing:
                return self._number, b"".join(self._stripes[inbox] for inbox in self.inboxes)
            # Poll all stripes: if a proxy limits connections, the first may wait for the others.
            wait_s = min(_SWEEP_S, deadline - time.monotonic())
            for inbox in missing:
                stripe = inbox._next_message(wait_s if inbox is missing[0] else 0.0)
                if stripe is not None:
                    self._stripes[inbox] = stripe.data
                    inbox.close(0.0)  # its peer tells the ServerApp
            if time.monotonic() >= deadline and len(self._stripes) < len(self.inboxes):
                return None

    def close(self) -> None:
        """Leave all inboxes."""
        for inbox in self.inboxes:
            inbox.close(0.0)


async def _expire(answered: asyncio.Event, within_s: float) -> None:
    """Raise ``TimeoutError`` unless the event is set in time; never return."""
    await asyncio.wait_for(answered.wait(), within_s)
    await asyncio.Future()
