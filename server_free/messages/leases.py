"""The Flower message that begins a lease, and the reply that ends it.

A Flower message takes seconds to start a ClientApp. So in a deployment, one message begins a
*lease*: until the lease ends, the ServerApp sends all further messages for that node through the
node's peer. ``strategies/control/`` has the ServerApp's side, and ``clients/lease/`` the client's.
"""

from __future__ import annotations

from typing import ClassVar, Literal

import msgspec

from . import SERVER, Count, Payload, Seconds

LAST_REPLY = "flwr-gossip.last-reply"
"""Key of the array that carries ``LeaseReply.reply``: a proxy would refuse so large a value."""

MAX_INTERIM_BYTES = 256 << 20
"""Limits the unread interim replies to one message, of which a node can send any number."""

Ending = Literal["told", "uncalled", "silent", "cut"]
"""Why a lease has ended.

The ServerApp ended it ("told"), never reached the client ("uncalled") or fell silent later
("silent"), or the client had an error ("cut").
"""


class Absences(msgspec.Struct, frozen=True):
    """The ServerApp's notice of absent nodes to a working client.

    It replaces earlier notices about the same order.
    """

    unheard: frozenset[int] = frozenset()
    """The nodes that the ServerApp currently hears nothing from, although it hears most others."""
    failed: frozenset[int] = frozenset()
    """The nodes that have failed in this order, so that no new client of theirs will begin it."""
    is_spoiled: bool = False
    """True if a node has done without the others during an outage, so the order is repeated."""


class LeaseRequest(Payload, frozen=True, kw_only=True):
    """Asks a client to take its further messages from its peer.

    The Flower message may also carry the initial arrays (``INITIAL_RECORD``), because a peer
    receives large messages slowly over long distances. The later message that needs these arrays
    then has an empty ``ConfigRecord`` in their place.

    Attributes
    ----------
    invitation : bytes
        The keys with which the client and the ServerApp find and trust each other.
    address, certificate : str
        The address and certificate of the peer that the ServerApp calls.
    call_s : float
        Seconds for which the client waits for the ServerApp's first call.
    silence_s : float
        Seconds without a word from the ServerApp after which an idle client ends the lease.
    hung_up_s : float
        The same timeout if the ServerApp's connection was closed. A busy client then ends its
        message if it finishes no round in this time, or in twice the time of its recent rounds.
    return_s : float
        Seconds for which the client's own peer may be unavailable.
    round_s : float
        Seconds that a round took before this lease, or 0. It counts as one of the recent rounds.
    """

    KIND: ClassVar[str] = "lease request"

    invitation: bytes
    address: str
    certificate: str
    call_s: Seconds
    silence_s: Seconds
    hung_up_s: Seconds
    return_s: Seconds
    round_s: Seconds = 0.0


class LeaseReply(Payload, frozen=True, kw_only=True):
    """Ends a lease.

    Attributes
    ----------
    ending : Ending
        Why the lease has ended.
    reason : str
        The client's error, if it had one.
    taken : int
        The number of messages that the client has received. Later ones can safely be resent.
    reply : bytes
        The packed reply to the last of them, if the ServerApp may not have it.
    """

    KIND: ClassVar[str] = "lease reply"
    READER: ClassVar[str] = SERVER

    ending: Ending
    reason: str = ""
    taken: Count = 0
    reply: bytes = b""
