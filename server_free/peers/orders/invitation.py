"""The credentials of a lease's control channel: the invitation and the ServerApp's signed call.

The ServerApp sends the invitation in a Flower message. With it, the client opens an *inbox* for
orders at its peer. On the wire, an inbox is called a *desk*.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.own_keys import MAX_CERTIFICATE
from flwr_gossip.server_free.peers.types import KEY_BYTES
from flwr_gossip.server_free.support.logs import sanitize

DESK_BYTES = 16
MAX_INVITATION_BYTES = 64 << 10


class Invitation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The credentials for one lease of one node.

    ``desk`` is the inbox's random name, and ``server`` the ServerApp's certificate. ``key``
    encrypts orders and reports; only the ServerApp and the client know it, not the peer.
    ``tickets`` admit the peer to the run's relays.
    """

    desk: Annotated[bytes, Meta(min_length=DESK_BYTES, max_length=DESK_BYTES)]
    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    server: Annotated[str, Meta(min_length=1, max_length=MAX_CERTIFICATE)]
    max_bytes: Annotated[int, Meta(ge=1)]
    tickets: tuple[bytes, ...] = ()

    def __repr__(self) -> str:
        return f"Invitation(desk={self.desk.hex()})"

    def encode(self) -> bytes:
        """Serialize the invitation for a Flower message."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Invitation:
        """Deserialize an invitation; raises ``WireError``."""
        if len(data) > MAX_INVITATION_BYTES:
            raise WireError(
                f"the invitation has {len(data)} bytes, above the limit of {MAX_INVITATION_BYTES}"
            )
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise WireError(f"the invitation is malformed: {sanitize(str(error))}") from None


def call_text(call: pb.DeskCall) -> bytes:
    """Return the bytes that the ServerApp signs to authenticate its call to an inbox."""
    return ascii(("call", call.desk, call.attempt)).encode()
