"""Decides which of a node's saved states (entries) are still valid when a message arrives.

An entry is invalid if the client died before it published that round's model, or if a resumed run
repeats the work. Such a run may instead *adopt* (reuse) the rounds after its checkpoint.
"""

from __future__ import annotations

from msgspec.structs import replace

from flwr_gossip.server_free.peers.types import RunContext

from .checkpoint_ref import CheckpointRef
from .state_store import Entry, Index, StateStore


def valid_entries(
    index: Index, context: RunContext, ref: CheckpointRef | None, store: StateStore
) -> tuple[Entry, ...]:
    """Return the index's entries, except for unfinished rounds and work that is repeated."""
    entries = tuple(
        replace(entry, awaited=()) for entry in index.entries if _is_published(entry, ref, store)
    )
    if index.run_no == context.run_no:
        return entries
    if has_gone_back(index, context, ref):
        return tuple(entry for entry in entries if entry.round <= context.resumed)
    # A resumed run repeats all messages after its checkpoint, except for the adopted rounds.
    return tuple(
        e
        for e in entries
        if e.is_before(context.resumed) or (e.is_trained and e.round <= context.adopted)
    )


def has_gone_back(index: Index, context: RunContext, ref: CheckpointRef | None) -> bool:
    """Return whether the same ServerApp has taken a new run number, to roll back later rounds.

    It keeps its certificate then, and does not repeat the messages that it has sent itself.
    """
    server = context.members.server
    if ref is None or not server or index.run_no == context.run_no:
        return False
    return (ref.context.members.server, ref.context.run_no) == (server, index.run_no)


def _is_published(entry: Entry, ref: CheckpointRef | None, store: StateStore) -> bool:
    if not entry.awaited or (ref and ref.entry == entry.number):
        return True
    # Later models may have evicted the entry's model. They prove that it was published, since a
    # client removes an entry without a model before it publishes any other model.
    stored = store.inventory()
    return stored.issuperset(entry.awaited) or any(id.round > entry.round for id in stored)
