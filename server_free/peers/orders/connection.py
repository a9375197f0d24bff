"""The ServerApp's line to one inbox: it calls the peer, and calls again when the line breaks."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import grpc

from flwr_gossip.server_free.errors import WireError, one_line
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.client.redial import ATTEMPT_S, REDIAL_S
from flwr_gossip.server_free.peers.own_keys import sign
from flwr_gossip.server_free.peers.peer_pb2_grpc import OrdersStub
from flwr_gossip.server_free.peers.server.local_service import CRASHED
from flwr_gossip.server_free.peers.tunnel.connection import race
from flwr_gossip.server_free.peers.types import WIRE_VERSION

from .channel_factory import RETRY_S, ChannelFactory, PeerAddress, reason_of
from .events import ClientReport, Connected, Event, Gone, Unanswered
from .invitation import Invitation, call_text
from .stream import Content, Pieces, Stream, StreamMessage

TICK_S = 0.5
"""Silence is counted in ticks, so that a pause of this process is not held against a node."""
END_S = 60.0
"""How long the end of a line is offered to a client that has not heard it, and may yet start."""
_SHORT_S, _MOST_BREAKS = 2.0, 20
"""If so many calls in a row break so soon after an answer and get no chunk across, their answers
no longer count. The line may be cut at the same place each time, and would never seem silent."""
CLOSED = "its client has closed its inbox"


class OrderConnection:
    """One invitation at the ServerApp. ``seat`` is its number at the relays.

    :meth:`run` belongs to the event loop, and may be cancelled and started again. The caller keeps
    the other methods from running at the same time as each other.
    """

    def __init__(
        self,
        node: int,
        seat: int,
        peer: PeerAddress,
        invitation: Invitation,
        secret: bytes,
        silence_s: float,
        on_event: Callable[[OrderConnection, Event], None],
    ) -> None:
        self._node = node
        self.seat = seat
        self.peer = peer
        self._desk = invitation.desk
        self._secret = secret
        self._silence_s = silence_s
        self._on_event = on_event
        self._stream = Stream(invitation.key, invitation.max_bytes, gives_orders=True)
        self._num_orders = 0
        self._open_orders: set[int] = set()
        self._attempts = 0
        self._answered_at = math.inf  # in the current call
        self._num_breaks = 0
        self._silent_s = 0.0
        self._patience_s = REDIAL_S
        self._spare: Any = None  # a new channel, which takes over from a silent one
        self._last_told: type[Event] | None = None
        self._ended_at: float | None = None
        self._finished = False
        self.problem = "it has not been called yet"
        self.last_seen_at = time.monotonic()
        self.round_trip_s = 0.0  # until the peer's first answer to the latest call

    def send(self, order: Pieces, content: Content = Content.FINAL) -> int:
        """Queue an order and return its number."""
        number = self._num_orders + 1
        self._open_orders.add(number)  # first: the report may arrive at once
        if not self._finished:
            self._stream.put_pieces(content, number, order)
        self._num_orders = number
        return number

    def tell(self, note: bytes) -> None:
        """Queue a note on the latest order."""
        self._stream.put(StreamMessage(Content.INTERIM, self._num_orders, note))

    def dismiss(self) -> None:
        """Tell the client that nobody waits for its work on the orders so far."""
        self._stream.put(StreamMessage(Content.DISMISSAL, self._num_orders))

    def end(self) -> None:
        """Queue the end."""
        self._stream.put(StreamMessage(Content.END))
        self._ended_at = time.monotonic()

    def release(self, event: Event) -> None:
        """Note that the program has taken an event."""
        if isinstance(event, ClientReport):
            self._stream.release(StreamMessage(Content.INTERIM, event.number, event.data))

    async def run(self, ways: ChannelFactory) -> None:
        """Keep the line up until the client is gone, or has heard of the end."""
        try:
            await race(self._keep_up(ways), self._count_silence())
        except Exception as error:  # nobody awaits this task, so the node would wait in silence
            self._finish(f"its line has failed: {one_line(error)}", crashed=True)
        finally:
            spare, self._spare = self._spare, None
            if spare is not None:
                await spare.close()

    async def _count_silence(self) -> None:
        while self._ended_at is None or time.monotonic() < self._ended_at + END_S:
            await asyncio.sleep(TICK_S)
            self._silent_s += TICK_S
            if self._silent_s >= self._silence_s:
                self.problem = self.problem or f"no answer for {self._silent_s:g} s"
                self._tell(Unanswered(self._node, self.problem))

    async def _keep_up(self, ways: ChannelFactory) -> None:
        while not self._finished:
            channel, self._spare = self._spare, None
            if channel is None:
                channel = await ways.connect(self.peer, self.seat, self._note)
            try:
                await race(self._call(channel), self._replace_if_silent(ways))
            finally:
                await channel.close()

    async def _replace_if_silent(self, ways: ChannelFactory) -> None:
        """Return with a spare channel once the peer answers there, and still not on the old one.

        Silence alone ends no connection, for the reasons in :mod:`..client.redial`.
        """

        async def dial() -> None:
            self._spare = await ways.connect(self.peer, self.seat, lambda reason: None)

        async def hear_again(since_s: float) -> None:
            while self._silent_s >= since_s:
                await asyncio.sleep(TICK_S)

        began = time.monotonic()
        await asyncio.sleep(self._patience_s)
        while self._spare is None:
            await asyncio.sleep(TICK_S)
            if self._silent_s >= self._patience_s:
                await race(dial(), hear_again(self._patience_s))
        # On a very slow line, a single frame takes longer than the patience, again and again.
        is_young = time.monotonic() - began < ATTEMPT_S
        self._patience_s = min(2 * self._patience_s, ATTEMPT_S) if is_young else REDIAL_S

    async def _call(self, channel: Any) -> None:
        """Call the inbox until it is open, and talk until the connection or the line ends."""
        while True:
            self._attempts += 1
            hello = pb.DeskCall(protocol=WIRE_VERSION, desk=self._desk, attempt=self._attempts)
            hello.signature = sign(self._secret, call_text(hello))
            call = OrdersStub(channel).Call()
            is_early = False
            try:
                await race(self._write(call, hello), self._read(call))
                self._note("its peer has ended the call")
            except grpc.aio.AioRpcError as error:
                self._note(reason_of(error))
                is_early = error.code() == grpc.StatusCode.NOT_FOUND
            except WireError as error:
                self._finish(f"its client has broken the protocol: {error}", crashed=True)
            finally:
                call.cancel()
                self._count_break()
            if self._finished:
                return
            await asyncio.sleep(RETRY_S)
            if not is_early:
                return

    async def _write(self, call: Any, hello: pb.DeskCall) -> None:
        with suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
            await call.write(pb.Envelope(call=hello))
            await self._stream.write_to(call)
        await asyncio.Future()  # the reader gets the rest, and then the reason

    async def _read(self, call: Any) -> None:
        called_at: float | None = time.monotonic()
        while not self._finished:
            envelope = await call.read()
            if envelope is grpc.aio.EOF:
                return
            if envelope is None:  # gRPC's result for bytes that it cannot parse
                raise WireError("its peer sent an invalid message")
            if called_at is not None:
                self._answered_at = time.monotonic()
                self.round_trip_s = self._answered_at - called_at
                called_at = None
            # The peer speaks for a client that is busy, but not for one that was never heard.
            if self._last_told is not None and self._last_told is not Unanswered:
                self._hear()
            else:
                self._note("its peer answers, but nothing arrives from its client")
            if envelope.sealed:
                self._accept(envelope.sealed)
            elif envelope.notice == pb.JOINED:
                self._stream.rewind()
            elif envelope.notice == pb.LEFT:
                self._finish(f"{CLOSED}, perhaps with reports undelivered", crashed=False)
            elif envelope.notice == pb.CRASHED:
                self._finish(CRASHED, crashed=True)

    def _accept(self, frame: bytes) -> None:
        accepted = self._stream.accept(frame)
        if accepted is None:
            return
        parcel = accepted.message
        if accepted.is_progress:
            self._num_breaks = 0
        if self._hear():
            self.problem = ""
            if self._last_told is not ClientReport:
                self._tell(Connected(self._node))
        if self._last_told is Gone:
            return
        if self._ended_at is not None and self._stream.is_delivered:
            self._finished = True
        elif parcel and parcel.content == Content.END:
            # The line stays until the peer says that the client has left: it awaits our answer.
            self._tell(Gone(self._node, CLOSED, crashed=False))
            self._ended_at = self._ended_at or time.monotonic()
        elif parcel:
            self._tell(self._checked(parcel))

    def _checked(self, parcel: StreamMessage) -> ClientReport:
        is_final = parcel.content == Content.FINAL
        if parcel.number not in self._open_orders and (parcel.number or is_final):
            raise WireError(f"it reports on order {parcel.number}, which is not open")
        if is_final:
            self._open_orders.remove(parcel.number)
        return ClientReport(self._node, parcel.number, parcel.data, is_final)

    def _count_break(self) -> None:
        lasted_s, self._answered_at = time.monotonic() - self._answered_at, math.inf
        if lasted_s >= 0:
            self._num_breaks = self._num_breaks + 1 if lasted_s < _SHORT_S else 0

    def _hear(self) -> bool:
        """Note an answer, and return whether it counts."""
        now = time.monotonic()
        if self._num_breaks >= _MOST_BREAKS and now - self._answered_at < _SHORT_S:
            return False
        self._silent_s = 0.0
        self.last_seen_at = now
        return True

    def _note(self, reason: str) -> None:
        if not self._finished:
            self.problem = reason

    def _finish(self, reason: str, crashed: bool) -> None:
        self._note(CLOSED if self._last_told is Gone else reason)
        self._finished = True
        self._tell(Gone(self._node, reason, crashed))

    def _tell(self, event: Event) -> None:
        """Pass on a report or a change of the state, but nothing after ``Gone``."""
        is_news = isinstance(event, ClientReport) or type(event) is not self._last_told
        if is_news and self._last_told is not Gone:
            self._last_told = type(event)
            self._on_event(self, event)
