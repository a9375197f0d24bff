"""The peer's side of a lease's control channel: a proxy between the ServerApp and a local client.

The client opens an *inbox* with ``Sit``, and the ServerApp connects to it with ``Call``. The peer
cannot decrypt their frames, and buffers only a few. It drops frames for a disconnected end: both
ends are notified when they are joined again, and then retransmit.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import grpc

from flwr_gossip.server_free.errors import MailboxFull, PeerError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.peers.event_loop import Tasks
from flwr_gossip.server_free.peers.own_keys import has_signed, name_of
from flwr_gossip.server_free.peers.peer_pb2_grpc import DesksServicer, OrdersServicer
from flwr_gossip.server_free.peers.server.limits import Refusal
from flwr_gossip.server_free.peers.tunnel.connection import race
from flwr_gossip.server_free.peers.tunnel.site import Site
from flwr_gossip.server_free.peers.tunnel.tickets import Ticket
from flwr_gossip.server_free.peers.types import WIRE_VERSION

from .invitation import DESK_BYTES, call_text
from .stream import HEARTBEAT_S

MAX_INBOXES = 1024
QUEUED_FRAMES = 4
"""The most frames queued for one end. Reading from the other end then blocks."""
FORK_S = 60.0
"""A client that has left for a fork counts as crashed unless it is back by then."""
LINGER_S = 30.0
"""How long a closed inbox is remembered, for a ServerApp that is just redialling."""
RELAY_RETURN_S = 40.0
"""How long after this site the ServerApp may find its way back to a relay that was down."""


class _End:
    """One end of an inbox: the ServerApp's or the client's call, with its outgoing queue."""

    def __init__(
        self, context: Any, heartbeat: Callable[[], pb.Notice] = lambda: pb.HEARTBEAT
    ) -> None:
        self._context = context
        self._heartbeat = heartbeat
        self._frames: deque[pb.Envelope] = deque()
        self._notices: dict[pb.Notice, None] = {}  # an ordered set
        self._has_work = asyncio.Event()
        self._has_room = asyncio.Event()
        self.hung_up = asyncio.Event()

    def notify(self, notice: pb.Notice) -> None:
        """Send a notice after the frames that are queued, and after all other notices."""
        self._notices.pop(notice, None)
        self._notices[notice] = None
        self._has_work.set()

    async def enqueue(self, envelope: pb.Envelope) -> None:
        """Queue a frame, once there is room."""
        while len(self._frames) >= QUEUED_FRAMES and not self.hung_up.is_set():
            self._has_room.clear()
            await self._has_room.wait()
        self._frames.append(envelope)
        self._has_work.set()

    def hang_up(self) -> None:
        """End the call, and unblock the tasks that wait for it."""
        self.hung_up.set()
        self._has_room.set()

    async def serve(
        self, requests: AsyncIterator[pb.Envelope], other_end: Callable[[], _End | None]
    ) -> None:
        """Forward this end's frames to the other end, and write its own queue, until it ends."""

        async def read() -> None:
            async for envelope in requests:
                if receiver := other_end():
                    await receiver.enqueue(pb.Envelope(sealed=envelope.sealed))

        try:
            await race(read(), self._write(), self.hung_up.wait())
        finally:
            self.hang_up()

    async def _write(self) -> None:
        """Write frames, notices and heartbeats until the caller has gone."""
        with suppress(grpc.aio.InternalError):  # gRPC has not cancelled the handler yet
            while True:
                if not (self._frames or self._notices):
                    self._has_work.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(HEARTBEAT_S):
                            await self._has_work.wait()
                await self._context.write(self._next_envelope())

    def _next_envelope(self) -> pb.Envelope:
        if self._frames:
            self._has_room.set()
            return self._frames.popleft()
        notice = next(iter(self._notices)) if self._notices else self._heartbeat()
        self._notices.pop(notice, None)
        return pb.Envelope(notice=notice)


@dataclass(eq=False)
class _Registration:
    """The state of one inbox. ``caller`` is the ServerApp's end."""

    server: str  # the ServerApp's certificate
    client_id: bytes
    site: Site
    relay_run: str  # the name of the lease's run at the relays, if it has any
    client: _End | None = None
    caller: _End | None = None
    attempt: int = 0  # the number of the newest accepted call, against replays
    excused: int = 0  # visits (`Sit` calls) up to this number may end without a crash
    outcome: pb.Notice | None = None  # LEFT or CRASHED
    timer: asyncio.Task[None] | None = None
    lacked_relay_at: float = -math.inf

    def client_heartbeat(self) -> pb.Notice:
        """Return ``CRASHED`` while the ServerApp stays away, unless a relay may be to blame."""
        if self.caller or not self.attempt:
            return pb.HEARTBEAT
        now = time.monotonic()
        if self.site.lacks_relay(self.relay_run):
            self.lacked_relay_at = now
        return pb.HEARTBEAT if now < self.lacked_relay_at + RELAY_RETURN_S else pb.CRASHED

    def announce(self) -> None:
        """Notify the ServerApp that the client is gone, or both ends that they are joined."""
        if self.caller and self.outcome is not None:
            self.caller.notify(self.outcome)
        elif self.caller and self.client:
            self.caller.notify(pb.JOINED)
            self.client.notify(pb.JOINED)


