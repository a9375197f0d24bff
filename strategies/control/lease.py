"""The lease of one node, with the messages that wait for it."""

from __future__ import annotations

import math
import socket
import time
from collections import deque
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, RecordDict

from ...server_free.flower_internals import message_with, pack
from ...server_free.lease_messages import LeaseRequest
from ...server_free.messages import INITIAL_RECORD, MAX_SECONDS, RECORD, JoinReply
from ...server_free.peers.addresses import parse_host_port
from .terms import Terms

AGAIN_S = 1.0
"""Seconds before a lease that has failed is asked for again, so that failures do not race."""


class LeaseSite(NamedTuple):
    """A node's name for the log, its reply to the join request, and the arrays that it lacks."""

    name: str
    join_reply: JoinReply
    initial: ArrayRecord | None = None

    @property
    def peer(self) -> tuple[str, str]:
        """The address and the certificate of its peer."""
        return self.join_reply.peer, self.join_reply.certificate

    def is_down(self, timeout_s: float) -> bool:
        """Return whether the port of its peer accepts no connection."""
        address = parse_host_port(self.join_reply.peer, "the address of a peer")
        try:
            socket.create_connection((address.host, address.port), timeout_s).close()
        except (OSError, UnicodeError):  # the latter for a name that no host can have
            return True
        return False


class PackedMessage(NamedTuple):
    """A message for a node: without its content, and packed.

    If it has ``initial`` arrays, ``short`` is packed without them; see :class:`.LeaseRequest`.
    """

    bare: Message
    pieces: list[bytes]
    initial: object = None
    short: Sequence[bytes] = ()

    @classmethod
    def of(cls, message: Message) -> PackedMessage:
        """Return the message as it is now."""
        parcel = cls(message_with(RecordDict(), copy(message.metadata)), pack(message))
        if INITIAL_RECORD not in message.content:
            return parcel
        content = RecordDict({**message.content, INITIAL_RECORD: ConfigRecord()})
        short = pack(message_with(content, message.metadata))
        return parcel._replace(initial=message.content[INITIAL_RECORD], short=short)

    @property
    def id(self) -> str:
        """The id of the message."""
        return self.bare.metadata.message_id


class Phase(Enum):
    """The phases of a lease, in their order."""

    DUE = auto()
    """Its Flower message has yet to be sent."""
    ASKED = auto()
    LIVE = auto()
    ENDED = auto()
    """Only the reply to its Flower message is missing."""


@dataclass(slots=True)
class Lease:
    """A node takes one message at a time, as a SuperNode does, so the others wait here."""

    site: LeaseSite
    not_before: float = 0.0
    phase: Phase = Phase.DUE
    waiting: deque[PackedMessage] = field(default_factory=deque)
    running: PackedMessage | None = None
    num_sent: int = 0
    is_expired: bool = False
    """True if it ends as soon as no message is running."""
    successor: Lease | None = None
    """The lease that follows. Without one, the waiting messages go through Flower."""
    is_silent: bool = False
    """True if it has begun, and its line has fallen silent."""
    was_silent: bool = False
    """True if it has been so at any time."""
    is_dismissed: bool = False
    """True if the run has gone on without the reply to the running message."""
    asked_at: float = math.inf
    changed_at: float = math.inf
    """The time at which it was asked for, or has ended."""
    request: Message | None = None
    """The message of :meth:`ask`, without its content."""

    @property
    def has_begun(self) -> bool:
        """True if it takes further messages now."""
        return self.phase is Phase.LIVE and not self.is_expired

    @property
    def is_changing(self) -> bool:
        """True if a reply of Flower may come at any moment."""
        return self.phase is not Phase.LIVE

    @property
    def has_answered(self) -> bool:
        """True if the node has answered a message of this lease."""
        return self.num_sent > (1 if self.running else 0)

    def goes_on_with(self, site: LeaseSite) -> bool:
        """Return whether further messages would reach the peer of ``site`` over a lease."""
        following = self.successor if self.is_expired else self
        return following is not None and following.site.peer == site.peer

    def next_one(self) -> Lease | None:
        """Return the lease that takes the place of this one if it fails; None if none is wanted."""
        return self.successor if self.is_expired else Lease(self.site, time.monotonic() + AGAIN_S)

    def expire(self, successor: Lease | None) -> None:
        """End the lease after the running message."""
        self.is_expired = True
        self.successor = successor

    def ask(self, node_id: int, invitation: bytes, terms: Terms) -> Message:
        """Return the Flower message that begins the lease."""
        address, certificate = self.site.peer
        request = LeaseRequest(
            invitation=invitation,
            address=address,
            certificate=certificate,
            call_s=terms.call_s,
            silence_s=terms.silence_s,
            hung_up_s=terms.hung_up_s,
            return_s=terms.peer_timeout_s,
        )
        content = RecordDict({RECORD: ConfigRecord(request.to_values())})
        if self.site.initial is not None:
            content[INITIAL_RECORD] = self.site.initial
        message = Message(content, node_id, MessageType.TRAIN)
        metadata = message.metadata
        # It must outlive all messages of its last round.
        metadata.ttl = min(metadata.ttl + 16 * terms.timeout_s, MAX_SECONDS)
        self.phase = Phase.ASKED
        self.asked_at = time.monotonic()
        self.changed_at = self.asked_at
        self.request = message_with(RecordDict(), metadata)  # the grid gives it an id
        return message

    def is_ended_by(self, reply: Message) -> bool:
        """Return whether this is the reply to the message of :meth:`ask`."""
        asked = self.request
        return asked is not None and asked.metadata.message_id == reply.metadata.reply_to_message_id

    def take_next(self) -> Sequence[bytes]:
        """Return the first waiting message for the peer; it is now the running one."""
        parcel = self.running = self.waiting.popleft()
        self.num_sent += 1
        if parcel.initial is None or parcel.initial is not self.site.initial:
            return parcel.pieces
        self.site = self.site._replace(initial=None)  # the client gives its copy away
        return parcel.short

    def finish(self) -> PackedMessage | None:
        """Return the running message, which no longer is."""
        running, self.running = self.running, None
        self.is_dismissed = False
        return running
