"""The peers that earlier runs on this machine have reached, by Flower node id.

A running ClientApp cannot tell the ServerApp anything, so the address of a peer comes only with a
reply, which ends that process. If the address is known, the lease can begin first and carry the
join request, which saves a Flower message.

The file is a cache, and may be deleted. A client refuses a lease for another peer than its own, and
the roster is made from the join replies alone.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from flwr_gossip.server_free.files import flower_home, to_json, write_atomic
from flwr_gossip.server_free.messages import JoinReply

MAX_PEERS = 2000
"""The file keeps the latest ones: without a key, a SuperNode has a new id after each start."""


def known_peers() -> dict[int, JoinReply]:
    """Return the latest join replies of the nodes; none if the file cannot be read."""
    try:
        return msgspec.json.decode(_path().read_bytes(), type=dict[int, JoinReply])
    except (OSError, RuntimeError, ValueError, msgspec.DecodeError):
        return {}


def remember_peers(asked: Collection[int], reached: Mapping[int, JoinReply]) -> None:
    """Note which of the nodes that were ``asked`` for a lease have begun it."""
    others = {node_id: one for node_id, one in known_peers().items() if node_id not in asked}
    latest = dict([*others.items(), *reached.items()][-MAX_PEERS:])
    with suppress(OSError, RuntimeError):  # the latter for a user without a home
        _path().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(_path(), [to_json(latest)])


def _path() -> Path:
    return flower_home() / "gossip" / "known-peers.json"
