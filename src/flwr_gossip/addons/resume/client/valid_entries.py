"""Decides which of a node's saved states still count for the message that has come."""

from __future__ import annotations

from msgspec.structs import replace

from flwr_gossip.server_free.peers.types import RunContext

from .checkpoint_ref import CheckpointRef
from .state_store import Entry, Index, StateStore


def valid_entries(
    index: Index, context: RunContext, bookmark: CheckpointRef | None, shelf: StateStore
) -> tuple[Entry, ...]:
    """Return the entries without those of rounds that were not finished, or are repeated."""
    entries = tuple(
        replace(one, awaited=()) for one in index.entries if _is_published(one, bookmark, shelf)
    )
    if index.run_no == context.run_no:
        return entries
    if has_gone_back(index, context, bookmark):
        return tuple(one for one in entries if one.round <= context.resumed)
    # A resumed run repeats all messages after its checkpoint but the adopted training.
    return tuple(
        one
        for one in entries
        if one.is_before(context.resumed) or (one.is_trained and one.round <= context.adopted)
    )


def has_gone_back(index: Index, context: RunContext, bookmark: CheckpointRef | None) -> bool:
    """Return whether the run has only taken a new number, to give up the rounds to adopt.

    It keeps its certificate then, and does not repeat the messages that it has sent itself.
    """
    server = context.members.server
    if bookmark is None or not server or index.run_no == context.run_no:
        return False
    return (bookmark.context.members.server, bookmark.context.run_no) == (server, index.run_no)


def _is_published(entry: Entry, bookmark: CheckpointRef | None, shelf: StateStore) -> bool:
    if not entry.awaited or (bookmark and bookmark.entry == entry.number):
        return True
    # Later models may have pushed it out. A client removes an entry without a model before it
    # publishes any other.
    held = shelf.inventory()
    return held.issuperset(entry.awaited) or any(id.round > entry.round for id in held)
