"""Keeps a node's newest messages in its client, which would otherwise read them back over gRPC.

Under a lease, a mean is averaged in a later order than the training. Reading the own parts and
bases back from the peer would cost as much CPU time as sending them to another site.
"""

from __future__ import annotations

from flwr_gossip.server_free.arrays.models import Model, ReadOnlyModel, raw_metadata_of, read_only
from flwr_gossip.server_free.peers.types import Kind, ModelId, RunContext

_READ_AGAIN = (Kind.HALF_STEP, Kind.PRIVATE, Kind.BASE, Kind.PART, Kind.ORDERED)
"""Not the sums of a mean: a peer that is short of memory frees those that it has delivered."""


class PublishedMessages:
    """Views of the messages of one round. Each is handed out once, and a training frees them."""

    def __init__(self, context: RunContext) -> None:
        self.run = context.training, context.key, context.run_no  # a resume may reuse the ids
        self._messages: dict[ModelId, Model] = {}

    def add(self, id: ModelId, message: Model) -> None:
        """Keep a message, in place of those of older rounds and of an earlier ordered model."""
        if id.kind not in _READ_AGAIN or not id.round:
            return
        if any(old.round < id.round or old.kind == Kind.ORDERED for old in self._messages):
            self.close()
        views = ReadOnlyModel((name, read_only(array[...])) for name, array in message.items())
        views.metadata = raw_metadata_of(message)
        self._messages[id] = views

    def take(self, id: ModelId) -> Model | None:
        """Hand out a message, or return None if it must come from the peer."""
        return self._messages.pop(id, None)

    def close(self) -> None:
        """Free the messages."""
        self._messages = {}
