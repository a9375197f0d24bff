"""A reference in Flower's context to the saved state from which ``Context.state`` descends.

After a crash, Flower hands out the context of an earlier message, and after a reboot an empty one.
The client detects this because the reference is then outdated or missing. The reference is in the
context only between two messages, when no code of the user runs.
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
    """The address of the local peer; "" if nothing more is to be saved."""
    process: int
    warning: str = ""
    """A problem with the saved states that the next report on a segment is to name."""

    def is_of(self, context: RunContext) -> bool:
        """Return whether this reference was made in the same run, for the same node."""
        saved = self.context
        return (saved.training, saved.run_no, saved.node) == (
            context.training,
            context.run_no,
            context.node,
        )


def take_checkpoint_ref(state: RecordDict) -> CheckpointRef | None:
    """Remove the reference from the node's Flower context, and return it."""
    if record_of(state, CHECKPOINT_REF_RECORD, ConfigRecord) is None:
        return None
    fields = state.pop(CHECKPOINT_REF_RECORD)["fields"]
    return msgspec.msgpack.decode(fields, type=CheckpointRef) if isinstance(fields, bytes) else None


def put_checkpoint_ref(state: RecordDict, ref: CheckpointRef | None) -> None:
    """Store a reference in the node's Flower context, at the end of a message."""
    if ref is not None:
        state[CHECKPOINT_REF_RECORD] = ConfigRecord({"fields": msgspec.msgpack.encode(ref)})
