"""The ServerApp's connection to one client during a lease, with reconnection and liveness checks.

Orders and reports travel on a streaming gRPC call to the node's peer, which forwards them to and
from the client's end, the *inbox*. An *invitation* has the inbox's name (``desk``) and the key of
the encrypted (``sealed``) frames. ``OrderConnections`` runs these connections and queues their
events.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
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
"""How long to keep trying to deliver the ``END`` message, since the client may yet start."""
_SHORT_S, _MAX_BREAKS = 2.0, 20
"""Answers stop counting after ``_MAX_BREAKS`` short calls in a row without progress.

A call is short if it breaks within ``_SHORT_S`` of its first answer. A connection that is always
cut at the same point would otherwise never seem silent.
"""
CLOSED = "its client has closed its inbox"


class OrderConnection:
    """The ServerApp's end of one invitation. ``relay_node`` is the peer's number at the relays.

    :meth:`run` belongs to the event loop, and may be cancelled and restarted. The caller must
    serialize calls of the other methods.
    """

    def __init__(
        self,
        node: int,
        relay_node: int,
        peer: PeerAddress,
        invitation: Invitation,
        signing_key: bytes,
        silence_s: float,
        on_event: Callable[[OrderConnection, Event], None],
    ) -> None:
        self._node = node
        self.relay_node = relay_node
        self.peer = peer
        self._desk = invitation.desk
        self._signing_key = signing_key
        self._silence_s = silence_s
        self._on_event = on_event
        self._stream = Stream(invitation.key, invitation.max_bytes, gives_orders=True)
        self._num_orders = 0
        self._open_orders: set[int] = set()
        self._attempts = 0
        self._answered_at = math.inf  # in the current call
        self._num_breaks = 0
        self._silent_s = 0.0
        self._redial_after_s = REDIAL_S
        self._spare: Any = None  # a new channel, which takes over from a silent one
        self._last_event: type[Event] | None = None
        self._ended_at: float | None = None
        self._finished = False
        self.problem = "it has not been called yet"
        self.last_seen_at = time.monotonic()
        self.round_trip_s = 0.0  # until the peer's first answer to the latest call

    def send(self, order: Pieces, content: Content = Content.FINAL) -> int:
        """Queue an order and return its number."""
        number = self._num_orders + 1
        self._open_orders.add(number)  # before queueing, since the report may arrive at once
        if not self._finished:
            self._stream.put_pieces(content, number, order)
        self._num_orders = number
        return number

    def notify(self, notice: bytes) -> None:
        """Queue a notice about the latest order."""
        self._stream.put(StreamMessage(Content.INTERIM, self._num_orders, notice))

    def dismiss(self) -> None:
        """Tell the client that nobody waits for its work on the orders so far."""
        self._stream.put(StreamMessage(Content.DISMISSAL, self._num_orders))

    def end(self) -> None:
        """Queue the message that no more orders follow."""
        self._stream.put(StreamMessage(Content.END))
        self._ended_at = time.monotonic()

    def release(self, event: Event) -> None:
        """Free the buffer space of an event that the caller has consumed."""
        if isinstance(event, ClientReport):
            self._stream.release(StreamMessage(Content.INTERIM, event.number, event.data))

    async def run(self, factory: ChannelFactory) -> None:
        """Stay connected until the client is gone, or has received the end of the orders."""
        try:
            await race(self._stay_connected(factory), self._count_silence())
        except Exception as error:  # nobody awaits this task, so the error would go unnoticed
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
                self._emit(Unanswered(self._node, self.problem))

    async def _stay_connected(self, factory: ChannelFactory) -> None:
        while not self._finished:
            channel, self._spare = self._spare, None
            if channel is None:
                channel = await factory.connect(self.peer, self.relay_node, self._set_problem)
            try:
                await race(self._call(channel), self._replace_if_silent(factory))
            finally:
                await channel.close()

    async def _replace_if_silent(self, factory: ChannelFactory) -> None:
        """Return once the peer answers on a spare channel while the old channel is still silent.

        Silence alone closes no connection, since the link may merely be slow; see
        :mod:`..client.redial`.
        """

        async def dial() -> None:
            self._spare = await factory.connect(self.peer, self.relay_node, lambda reason: None)

        async def wait_for_answer(threshold_s: float) -> None:
            while self._silent_s >= threshold_s:
                await asyncio.sleep(TICK_S)

        started_at = time.monotonic()
        await asyncio.sleep(self._redial_after_s)
        while self._spare is None:
            await asyncio.sleep(TICK_S)
            if self._silent_s >= self._redial_after_s:
                await race(dial(), wait_for_answer(self._redial_after_s))
        # Back off: on a very slow link, every single frame may outlast the redial delay.
        was_brief = time.monotonic() - started_at < ATTEMPT_S
        self._redial_after_s = min(2 * self._redial_after_s, ATTEMPT_S) if was_brief else REDIAL_S

    async def _call(self, channel: Any) -> None:
        """Call until the inbox exists, then exchange frames until the call or the orders end."""
        while True:
            self._attempts += 1
            hello = pb.DeskCall(protocol=WIRE_VERSION, desk=self._desk, attempt=self._attempts)
            hello.signature = sign(self._signing_key, call_text(hello))
            call = OrdersStub(channel).Call()
            is_early = False
            try:
                await race(self._stream.write_to(call, pb.Envelope(call=hello)), self._read(call))
                self._set_problem("its peer has ended the call")
            except grpc.aio.AioRpcError as error:
                self._set_problem(reason_of(error))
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
            # The peer's heartbeats vouch for a busy client, but not for a client that has never
            # answered or is already `Unanswered`.
            if self._last_event is not None and self._last_event is not Unanswered:
                self._record_answer()
            else:
                self._set_problem("its peer answers, but nothing arrives from its client")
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
        message = accepted.message
        if accepted.is_progress:
            self._num_breaks = 0
        if self._record_answer():
            self.problem = ""
            if self._last_event is not ClientReport:
                self._emit(Connected(self._node))
        if self._last_event is Gone:
            return
        if self._ended_at is not None and self._stream.is_delivered:
            self._finished = True
        elif message and message.content == Content.END:
            # Stay connected until the peer reports that the client has left, since the client
            # awaits our acknowledgement.
            self._emit(Gone(self._node, CLOSED, crashed=False))
            self._ended_at = self._ended_at or time.monotonic()
        elif message:
            self._emit(self._validate_report(message))

    def _validate_report(self, message: StreamMessage) -> ClientReport:
        is_final = message.content == Content.FINAL
        if message.number not in self._open_orders and (message.number or is_final):
            raise WireError(f"it reports on order {message.number}, which is not open")
        if is_final:
            self._open_orders.remove(message.number)
        return ClientReport(self._node, message.number, message.data, is_final)

    def _count_break(self) -> None:
        lasted_s, self._answered_at = time.monotonic() - self._answered_at, math.inf
        if lasted_s >= 0:
            self._num_breaks = self._num_breaks + 1 if lasted_s < _SHORT_S else 0

    def _record_answer(self) -> bool:
        """Reset the silence and return True, unless calls keep breaking without progress."""
        now = time.monotonic()
        if self._num_breaks >= _MAX_BREAKS and now - self._answered_at < _SHORT_S:
            return False
        self._silent_s = 0.0
        self.last_seen_at = now
        return True

    def _set_problem(self, reason: str) -> None:
        if not self._finished:
            self.problem = reason

    def _finish(self, reason: str, crashed: bool) -> None:
        self._set_problem(CLOSED if self._last_event is Gone else reason)
        self._finished = True
        self._emit(Gone(self._node, reason, crashed))

    def _emit(self, event: Event) -> None:
        """Emit a report or a change of state, but nothing after ``Gone``."""
        is_news = isinstance(event, ClientReport) or type(event) is not self._last_event
        if is_news and self._last_event is not Gone:
            self._last_event = type(event)
            self._on_event(self, event)
