"""The stored form of a client's saves: an index, portions of states, and pages of rounds.

Each is one message of ``Kind.STATE`` in the own peer, which serves it to nobody else. So it needs
no folder that the ClientApp's user can write in, and it is deleted with the training. The peer
replaces a message atomically. The index is written last, and never names one that is being
replaced.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Annotated

import msgspec
import numpy as np

from flwr_gossip.server_free.arrays.models import raw_metadata_of, with_metadata
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.migrations.formats import SAVED_STATE
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.inventory import from_inventory, inventory_id
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId

INDEX = 0
"""The slot of the index. Portions of states have the odd slots, and pages the other even ones."""

NOWHERE = 0
"""The slot of a portion for which there was no room."""


def page_slot(page: int) -> int:
    """Return the slot of a page of rounds, counted from 0."""
    return 2 + 2 * page


def free_slot(taken: Collection[int]) -> int:
    """Return the first slot for a portion that is not ``taken``."""
    return next(slot for slot in count(1, 2) if slot not in taken)


class Entry(msgspec.Struct, frozen=True):
    """A state of the node."""

    number: int
    """Counts the entries of a training from 1."""
    round: int
    is_trained: bool
    """True if it is the state after the training of ``round``, and not after a later order."""
    portions: tuple[tuple[str, Annotated[int, msgspec.Meta(ge=0)]], ...]
    """The digest and the slot of each."""
    awaited: tuple[ModelId, ...] = ()
    """The messages of the round's model, while it is not certain that they were published."""
    checkpoint: int = -1
    """The round of the run's checkpoint when a message without rounds made this state."""

    def is_before(self, checkpoint: int) -> bool:
        """Return whether a run that is resumed from ``checkpoint`` leaves its message unsent."""
        return self.round <= checkpoint and self.checkpoint < checkpoint

    @property
    def digest(self) -> str:
        """That of its :class:`.Snapshot`."""
        return "".join(digest for digest, _ in self.portions)


class RoundLog(msgspec.Struct, frozen=True):
    """The rounds that the node has finished in its latest order."""

    order: str = ""
    first: int = 0
    """The first round of that order."""
    release: str = ""
    """That of the client, since no other one can read the rounds; "" if some are lacking."""
    num_pages: int = 0
    tail: tuple[tuple[int, bytes], ...] = ()
    """The latest rounds with their outcomes. The earlier ones are on pages."""


class Index(msgspec.Struct, frozen=True):
    """The table of contents."""

    run_no: int = 0
    num_entries: int = 0
    """Of all that were ever made."""
    entries: tuple[Entry, ...] = ()
    log: RoundLog = RoundLog()


@dataclass(frozen=True, slots=True)
class StateStore:
    """Reads and writes the messages of the node of ``peer_client``."""

    peer_client: PeerClient

    def read(self, slot: int, label: str = "") -> memoryview | None:
        """Return the content of a slot; None if it has none, or one with another ``label``."""
        node = self.peer_client.context.node
        (found,) = self.peer_client.fetch([ModelId(0, slot, node, Kind.STATE)], FetchTimeouts())
        if isinstance(found, Missing):
            if found.kind == "dropped":
                return None
            raise PeerError(f"the saved state of node {node} cannot be read: {found.reason}")
        about = raw_metadata_of(found)
        found = SAVED_STATE.upgrade(found, about.get("format"), f"the saved state of node {node}")
        if about.get("label") != label or "data" not in found:
            return None
        return np.ascontiguousarray(found["data"]).data

    def write(self, slot: int, pieces: Sequence[bytes], label: str = "") -> None:
        """Replace the content of a slot; raises ``MailboxFull`` if the peer has no room."""
        data = {"data": np.frombuffer(b"".join(pieces), np.uint8)}
        message = with_metadata(data, format=str(SAVED_STATE.number), label=label)
        self.peer_client.publish(
            ModelId(0, slot, self.peer_client.context.node, Kind.STATE), message, ()
        )

    def inventory(self) -> set[ModelId]:
        """Return the ids of the node's models and saved states that the peer has."""
        node = self.peer_client.context.node
        (found,) = self.peer_client.fetch([inventory_id(node)], FetchTimeouts())
        if isinstance(found, Missing):
            raise PeerError(f"the peer of node {node} does not list its models: {found.reason}")
        return from_inventory(found, node)
