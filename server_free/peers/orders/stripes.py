"""Striping: the ServerApp sends a large order in slices, over parallel connections.

A peer's port is open to strangers, so its receive window is only about 110 kB per connection. A
larger window would let them fill its memory. So the order is replaced by invitations to further
*inboxes* (the client's ends of such connections). Each inbox gets one stripe, with the same
protection as any order.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Annotated

import msgspec

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.support.logs import sanitize

MAX_STRIPES = 16
MIN_STRIPE_BYTES = 512 << 10
"""Opening a connection takes as long as sending two of these, so only three or more save time."""
SHARED_STRIPES = 96
"""With this many stripes in flight, each node gets only its share, to save file descriptors."""
WORTHWHILE_S = 1.0
"""Orders that take less time on a single connection stay whole, since handshakes cost CPU time."""
_BYTES_PER_ROUND_TRIP = 110_000

_Invitations = Annotated[list[bytes], msgspec.Meta(min_length=1, max_length=MAX_STRIPES)]


def stripe_bytes(size: int, round_trip_s: float, num_open: int, num_nodes: int) -> int:
    """Return the size of an order's stripes, or ``size`` if it is sent whole.

    ``num_open`` stripes are already in flight, to any of the ``num_nodes`` nodes.
    """
    count = min(MAX_STRIPES, size // MIN_STRIPE_BYTES)
    if count < 3 or size / _BYTES_PER_ROUND_TRIP * round_trip_s < WORTHWHILE_S:
        return size
    if num_open >= SHARED_STRIPES:
        count = min(count, SHARED_STRIPES // num_nodes)
    return math.ceil(size / max(1, count))


def encode_stripes(invitations: Sequence[bytes]) -> bytes:
    """Serialize the stripes' invitations, which are sent in place of the order."""
    return msgspec.msgpack.encode(invitations)


def decode_stripes(data: bytes) -> list[bytes]:
    """Return the invitations for the stripes of an order; raises ``WireError``."""
    try:
        return list(msgspec.msgpack.decode(data, type=_Invitations))
    except (msgspec.DecodeError, RecursionError) as error:
        raise WireError(f"the list of stripes is malformed: {sanitize(str(error))}") from None
