"""The actions that :class:`.Control` asks for; they must be carried out in their order."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from flwr.app import ArrayRecord, Error, RecordDict
from msgspec import Struct

from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.messages.leases import Absences


class LeaseSite(NamedTuple):
    """A node's name for the log, its reply to the join request, and the arrays that it lacks."""

    name: str
    join_reply: JoinReply
    initial: ArrayRecord | None = None

    @property
    def peer(self) -> tuple[str, str]:
        """The address and the certificate of its peer."""
        return self.join_reply.peer, self.join_reply.certificate


class PackedMessage(NamedTuple):
    """A message for a node.

    If it has ``initial`` arrays, ``short`` is packed without them; see :class:`.LeaseRequest`.
    """

    id: str
    node_id: int
    expires_at: float
    is_of_project: bool
    pieces: Sequence[bytes]
    initial: object = None
    short: Sequence[bytes] = ()


# ----- on the line to a node's client


class Send(Struct, frozen=True):
    """Send a message."""

    node_id: int
    pieces: Sequence[bytes]


class Tell(Struct, frozen=True):
    """Say whom the client is to do without in its current order."""

    node_id: int
    note: Absences


class Dismiss(Struct, frozen=True):
    """Say that nobody waits for the client's work any more."""

    node_id: int


class HangUp(Struct, frozen=True):
    """End the line, and with it the lease."""

    node_id: int


# ----- through Flower


class AskLease(Struct, frozen=True):
    """Open a line, and send the message that begins the lease with this ``number``."""

    node_id: int
    number: int
    site: LeaseSite


class AskWho(Struct, frozen=True):
    """Send a join request. An answer shows that the lease with this ``number`` is over.

    Flower hands out a message once. If the connection breaks just then, or the machine restarts
    later, no reply comes, while the SuperNode is online. A SuperNode takes its messages one at a
    time, oldest first. So if it answers a later one, it has none from before.

    That holds for the tested releases, but Flower calls it temporary. Without it, a lease that is
    alive but silent would be taken for lost, so check it for each new release.
    """

    node_id: int
    number: int


class Forward(Struct, frozen=True):
    """Send a message that was meant for a lease."""

    message: PackedMessage


class Hurry(Struct, frozen=True):
    """Call ``tick`` soon: there is something to send through Flower, or to expect from it."""


# ----- for the run


class Answer(Struct, frozen=True):
    """Give a message its one reply: packed if it has come over a line."""

    message_id: str
    reply: bytes | RecordDict | Error


class Interim(Struct, frozen=True):
    """Pass on what a node has sent ahead of its reply."""

    message_id: str
    data: bytes


class RecordOutage(Struct, frozen=True):
    """Record that an outage has begun, or that it ``is_over``."""

    at: float
    cause: str
    is_over: bool = False


class Log(Struct, frozen=True):
    """Write a line to the log."""

    level: int
    text: str


ForFlower = AskLease | AskWho | Forward
Action = Send | Tell | Dismiss | HangUp | ForFlower | Hurry | Answer | Interim | RecordOutage | Log
