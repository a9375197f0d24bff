"""The ServerApp's on-disk cache of the peers that earlier runs have reached, by Flower node id.

A running ClientApp cannot send the ServerApp anything, so a peer's address comes only with a reply,
which ends that process. With a cached address, the lease can begin first and carry the join
request, which saves a Flower message.

The file may be outdated or deleted. A client refuses a lease that names another peer than its own,
and the roster is built from fresh join replies alone.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from flwr_gossip.server_free.files import flower_home, to_json, write_atomic
from flwr_gossip.server_free.messages import JoinReply

MAX_PEERS = 2000
"""Only the latest peers are kept: without a key, a SuperNode has a new id after each start."""


def known_peers() -> dict[int, JoinReply]:
    """Return the latest join replies of the nodes; none if the file cannot be read."""
    try:
        return msgspec.json.decode(_path().read_bytes(), type=dict[int, JoinReply])
    except (OSError, RuntimeError, ValueError, msgspec.DecodeError):
        return {}


def remember_peers(requested: Collection[int], reached: Mapping[int, JoinReply]) -> None:
    """Cache the ``reached`` nodes, and evict the others whose leases were ``requested``."""
    retained = {
        node_id: reply for node_id, reply in known_peers().items() if node_id not in requested
    }
    latest = dict([*retained.items(), *reached.items()][-MAX_PEERS:])
    with suppress(OSError, RuntimeError):  # the latter for a user without a home
        _path().parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(_path(), [to_json(latest)])


def _path() -> Path:
    return flower_home() / "gossip" / "known-peers.json"
