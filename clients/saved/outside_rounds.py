"""Gives the state back and saves it around messages without rounds, such as evaluations.

These connect to the peer only in a new process, or if the state has changed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from logging import WARNING

from flwr.app import Context, RecordDict
from msgspec.structs import replace

from ...server_free.errors import GossipError, one_line
from ...server_free.messages import EvaluationRequest
from ...server_free.peers.client.connect import connect
from ...server_free.support.logs import log
from ..session import context_of, own_peer
from .bookmark import Bookmark, put_bookmark, this_process
from .snapshot import Snapshot
from .state_keeper import StateKeeper


def restored(
    request: EvaluationRequest, ctxt: Context, bookmark: Bookmark | None
) -> Bookmark | None:
    """Give the node its state for an evaluation, and return the bookmark of that state."""
    if request.checkpoint < 0:
        return None
    context, peer = context_of(request), own_peer(request, ctxt)
    if bookmark and bookmark.is_of(context) and bookmark.process == this_process():
        return replace(bookmark, round=request.round, context=context, peer=peer)
    with connect(peer, context, return_s=request.run.options.silence_s) as link:
        keeper = StateKeeper(link, ctxt.state, bookmark)
        keeper.go_on_from(keeper.after(request.round), request.round)
        return keeper.bookmark(peer, request.round)


@contextmanager
def saving_changes(state: RecordDict, bookmark: Bookmark | None) -> Iterator[None]:
    """Save the state if the block changes it, and put the bookmark back.

    A message of the project itself, such as a query, does not say whether it comes before the
    checkpoint of the latest round or after it. Its changes count as made before. If a resumed run
    sends it again, it therefore finds them made.
    """
    try:
        yield
    except Exception:  # anything else ends the process, and the state may be half changed
        put_bookmark(state, _after_message(state, bookmark))
        raise
    put_bookmark(state, _after_message(state, bookmark))


def _after_message(state: RecordDict, bookmark: Bookmark | None) -> Bookmark | None:
    if bookmark is None or not bookmark.peer:
        return bookmark
    if _has_changed(state, bookmark):
        try:
            with connect(bookmark.peer, bookmark.context) as link:
                keeper = StateKeeper(link, state, bookmark)
                keeper.save(bookmark.round)
                bookmark = keeper.bookmark(bookmark.peer, bookmark.round)
        except GossipError as error:
            log(WARNING, "gossip: Context.state was not saved: %s", one_line(error))
            return replace(bookmark, peer="")
    # The peer of a simulation ends with the run, and the project may send further messages.
    return replace(bookmark, peer="") if bookmark.context.final else bookmark


def _has_changed(state: RecordDict, bookmark: Bookmark) -> bool:
    with suppress(TypeError, OverflowError, UnicodeError):  # the next round warns of it
        return Snapshot.of(state).digest != bookmark.digest
    return False
