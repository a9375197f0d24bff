"""Gives the state back and saves it around evaluations, and around messages of the project.

These connect to the peer only in a new process, or if the state has changed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace as with_fields
from logging import WARNING

from flwr.app import Context, RecordDict
from msgspec.structs import replace

from ....clients.session import configured_peer, context_of, own_peer
from ....server_free.errors import GossipError, one_line
from ....server_free.messages import Stamp
from ....server_free.peers.client.connect import connect
from ....server_free.peers.types import RunContext
from ....server_free.requests import EvaluationRequest
from ....server_free.support.logs import log
from .bookmark import Bookmark, put_bookmark, this_process
from .snapshot import Snapshot
from .state_keeper import StateKeeper


def restored(request: EvaluationRequest, ctxt: Context, bookmark: Bookmark | None) -> Bookmark:
    """Give the node its state for an evaluation, and return the bookmark of that state."""
    context, peer = context_of(request), own_peer(request, ctxt)
    silence_s = request.run.options.silence_s
    return _restored(peer, context, request.round, ctxt.state, bookmark, return_s=silence_s)


def restored_for_project(
    stamp: Stamp | None, ctxt: Context, bookmark: Bookmark | None
) -> Bookmark | None:
    """Do the same for a message of the project, which is answered even if the peer is away.

    Without a stamp the message is outside a run, and nothing is saved.
    """
    if stamp is None:
        return bookmark and replace(bookmark, peer="")
    context = RunContext(
        stamp.training,
        stamp.key,
        stamp.node,
        segment="",
        addresses=(stamp.address,),
        resumed=stamp.resumed,
        adopted=stamp.adopted,
        run_no=stamp.run_no,
    )
    if bookmark and bookmark.is_of(context):  # the peer keeps what the last order has told it
        context = bookmark.context
    context = with_fields(context, checkpoint=stamp.checkpoint, adopted=stamp.adopted)
    try:
        peer = stamp.local or configured_peer(ctxt)
        return _restored(peer, context, stamp.round, ctxt.state, bookmark)
    except GossipError as error:
        return _without_peer(bookmark, error)


def _restored(
    peer: str,
    context: RunContext,
    round: int,
    state: RecordDict,
    bookmark: Bookmark | None,
    return_s: float = 10.0,
) -> Bookmark:
    if bookmark and bookmark.is_of(context) and bookmark.process == this_process():
        return replace(bookmark, round=round, context=context, peer=peer)
    with connect(peer, context, return_s=return_s) as link:
        keeper = StateKeeper(link, state, bookmark)
        keeper.go_on_from(keeper.after(round), round)
        return keeper.bookmark(peer, round)


@contextmanager
def saving_changes(state: RecordDict, bookmark: Bookmark | None) -> Iterator[None]:
    """Save the state if the block changes it, and put the bookmark back."""
    try:
        yield
    except Exception:  # anything else ends the process, and the state may be half changed
        put_bookmark(state, _after_message(state, bookmark))
        raise
    put_bookmark(state, _after_message(state, bookmark))


def _after_message(state: RecordDict, bookmark: Bookmark | None) -> Bookmark | None:
    if bookmark is None or not bookmark.peer or not _has_changed(state, bookmark):
        return bookmark
    try:
        with connect(bookmark.peer, bookmark.context) as link:
            keeper = StateKeeper(link, state, bookmark)
            keeper.save(bookmark.round)
            return keeper.bookmark(bookmark.peer, bookmark.round)
    except GossipError as error:
        return _without_peer(bookmark, error)


def _without_peer(bookmark: Bookmark | None, error: GossipError) -> Bookmark | None:
    text = f"its Context.state is not saved, so a resumed run may lack changes: {one_line(error)}"
    log(WARNING, "gossip: %s", text)
    return bookmark and replace(bookmark, peer="", warning=bookmark.warning or text)


def _has_changed(state: RecordDict, bookmark: Bookmark) -> bool:
    with suppress(TypeError, OverflowError, UnicodeError):  # the next round warns of it
        return Snapshot.of(state).digest != bookmark.digest
    return False
