"""A reliable, ordered, encrypted message stream that survives reconnections (go-back-N).

During a lease, the ServerApp and a client each hold one end, and exchange orders and reports
through the node's peer.

Messages are split into chunks, each with a sequence number, its *position*. A receiver accepts only
the next position, and every frame carries a cumulative acknowledgement. The sender keeps
unacknowledged chunks, and retransmits them after a reconnection or a gap. So nothing is lost or
duplicated, and intermediaries need no memory and no trust.

A frame is a header, a random nonce, and the chunk under AES-GCM, which also covers the header. Each
direction has a key of its own, so a frame cannot be reflected. A frame that is forged, or not newer
than the previous one, is ignored.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import struct
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from io import BytesIO
from typing import Any, NamedTuple

import grpc
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from flwr_gossip.server_free.errors import MailboxFull, WireError
from flwr_gossip.server_free.peers import peer_pb2 as pb

HEARTBEAT_S = 1.0
ORDER_CHUNK_BYTES = 60 << 10
"""Fits into the largest message that a peer accepts from the network."""
REPORT_CHUNK_BYTES = 240 << 10
MAX_WAITING = 4096
"""The most received messages that may wait to be consumed. Further ones stay with their sender."""
_ACKNOWLEDGE_AFTER = 64
"""After this many chunks, acknowledge ahead of the next heartbeat, to free the sender's memory."""
_HEADER = struct.Struct(">QQQ?BQQ")
_NONCE_BYTES = 12

Pieces = Sequence[bytes | memoryview]
"""Data as separate buffers, so that the messages to many nodes can share the arrays of a model."""


class Content(IntEnum):
    """The kind of a message."""

    NOTHING = 0
    """A heartbeat, which takes no position."""
    INTERIM = 1
    """An interim report, or a notice about an order in progress."""
    FINAL = 2
    """An order, or the final report on an order."""
    END = 3
    STRIPED = 4
    """Replaces a large order that travels on parallel connections; see :mod:`.stripes`."""
    DISMISSAL = 5
    """Says that the ServerApp no longer waits for the final report on an order."""


@dataclass(frozen=True, slots=True)
class StreamMessage:
    """One message of a stream; ``number`` identifies the order that it belongs to."""

    content: Content
    number: int = 0
    data: bytes = b""


def cut(pieces: Pieces, size: int) -> Iterator[Pieces]:
    """Yield the data in parts of ``size`` bytes, without copying them. The last may be shorter."""
    part: list[memoryview] = []
    capacity = size
    for piece in pieces:
        remainder = memoryview(piece)
        while len(remainder) > capacity:
            yield [*part, remainder[:capacity]]
            remainder = remainder[capacity:]
            part = []
            capacity = size
        part.append(remainder)
        capacity -= len(remainder)
    yield part


class _Chunk(NamedTuple):
    """A part of a message; ``size`` is the length of the whole message."""

    content: Content
    number: int = 0
    size: int = 0
    pieces: Pieces = ()


class FrameHeader(NamedTuple):
    """The unencrypted part of a frame."""

    serial: int  # counts the sender's frames
    received: int  # chunks that the sender has received
    position: int  # of this chunk; in a heartbeat, of the next one
    missed: bool  # the sender has seen a gap
    content: int
    number: int
    size: int  # of the whole message


class Seal:
    """The cipher for one ``direction`` of the stream with this key."""

    def __init__(self, key: bytes, direction: bytes) -> None:
        self._cipher = AESGCM(hmac.digest(key, b"flwr-gossip " + direction, "sha256"))

    def close(self, header: FrameHeader, chunk: bytes | memoryview) -> bytes:
        """Encrypt a chunk, and return its frame."""
        raw_header = _HEADER.pack(*header)
        nonce = os.urandom(_NONCE_BYTES)
        return b"".join((raw_header, nonce, self._cipher.encrypt(nonce, chunk, raw_header)))

    def open(self, frame: bytes) -> tuple[FrameHeader, bytes] | None:
        """Return the header and the chunk of a frame, or None if it is not authentic."""
        start = _HEADER.size + _NONCE_BYTES
        if len(frame) < start:
            return None
        raw_header, nonce = frame[: _HEADER.size], frame[_HEADER.size : start]
        try:
            chunk = self._cipher.decrypt(nonce, memoryview(frame)[start:], raw_header)
        except InvalidTag:
            return None
        return FrameHeader(*_HEADER.unpack(raw_header)), chunk


