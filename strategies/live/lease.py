"""The lease of one node, with the messages that wait for it."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from flwr.app import Message

from ...server_free.messages import JoinReply


class Site(NamedTuple):
    """A node's name for the log, and its reply to the join request."""

    name: str
    join_reply: JoinReply

    @property
    def peer(self) -> tuple[str, str]:
        """The address and the certificate of its peer."""
        return self.join_reply.peer, self.join_reply.certificate


class Parcel(NamedTuple):
    """A message for a node: without its content, and packed."""

    bare: Message
    pieces: list[bytes]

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

    site: Site
    not_before: float = 0.0
    phase: Phase = Phase.DUE
    waiting: deque[Parcel] = field(default_factory=deque)
    running: Parcel | None = None
    num_sent: int = 0
    is_expired: bool = False
    """True if it ends as soon as no message is running."""
    successor: Lease | None = None
    """The lease that follows. Without one, the waiting messages go through Flower."""

    @property
    def has_begun(self) -> bool:
        """True if it takes further messages now."""
        return self.phase is Phase.LIVE and not self.is_expired

    @property
    def is_changing(self) -> bool:
        """True if a reply of Flower may come at any moment."""
        return self.phase is not Phase.LIVE

    def expire(self, successor: Lease | None) -> None:
        """End the lease after the running message."""
        self.is_expired = True
        self.successor = successor

    def take_next(self) -> Parcel:
        """Return the first waiting message, which is now the running one."""
        self.running = self.waiting.popleft()
        self.num_sent += 1
        return self.running

    def finish(self) -> Parcel | None:
        """Return the running message, which no longer is."""
        running, self.running = self.running, None
        return running
