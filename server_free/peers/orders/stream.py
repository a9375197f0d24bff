"""One end of a sealed, ordered stream of messages that outlives its connections.

Messages are cut into chunks, and each chunk has a *position*. A receiver takes only the next
position, and every frame says how many chunks its sender has received. The sender keeps a chunk
until then, and goes back to the oldest one after a new connection or a gap (go-back-N). So nothing
is lost or doubled, and whatever is in between needs no memory and no trust.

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

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from flwr_gossip.server_free.errors import MailboxFull, WireError
from flwr_gossip.server_free.peers import peer_pb2 as pb

HEARTBEAT_S = 1.0
ORDER_CHUNK_BYTES = 60 << 10
"""Fits into the largest message that a peer accepts from the network."""
REPORT_CHUNK_BYTES = 240 << 10
MAX_WAITING = 4096
"""Messages that may wait for the receiver's program. Further ones stay with their sender."""
_ACKNOWLEDGE_AFTER = 64
"""Chunks after which the sender is told without waiting for a heartbeat, to free its memory."""
_HEADER = struct.Struct(">QQQ?BQQ")
_NONCE_BYTES = 12

Pieces = Sequence[bytes | memoryview]
"""Data that are not joined, so that the messages to many nodes can share the arrays of a model."""


class Content(IntEnum):
    """The kind of a message."""

    NOTHING = 0
    """A heartbeat, which takes no position."""
    INTERIM = 1
    """A report ahead of the last one, or a note on an order that is in work."""
    FINAL = 2
    """An order, or the last report on one."""
    END = 3
    STRIPED = 4
    """Stands for a large order; see :mod:`.stripes`."""
    DISMISSAL = 5
    """Says that the ServerApp no longer waits for the last report on an order."""


@dataclass(frozen=True, slots=True)
class StreamMessage:
    """One message of a stream; ``number`` is that of an order."""

    content: Content
    number: int = 0
    data: bytes = b""


def cut(pieces: Pieces, size: int) -> Iterator[Pieces]:
    """Yield the data in parts of ``size`` bytes, without copying them. The last may be shorter."""
    part: list[memoryview] = []
    room = size
    for piece in pieces:
        rest = memoryview(piece)
        while len(rest) > room:
            yield [*part, rest[:room]]
            rest = rest[room:]
            part = []
            room = size
        part.append(rest)
        room -= len(rest)
    yield part


class _Chunk(NamedTuple):
    """A part of a message with ``size`` bytes."""

    content: Content
    number: int = 0
    size: int = 0
    pieces: Pieces = ()


class FrameHeader(NamedTuple):
    """The readable part of a frame."""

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
        """Return the frame."""
        head = _HEADER.pack(*header)
        nonce = os.urandom(_NONCE_BYTES)
        return b"".join((head, nonce, self._cipher.encrypt(nonce, chunk, head)))

    def open(self, frame: bytes) -> tuple[FrameHeader, bytes] | None:
        """Return the header and the chunk of a frame, or None if it is not authentic."""
        start = _HEADER.size + _NONCE_BYTES
        if len(frame) < start:
            return None
        head, nonce = frame[: _HEADER.size], frame[_HEADER.size : start]
        try:
            chunk = self._cipher.decrypt(nonce, memoryview(frame)[start:], head)
        except InvalidTag:
            return None
        return FrameHeader(*_HEADER.unpack(head)), chunk


class AcceptedFrame(NamedTuple):
    """The result of an authentic, new frame: the message that it completes, if any."""

    message: StreamMessage | None
    is_progress: bool = False
    """True if it has brought the next chunk, or has acknowledged one."""


