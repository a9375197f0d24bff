"""A note in Flower's context that says from which saved state the present one descends.

After a crash, Flower hands out the context of an earlier message, and after a reboot an empty one.
The note is then outdated or missing. It is in the context only between two messages, when no code
of the user runs.
"""

from __future__ import annotations

import msgspec
from flwr.app import ConfigRecord, RecordDict

from flwr_gossip.clients.user.records import record_of
from flwr_gossip.server_free.messages import CHECKPOINT_REF_RECORD
from flwr_gossip.server_free.peers.types import RunContext


class CheckpointRef(msgspec.Struct, frozen=True):
    """The latest saved state of a context, and what it takes to save the next one."""

    entry: int
    """The number of that state, or 0 if there is none."""
    digest: str
    round: int
    """The last round of the latest order."""
    context: RunContext
    peer: str
    """The local address of the own peer; "" if nothing more is to be saved."""
    process: int
    warning: str = ""
    """A problem with the saved states that the next report on a segment is to name."""

    def is_of(self, context: RunContext) -> bool:
        """Return whether it was made in the same run, for the same node."""
        own = self.context
        return (own.training, own.run_no, own.node) == (
            context.training,
            context.run_no,
            context.node,
        )


def take_checkpoint_ref(state: RecordDict) -> CheckpointRef | None:
    """Remove the bookmark from the node's Flower context, and return it."""
    if record_of(state, CHECKPOINT_REF_RECORD, ConfigRecord) is None:
        return None
    fields = state.pop(CHECKPOINT_REF_RECORD)["fields"]
    return msgspec.msgpack.decode(fields, type=CheckpointRef) if isinstance(fields, bytes) else None


def put_checkpoint_ref(state: RecordDict, bookmark: CheckpointRef | None) -> None:
    """Store a bookmark in the node's Flower context, at the end of a message."""
    if bookmark is not None:
        state[CHECKPOINT_REF_RECORD] = ConfigRecord({"fields": msgspec.msgpack.encode(bookmark)})
