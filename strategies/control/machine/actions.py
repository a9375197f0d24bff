"""The side effects that :class:`.Control`, the ServerApp's state machine for leases, requests.

The machine does no I/O itself. The lease manager executes these actions, and must keep their order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from flwr.app import ArrayRecord, Error, RecordDict
from msgspec import Struct

from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.messages.leases import Absences


class LeaseSite(NamedTuple):
    """A node's name for the log, its join reply, and the initial model if it still needs that."""

    name: str
    join_reply: JoinReply
    initial: ArrayRecord | None = None

    @property
    def peer(self) -> tuple[str, str]:
        """The address and the certificate of its peer."""
        return self.join_reply.peer, self.join_reply.certificate


class PackedMessage(NamedTuple):
    """A serialized message for a node; ``is_of_project`` is True if the user's code sent it.

    If it has ``initial`` arrays, ``short`` is serialized without them; see :class:`.LeaseRequest`.
    """

    id: str
    node_id: int
    expires_at: float
    is_of_project: bool
    pieces: Sequence[bytes]
    initial: object = None
    short: Sequence[bytes] = ()


# ----- on the connection to a node's client


class Send(Struct, frozen=True):
    """Send a message."""

    node_id: int
    pieces: Sequence[bytes]


class Tell(Struct, frozen=True):
    """Tell the client which nodes not to wait for in its current order."""

    node_id: int
    note: Absences


class Dismiss(Struct, frozen=True):
    """Tell the client that nobody waits for its work any more."""

    node_id: int


class HangUp(Struct, frozen=True):
    """Close the connection, which ends the lease."""

    node_id: int


# ----- through Flower


class AskLease(Struct, frozen=True):
    """Open a connection, and send the message that begins the lease with this ``number``."""

    node_id: int
    number: int
    site: LeaseSite


class AskWho(Struct, frozen=True):
    """Probe a node with a join request. Its own reply shows that the lease ``number`` is over.

    Flower delivers a message at most once. If the connection breaks just then, or the machine
    restarts later, no reply comes although the SuperNode is online. A SuperNode handles its
    messages one at a time, oldest first. So if it answers a later message, no earlier message is
    still running.

    This order holds for the tested releases, but Flower calls it temporary. Without it, a lease
    that is alive but silent would count as lost, so check it for each new release.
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
    """Deliver a message's only final reply, which is serialized if it came over a lease."""

    message_id: str
    reply: bytes | RecordDict | Error


class Interim(Struct, frozen=True):
    """Pass on what a node has sent ahead of its reply."""

    message_id: str
    data: bytes


class RecordOutage(Struct, frozen=True):
    """Record the start of an outage, or its end if ``is_over`` is True."""

    at: float
    cause: str
    is_over: bool = False


class Log(Struct, frozen=True):
    """Write a line to the log."""

    level: int
    text: str


ForFlower = AskLease | AskWho | Forward
Action = Send | Tell | Dismiss | HangUp | ForFlower | Hurry | Answer | Interim | RecordOutage | Log