class InboxRegistry(OrdersServicer, DesksServicer):
    """The inboxes at one peer. All methods but :meth:`certificates` belong to one event loop."""

    def __init__(self) -> None:
        self._inboxes: dict[bytes, _Registration] = {}
        self._peer_address = HostPort("127.0.0.1", 0)
        self._tasks = Tasks()
        self._is_closed = False

    def listens_at(self, address: HostPort) -> None:
        """Set the address of the peer's network server, to which tunnels lead."""
        self._peer_address = address

    def certificates(self) -> set[str]:
        """Return the certificates of the ServerApps that may call. Thread-safe."""
        return {inbox.server for inbox in list(self._inboxes.values())}

    async def Call(self, requests: AsyncIterator[pb.Envelope], context: Any) -> None:
        """Connect the ServerApp to an inbox, replacing its earlier call."""
        call = (await anext(requests)).call
        inbox = self._admit(call)
        inbox.attempt = call.attempt
        if inbox.caller:
            inbox.caller.hang_up()
        inbox.caller = end = _End(context)
        inbox.announce()
        try:
            await end.serve(requests, lambda: inbox.client)
        finally:
            if inbox.caller is end:
                inbox.caller = None
                if inbox.client:
                    inbox.client.notify(pb.LEFT)

    async def Sit(self, requests: AsyncIterator[pb.Envelope], context: Any) -> None:
        """Serve a client's inbox. If the call ends without a ``Leave``, the client has crashed."""
        visit = (await anext(requests, pb.Envelope())).visit
        inbox = await self._open(visit)
        if inbox.client:
            inbox.client.hang_up()
        inbox.client = end = _End(context, inbox.client_heartbeat)
        if inbox.timer and visit.number > inbox.excused:
            inbox.timer.cancel()
        end.notify(inbox.client_heartbeat())  # the inbox is open
        inbox.announce()
        try:
            await end.serve(requests, lambda: inbox.caller)
        finally:
            if inbox.client is end:
                inbox.client = None
                if visit.number > inbox.excused:
                    self._end(visit.desk, pb.CRASHED)

    async def Leave(self, request: pb.LeaveRequest, context: Any) -> pb.LeaveReply:
        """Let a client disconnect, permanently or during a fork."""
        inbox = self._inboxes.get(request.desk)
        if inbox and inbox.client_id == request.client and inbox.outcome is None:
            inbox.excused = request.visit
            if request.for_good:
                self._end(request.desk, pb.LEFT)
            else:
                self._set_timer(inbox, self._await_return(request.desk))
        return pb.LeaveReply()

    async def close(self) -> None:
        """Forget all inboxes. Their clients have not crashed, and may find a restarted peer."""
        self._is_closed = True
        inboxes, self._inboxes = self._inboxes, {}
        await self._tasks.cancel()
        for inbox in inboxes.values():
            await _close_inbox(inbox)

    def _admit(self, call: pb.DeskCall) -> _Registration:
        """Authenticate a ServerApp's call, and return its inbox; raises ``Refusal``."""
        if call.protocol != WIRE_VERSION:
            raise Refusal(
                grpc.StatusCode.FAILED_PRECONDITION,
                f"this peer uses protocol {WIRE_VERSION}, the caller protocol {call.protocol}; "
                "install the same version",
            )
        inbox = self._inboxes.get(call.desk)
        if inbox is None:
            raise Refusal(grpc.StatusCode.NOT_FOUND, "no client waits for these orders here")
        if not has_signed(inbox.server, call.signature, call_text(call)):
            reason = "the call is not from the ServerApp that has invited this client"
            raise Refusal(grpc.StatusCode.PERMISSION_DENIED, reason)
        if call.attempt <= inbox.attempt:
            raise Refusal(grpc.StatusCode.PERMISSION_DENIED, "the call was made before")
        return inbox

    async def _open(self, visit: pb.DeskVisit) -> _Registration:
        """Return the inbox of a local client; its first visit opens it."""
        if self._is_closed:
            raise Refusal(grpc.StatusCode.UNAVAILABLE, "the peer is stopping")
        if inbox := self._inboxes.get(visit.desk):
            if inbox.client_id != visit.client or inbox.outcome is not None:
                raise PeerError("this invitation has been used; each one opens an inbox only once")
            return inbox
        if len(visit.desk) != DESK_BYTES:
            raise ValueError(f"the name of an inbox has {len(visit.desk)} bytes, not {DESK_BYTES}")
        if sum(inbox.outcome is None for inbox in self._inboxes.values()) >= MAX_INBOXES:
            raise MailboxFull(f"{MAX_INBOXES} clients already wait for orders at this peer")
        try:
            name_of(visit.server)
        except ValueError as error:
            raise ValueError(f"the certificate of the ServerApp is not valid: {error}") from None
        tickets = [Ticket.decode(ticket) for ticket in visit.tickets]
        relay_run = tickets[0].run if tickets else ""
        inbox = _Registration(visit.server, visit.client, Site(self._peer_address), relay_run)
        if tickets:
            await inbox.site.join(tickets)
        self._inboxes[visit.desk] = inbox
        return inbox

    def _end(self, name: bytes, outcome: pb.Notice) -> None:
        inbox = self._inboxes.get(name)
        if inbox and inbox.outcome is None:
            inbox.outcome = outcome
            inbox.announce()
            self._set_timer(inbox, self._forget(name))

    def _set_timer(self, inbox: _Registration, coroutine: Any) -> None:
        if inbox.timer:
            inbox.timer.cancel()
        inbox.timer = self._tasks.start(coroutine)

    async def _await_return(self, name: bytes) -> None:
        await asyncio.sleep(FORK_S)
        self._end(name, pb.CRASHED)

    async def _forget(self, name: bytes) -> None:
        await asyncio.sleep(LINGER_S)
        await _close_inbox(self._inboxes.pop(name))


async def _close_inbox(inbox: _Registration) -> None:
    for end in (inbox.client, inbox.caller):
        if end:
            end.hang_up()
    await inbox.site.close()