class AcceptedFrame(NamedTuple):
    """The result of an authentic, new frame: the message that it completes, if any."""

    message: StreamMessage | None
    is_progress: bool = False
    """True if the frame has delivered the next chunk, or acknowledged a chunk."""


class Stream:
    """The state of one end. Any thread may call its methods.

    ``max_bytes`` limits the size of a message, and the total size of the messages queued on either
    side, apart from the newest one.
    """

    def __init__(self, key: bytes, max_bytes: int, *, gives_orders: bool) -> None:
        orders, reports = Seal(key, b"orders"), Seal(key, b"reports")
        self._outward = orders if gives_orders else reports
        self._inward = reports if gives_orders else orders
        self._chunk_bytes = ORDER_CHUNK_BYTES if gives_orders else REPORT_CHUNK_BYTES
        self._max_content = Content.END if gives_orders else Content.DISMISSAL  # to accept
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        self._writer: tuple[asyncio.AbstractEventLoop, asyncio.Event] | None = None
        # Sending.
        self._serial = 0
        self._unacknowledged: deque[_Chunk] = deque()
        self._unacknowledged_bytes = 0
        self.acknowledged = 0  # the position of the first unacknowledged chunk
        self._cursor = 0  # the position to send next
        self._owes_ack = False
        # Receiving.
        self._newest_serial = 0
        self._received = 0
        self._last_ack = 0  # the value of ``_received`` in the latest frame that was sent
        self._missed = False
        self._first_header: FrameHeader | None = None  # of an incomplete message
        self._buffer = BytesIO()  # unlike a bytearray, it becomes bytes without a copy
        self._num_waiting = 0
        self._waiting_bytes = 0

    @property
    def is_delivered(self) -> bool:
        """True if the other end has acknowledged everything."""
        return not self._unacknowledged

    def put(self, message: StreamMessage) -> None:
        """Queue a message; raises ``MailboxFull`` if it is too large or too much is waiting."""
        self.put_pieces(message.content, message.number, [message.data])

    def put_pieces(self, content: Content, number: int, pieces: Pieces) -> None:
        """Like :meth:`put`, for a message whose data are in pieces."""
        size = sum(map(len, pieces))
        if size > self._max_bytes:
            raise MailboxFull(f"a message has {size} bytes, above the limit of {self._max_bytes}")
        with self._lock:
            if size and self._unacknowledged_bytes > self._max_bytes:
                raise MailboxFull(
                    f"{self._unacknowledged_bytes} bytes of earlier messages have not been "
                    f"delivered, above the limit of {self._max_bytes}"
                )
            for part in cut(pieces, self._chunk_bytes):
                self._unacknowledged.append(_Chunk(content, number, size, part))
            self._unacknowledged_bytes += size
        self._wake_writer()

    def rewind(self) -> None:
        """Retransmit all unacknowledged chunks, since frames may have been lost."""
        with self._lock:
            self._cursor = self.acknowledged
            self._owes_ack = True
        self._wake_writer()

    def next_frame(self, is_due: bool = False) -> bytes | None:
        """Return the next frame to send, if any. ``is_due`` forces at least a heartbeat."""
        with self._lock:
            position = self._cursor
            chunk = _Chunk(Content.NOTHING)
            if position < self.acknowledged + len(self._unacknowledged):
                chunk = self._unacknowledged[position - self.acknowledged]
                self._cursor += 1
            elif not (is_due or self._owes_ack):
                return None
            self._serial += 1
            chunk_fields = chunk.content, chunk.number, chunk.size
            header = FrameHeader(
                self._serial, self._received, position, self._missed, *chunk_fields
            )
            self._last_ack = self._received
            self._owes_ack = self._missed = False
        return self._outward.close(header, b"".join(chunk.pieces))

    def accept(self, frame: bytes) -> AcceptedFrame | None:
        """Process a received frame; return None if it is forged or replayed.

        Call :meth:`release` after consuming a returned message. Raises ``WireError`` if an
        authentic frame violates the protocol.
        """
        opened = self._inward.open(frame)
        if opened is None:
            return None
        header, chunk = opened
        with self._lock:
            if header.serial <= self._newest_serial:
                return None
            self._newest_serial = header.serial
            old_counts = self._received, self.acknowledged
            self._process_ack(header)
            message = self._add_chunk(header, chunk)
            is_progress = old_counts != (self._received, self.acknowledged)
            has_work = self._owes_ack or header.missed
        if has_work:
            self._wake_writer()
        return AcceptedFrame(message, is_progress)

    def release(self, message: StreamMessage) -> None:
        """Mark a received message as consumed, which makes room for further messages."""
        with self._lock:
            self._num_waiting -= 1
            self._waiting_bytes -= len(message.data)

    async def write_to(self, call: Any, opening: pb.Envelope) -> None:
        """Write ``opening``, and then frames and heartbeats, to a gRPC call until cancelled."""
        with suppress(asyncio.InvalidStateError, grpc.aio.AioRpcError):
            await call.write(opening)
            await self._write_frames(call)
        await asyncio.Future()  # let the call's reader receive the remaining frames and the error

    async def _write_frames(self, call: Any) -> None:
        has_work = asyncio.Event()
        self._writer = asyncio.get_running_loop(), has_work
        while True:
            has_work.clear()  # clear first, or a message queued in between would await a heartbeat
            frame = self.next_frame()
            if frame is None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(HEARTBEAT_S):
                        await has_work.wait()
                frame = self.next_frame(is_due=not has_work.is_set())
            if frame is not None:
                await call.write(pb.Envelope(sealed=frame))

    def _wake_writer(self) -> None:
        if self._writer is not None:
            loop, has_work = self._writer
            # The loop may have ended for a fork. The next writer then finds the work by itself.
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(has_work.set)

    def _process_ack(self, header: FrameHeader) -> None:
        """Drop the acknowledged chunks, and rewind if the other end has missed a chunk."""
        num_new = header.received - self.acknowledged
        if not 0 <= num_new <= len(self._unacknowledged):
            raise WireError(f"it acknowledges {header.received} chunks, which cannot be")
        for _ in range(num_new):
            self._unacknowledged_bytes -= sum(map(len, self._unacknowledged.popleft().pieces))
        self.acknowledged = header.received
        if header.missed or self._cursor < header.received:
            self._cursor = header.received

    def _add_chunk(self, header: FrameHeader, chunk: bytes) -> StreamMessage | None:
        """Add a chunk if it is the next one, and return the message that it completes."""
        if header.position > self._received:
            self._missed = True
        if header.position != self._received or header.content == Content.NOTHING:
            return None
        if self._first_header is None:
            if header.content > self._max_content or header.size > self._max_bytes:
                raise WireError(
                    f"it sent a message of kind {header.content} with {header.size} bytes, and the "
                    f"limit is {self._max_bytes}"
                )
            if self._num_waiting >= MAX_WAITING or self._waiting_bytes > self._max_bytes:
                return None  # the next frame reveals a gap, so this chunk is retransmitted
            self._first_header = header
        first = self._first_header
        remaining = first.size - self._buffer.tell()
        if len(chunk) > remaining or (remaining and not chunk):
            raise WireError(f"it sent a chunk of {len(chunk)} bytes where {remaining} were left")
        self._received += 1
        self._missed = False
        if first.content == Content.END or self._received - self._last_ack >= _ACKNOWLEDGE_AFTER:
            self._owes_ack = True
        self._buffer.write(chunk)
        if len(chunk) < remaining:
            return None
        message = StreamMessage(Content(first.content), first.number, self._buffer.getvalue())
        self._first_header = None
        self._buffer = BytesIO()
        self._num_waiting += 1
        self._waiting_bytes += first.size
        return message