class Stream:
    """The state of one end. Any thread may call its methods.

    ``max_bytes`` limits a message. It also limits those that wait on either side, apart from the
    newest one.
    """

    def __init__(self, key: bytes, max_bytes: int, *, gives_orders: bool) -> None:
        orders, reports = Seal(key, b"orders"), Seal(key, b"reports")
        self._outward = orders if gives_orders else reports
        self._inward = reports if gives_orders else orders
        self._chunk_bytes = ORDER_CHUNK_BYTES if gives_orders else REPORT_CHUNK_BYTES
        self._max_content = Content.END if gives_orders else Content.DISMISSAL  # that it takes
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        self._writer: tuple[asyncio.AbstractEventLoop, asyncio.Event] | None = None
        # Sending.
        self._serial = 0
        self._unacknowledged: deque[_Chunk] = deque()
        self._unacknowledged_bytes = 0
        self.acknowledged = 0  # the position of the first of them
        self._cursor = 0  # the position to send next
        self._owes_answer = False
        # Receiving.
        self._newest_serial = 0
        self._received = 0
        self._told = 0  # the value of ``_received`` in the latest frame that was sent
        self._missed = False
        self._begun: FrameHeader | None = None  # the first frame of an incomplete message
        self._pieces = BytesIO()  # unlike a bytearray, it becomes bytes without a copy
        self._waiting = 0
        self._waiting_bytes = 0

    @property
    def is_delivered(self) -> bool:
        """True if the other end has acknowledged everything."""
        return not self._unacknowledged

    def put(self, parcel: StreamMessage) -> None:
        """Queue a message; raises ``MailboxFull`` if it is too large or too much is waiting."""
        self.put_pieces(parcel.content, parcel.number, [parcel.data])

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
        """Send all that is not acknowledged again, since frames may have been lost."""
        with self._lock:
            self._cursor = self.acknowledged
            self._owes_answer = True
        self._wake_writer()

    def next_frame(self, is_due: bool = False) -> bytes | None:
        """Return the next frame to send. If there is none but one ``is_due``, a heartbeat."""
        with self._lock:
            position = self._cursor
            chunk = _Chunk(Content.NOTHING)
            if position < self.acknowledged + len(self._unacknowledged):
                chunk = self._unacknowledged[position - self.acknowledged]
                self._cursor += 1
            elif not (is_due or self._owes_answer):
                return None
            self._serial += 1
            about = chunk.content, chunk.number, chunk.size
            header = FrameHeader(self._serial, self._received, position, self._missed, *about)
            self._told = self._received
            self._owes_answer = self._missed = False
        return self._outward.close(header, b"".join(chunk.pieces))

    def accept(self, frame: bytes) -> AcceptedFrame | None:
        """Take a frame from the network; return None if it is forged or replayed.

        Call :meth:`release` once the program has taken a returned message. Raises ``WireError`` if
        the other end itself has broken the rules.
        """
        opened = self._inward.open(frame)
        if opened is None:
            return None
        header, chunk = opened
        with self._lock:
            if header.serial <= self._newest_serial:
                return None
            self._newest_serial = header.serial
            before = self._received, self.acknowledged
            self._note_answer(header)
            parcel = self._take(header, chunk)
            is_progress = before != (self._received, self.acknowledged)
            has_work = self._owes_answer or header.missed
        if has_work:
            self._wake_writer()
        return AcceptedFrame(parcel, is_progress)

    def release(self, parcel: StreamMessage) -> None:
        """Make room for further messages."""
        with self._lock:
            self._waiting -= 1
            self._waiting_bytes -= len(parcel.data)

    async def write_to(self, call: Any) -> None:
        """Write frames and heartbeats to a gRPC call, until it ends."""
        has_work = asyncio.Event()
        self._writer = asyncio.get_running_loop(), has_work
        while True:
            has_work.clear()  # before the look, or a message in between would wait for a heartbeat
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
            with suppress(RuntimeError):  # the loop has ended for a fork; the next writer looks
                loop.call_soon_threadsafe(has_work.set)

    def _note_answer(self, header: FrameHeader) -> None:
        """Drop the chunks that the other end has, and go back if it has missed one."""
        num_new = header.received - self.acknowledged
        if not 0 <= num_new <= len(self._unacknowledged):
            raise WireError(f"it acknowledges {header.received} chunks, which cannot be")
        for _ in range(num_new):
            self._unacknowledged_bytes -= sum(map(len, self._unacknowledged.popleft().pieces))
        self.acknowledged = header.received
        if header.missed or self._cursor < header.received:
            self._cursor = header.received

    def _take(self, header: FrameHeader, chunk: bytes) -> StreamMessage | None:
        """Add a chunk if it is the next one, and return the message that it completes."""
        if header.position > self._received:
            self._missed = True
        if header.position != self._received or header.content == Content.NOTHING:
            return None
        if self._begun is None:
            if header.content > self._max_content or header.size > self._max_bytes:
                raise WireError(
                    f"it sent a message of kind {header.content} with {header.size} bytes, and the "
                    f"limit is {self._max_bytes}"
                )
            if self._waiting >= MAX_WAITING or self._waiting_bytes > self._max_bytes:
                return None  # the next frame shows a gap, so it comes again
            self._begun = header
        begun = self._begun
        left = begun.size - self._pieces.tell()
        if len(chunk) > left or (left and not chunk):
            raise WireError(f"it sent a chunk of {len(chunk)} bytes where {left} were left")
        self._received += 1
        self._missed = False
        if begun.content == Content.END or self._received - self._told >= _ACKNOWLEDGE_AFTER:
            self._owes_answer = True
        self._pieces.write(chunk)
        if len(chunk) < left:
            return None
        parcel = StreamMessage(Content(begun.content), begun.number, self._pieces.getvalue())
        self._begun = None
        self._pieces = BytesIO()
        self._waiting += 1
        self._waiting_bytes += begun.size
        return parcel
