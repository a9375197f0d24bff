"""The storage of a client's checkpoints: an index, and portions of states.

Each is one message of ``Kind.STATE`` in the local peer, which serves it to nobody else. So it needs
no folder that the ClientApp's user can write in, and it is deleted with the training. A *slot* here
is just the number of such a message. The peer replaces a message atomically. The index is written
last, and never names a message that is being replaced.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import count, groupby
from typing import Annotated, Any

import msgspec
import numpy as np
from flwr.app import ArrayRecord, RecordDict

from flwr_gossip.server_free.arrays.checksums import checksum
from flwr_gossip.server_free.arrays.models import raw_metadata_of, with_metadata
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.flower_internals.packed_records import split_records, with_header
from flwr_gossip.server_free.messages import BUDGET_RECORD
from flwr_gossip.server_free.migrations.formats import SAVED_STATE
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.inventory import from_inventory, inventory_id
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId

INDEX = 0
"""The slot of the index. Portions of states have the others."""

NOWHERE = 0
"""The slot of a portion for which there was no room."""

LARGE_BYTES = 1 << 20


def free_slot(taken: Collection[int]) -> int:
    """Return the first slot for a portion that is not ``taken``."""
    return next(slot for slot in count(1) if slot not in taken)


@dataclass(frozen=True, slots=True)
class Portion:
    """Consecutive records of a state, in pieces that share the memory of their arrays."""

    pieces: list[bytes]
    digest: str

    @staticmethod
    def of(records: Mapping[str, Any]) -> Portion:
        """Return the records in the form of :mod:`.packed_records`."""
        pieces = with_header(*split_records(records))
        return Portion(pieces, checksum(pieces).hex())


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A ``Context.state``, serialized without pickle.

    Each large record is its own portion, which is saved only if it changes. Apps keep their whole
    dataset in the state, beside an optimizer that changes in each round.
    """

    portions: list[Portion]

    @staticmethod
    def of(state: RecordDict) -> Snapshot:
        """Serialize the state, except for the privacy count, which must never be rolled back."""
        records = [(key, r) for key, r in state.items() if not key.startswith(BUDGET_RECORD)]
        groups = groupby(records, lambda pair: pair[0] if _is_large(pair[1]) else None)
        return Snapshot([Portion.of(dict(group)) for _, group in groups])

    @property
    def digest(self) -> str:
        """A checksum that shows whether the state has changed."""
        return "".join(portion.digest for portion in self.portions)


def _is_large(record: object) -> bool:
    arrays = record.values() if isinstance(record, ArrayRecord) else ()
    return sum(len(array.data) for array in arrays) >= LARGE_BYTES


class Entry(msgspec.Struct, frozen=True):
    """One saved version of the node's ``Context.state``."""

    number: int
    """Counts the entries of a training from 1."""
    round: int
    is_trained: bool
    """True if it is the state after the training of ``round``, and not after a later order."""
    portions: tuple[tuple[str, Annotated[int, msgspec.Meta(ge=0)]], ...]
    """The digest and the slot of each portion."""
    checkpoint: int = -1
    """The round of the run's checkpoint when a message without rounds made this state."""

    def is_before(self, checkpoint: int) -> bool:
        """Return whether a run resumed from ``checkpoint`` does not repeat this state's message."""
        return self.round <= checkpoint and self.checkpoint < checkpoint

    @property
    def digest(self) -> str:
        """The digest of the state's :class:`.Snapshot`."""
        return "".join(digest for digest, _ in self.portions)


class Index(msgspec.Struct, frozen=True):
    """The table of contents."""

    run_no: int = 0
    num_entries: int = 0
    """The number of entries ever made."""
    entries: tuple[Entry, ...] = ()


@dataclass(frozen=True, slots=True)
class StateStore:
    """Reads and writes the messages of the node of ``peer_client``."""

    peer_client: PeerClient

    def read(self, slot: int, label: str = "") -> memoryview | None:
        """Return the content of a slot; None if it has none, or one with another ``label``."""
        node = self.peer_client.context.node
        (message,) = self.peer_client.fetch([ModelId(0, slot, node, Kind.STATE)], FetchTimeouts())
        if isinstance(message, Missing):
            if message.kind == "dropped":
                return None
            raise PeerError(f"the saved state of node {node} cannot be read: {message.reason}")
        metadata = raw_metadata_of(message)
        message = SAVED_STATE.upgrade(
            message, metadata.get("format"), f"the saved state of node {node}"
        )
        if metadata.get("label") != label or "data" not in message:
            return None
        return np.ascontiguousarray(message["data"]).data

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
        (listing,) = self.peer_client.fetch([inventory_id(node)], FetchTimeouts())
        if isinstance(listing, Missing):
            raise PeerError(f"the peer of node {node} does not list its models: {listing.reason}")
        return from_inventory(listing, node)
