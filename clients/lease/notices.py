"""Passes the ServerApp's news about absent nodes on to a client that works on an order."""

from __future__ import annotations

import msgspec
from flwr.app import Metadata

from flwr_gossip.server_free.messages.leases import Absences
from flwr_gossip.server_free.peers.client.connect import Notices
from flwr_gossip.server_free.peers.types import LeftBehind

from .serving import check_run, has_lease, is_dismissed, received_notices


def notices_of(metadata: Metadata) -> Notices | None:
    """Return the callbacks for a message. Only a lease brings news during an order."""
    if not has_lease(metadata):
        return None
    return Notices(lambda: absences_of(metadata).unheard, lambda: _poll_failed(metadata))


def _poll_failed(metadata: Metadata) -> frozenset[int]:
    check_still_awaited(metadata)  # every wait for another node polls this
    return absences_of(metadata).failed


def absences_of(metadata: Metadata) -> Absences:
    """Return the latest notice about a message."""
    notices = received_notices(metadata)
    return msgspec.json.decode(notices[-1], type=Absences) if notices else Absences()


def check_still_awaited(metadata: Metadata) -> None:
    """Raise ``PeerError`` if the run is gone, and ``LeftBehind`` if it goes on without the node."""
    check_run(metadata)
    if is_dismissed(metadata):
        raise LeftBehind("the ServerApp went on without it")
