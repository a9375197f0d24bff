"""A client-side cache of a node's newest publications, which saves reading them back over gRPC.

Under a lease, a mean is averaged in a later order than the training. Fetching this node's model
parts and bases (the weights from which training began) from the local peer would then cost as much
CPU time as sending them to another site.
"""

from __future__ import annotations

from flwr_gossip.server_free.arrays.models import Model, ReadOnlyModel, raw_metadata_of, read_only
from flwr_gossip.server_free.peers.types import Kind, ModelId, RunContext

_CACHED_KINDS = (Kind.HALF_STEP, Kind.PRIVATE, Kind.BASE, Kind.PART, Kind.ORDERED, Kind.TRAINED)
"""Excludes the sums of a mean: a peer that is short of memory evicts sums that it has delivered."""


class PublishedMessages:
    """Read-only views of one round's messages. Each is returned once; training clears the cache."""

    def __init__(self, context: RunContext) -> None:
        self.run = context.training, context.key, context.run_no  # a resume may reuse the ids
        self._messages: dict[ModelId, Model] = {}

    def add(self, id: ModelId, message: Model) -> None:
        """Cache a message; first clear the cache if it has an older round or an ``ORDERED`` id."""
        if id.kind not in _CACHED_KINDS or not id.round:
            return
        if any(old.round < id.round or old.kind == Kind.ORDERED for old in self._messages):
            self.close()
        views = ReadOnlyModel((name, read_only(array[...])) for name, array in message.items())
        views.metadata = raw_metadata_of(message)
        self._messages[id] = views

    def take(self, id: ModelId) -> Model | None:
        """Remove and return a message, or return None if it must come from the peer."""
        return self._messages.pop(id, None)

    def close(self) -> None:
        """Free the messages."""
        self._messages = {}
