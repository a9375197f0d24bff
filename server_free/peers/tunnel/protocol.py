"""Messages between a site and a relay: two bytes of length and MessagePack, inside TLS.

A site opens each connection with ``Hold``, ``Read`` or ``Answer``; the relay replies ``Accepted``
or ``Rejected``. After ``Hold``, the connection carries the relay's calls and pings. After ``Read``
and ``Answer``, both ends close TLS but not TCP, and the relay joins the two connections. What
follows is the peers' own TLS, so a second layer would only cost time.

The site checks the relay's certificate against the hash in its ticket before it shows the ticket.
An observer sees what it would see of a direct connection. A firewall that rejects a second
handshake on one connection must exempt the relay's address.
"""

from __future__ import annotations

from typing import Annotated, TypeVar

import msgspec

from ...errors import PeerError, WireError
from .connection import Connection
from .tickets import Node, Ticket

MAX_MESSAGE_BYTES = 1024
PING_S = 2.0
REDIAL_S = 5.0
"""A site registers anew if nothing has arrived for so long. Nobody can call it through a NAT that
has forgotten the connection, so it has to notice that well within its readers' deadline."""
SILENCE_S = 45.0
"""Both ends give up a control connection on which nothing has arrived for so long."""

CallId = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]


class TunnelError(PeerError):
    """A relay or a holder cannot be reached; the message says why."""


FAULTS = (OSError, PeerError)
"""Everything that the network or another machine can cause, including timeouts."""


class Message(msgspec.Struct, frozen=True, tag=True, forbid_unknown_fields=True):
    """Base class of all messages."""


class Hold(Message, frozen=True):
    """Registers the ticket's node for calls."""

    ticket: Ticket


class Read(Message, frozen=True):
    """Asks for a tunnel to a node of the ticket's run."""

    ticket: Ticket
    holder: Node


class Answer(Message, frozen=True):
    """The holder's end of the tunnel that a ``Call`` asked for."""

    ticket: Ticket
    call: CallId


class Accepted(Message, frozen=True):
    """The node is registered, or the tunnel is complete."""


class Rejected(Message, frozen=True, tag="Refused"):  # the name on the wire
    """The relay's last message on a connection."""

    reason: str


class Call(Message, frozen=True):
    """Tells a holder that a reader waits for it."""

    call: CallId


class Ping(Message, frozen=True):
    """Sent by the relay and returned by the site. It also keeps NATs and proxies open."""


_DECODER = msgspec.msgpack.Decoder(Hold | Read | Answer | Accepted | Rejected | Call | Ping)
M = TypeVar("M", bound=Message)


async def send(connection: Connection, message: Message) -> None:
    """Send one message."""
    body = msgspec.msgpack.encode(message)
    await connection.send(len(body).to_bytes(2) + body)


async def receive(connection: Connection, *expected: type[M]) -> M:
    """Return the next message; raises ``WireError`` unless it has one of the expected types."""
    size = int.from_bytes(await connection.receive_exactly(2))
    if size > MAX_MESSAGE_BYTES:
        raise WireError(f"a message has {size} bytes, allowed are {MAX_MESSAGE_BYTES}")
    try:
        message = _DECODER.decode(await connection.receive_exactly(size))
    except (msgspec.DecodeError, ValueError, RecursionError):
        raise WireError("a message is malformed; use one release of flwr-gossip") from None
    if not isinstance(message, expected):
        raise WireError(f"the message {type(message).__name__} is out of place")
    return message
