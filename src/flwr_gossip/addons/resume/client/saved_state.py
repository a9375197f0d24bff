"""Fills the client's seam for checkpoints during one message.

An evaluation or a message of the project connects to the peer only in a new process, or if it has
changed the state.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from logging import WARNING

from flwr.app import Context, RecordDict
from msgspec import structs

from flwr_gossip.addons.resume.section import NAME, SiteSection
from flwr_gossip.clients.outcomes import Work
from flwr_gossip.clients.seams import RoundSaver, StateSaver
from flwr_gossip.clients.session import Session, context_of, local_peer_address, named_peer
from flwr_gossip.server_free.errors import GossipError, one_line
from flwr_gossip.server_free.messages import Stamp
from flwr_gossip.server_free.messages.requests import EvaluationRequest, SegmentRequest
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.platforms import this_process

from .checkpoint_ref import CheckpointRef, put_checkpoint_ref, take_checkpoint_ref
from .saved_rounds import SavedRounds
from .snapshot import Snapshot
from .state_keeper import StateKeeper


class SavedState(StateSaver):
    """Has the context's bookmark while code of the user runs, which must not see it."""

    def __init__(self, ctxt: Context) -> None:
        self._ctxt = ctxt
        self._bookmark = take_checkpoint_ref(ctxt.state)
        self._rounds: SavedRounds | None = None

    def restore(self, point: EvaluationRequest | Stamp | None) -> None:
        """Give the state back for an evaluation, or for a message of the project.

        The latter is answered even if the peer is away. Without a stamp it is outside a run, and
        nothing is saved.
        """
        if isinstance(point, EvaluationRequest):
            peer = local_peer_address(point, self._ctxt)
            self._restore(peer, context_of(point), point.round, point.run.options.silence_s)
        elif point is None:
            self._bookmark = self._bookmark and structs.replace(self._bookmark, peer="")
        else:
            try:
                peer = named_peer(point.local, self._ctxt)
                self._restore(peer, _context_of(point, self._bookmark), point.round)
            except GossipError as error:
                self._do_without_peer(error)

    @contextmanager
    def saving_changes(self) -> Iterator[None]:
        """Save the state if the block changes it, and put the bookmark back."""
        try:
            yield
        except Exception:  # anything else ends the process, and the state may be half changed
            self._save_changes()
            raise
        self._save_changes()

    def begin_rounds(self, session: Session, request: SegmentRequest) -> RoundSaver:
        """Give the state back for a segment, and return what saves its rounds."""
        self._rounds = SavedRounds(session, request, self._ctxt.state, self._bookmark)
        return self._rounds

    def add_to(self, work: Work) -> Work:
        """Save what is left; return the work with the answer to a survey, and with a warning."""
        if self._rounds is None:
            return work
        progress = self._rounds.progress()
        self._bookmark = self._rounds.close(has_failed=work.fault is not None)
        section = SiteSection(progress=progress, warning=self._rounds.warning)
        return structs.replace(work, sections={**work.sections, NAME: section})

    def end_segment(self) -> None:
        """Put the bookmark back."""
        put_checkpoint_ref(self._ctxt.state, self._bookmark)

    def _restore(self, peer: str, context: RunContext, round: int, return_s: float = 10.0) -> None:
        bookmark = self._bookmark
        if bookmark and bookmark.is_of(context) and bookmark.process == this_process():
            self._bookmark = structs.replace(bookmark, round=round, context=context, peer=peer)
            return
        with connect(peer, context, return_s=return_s) as link:
            keeper = StateKeeper(link, self._ctxt.state, bookmark)
            keeper.go_on_from(keeper.after(round), round)
            self._bookmark = keeper.checkpoint_ref(peer, round)

    def _save_changes(self) -> None:
        bookmark, state = self._bookmark, self._ctxt.state
        if bookmark and bookmark.peer and _has_changed(state, bookmark):
            try:
                with connect(bookmark.peer, bookmark.context) as link:
                    keeper = StateKeeper(link, state, bookmark)
                    keeper.save(bookmark.round)
                    self._bookmark = keeper.checkpoint_ref(bookmark.peer, bookmark.round)
            except GossipError as error:
                self._do_without_peer(error)
        put_checkpoint_ref(state, self._bookmark)

    def _do_without_peer(self, error: GossipError) -> None:
        text = (
            f"its Context.state is not saved, so a resumed run may lack changes: {one_line(error)}"
        )
        log(WARNING, "gossip: %s", text)
        if bookmark := self._bookmark:
            self._bookmark = structs.replace(bookmark, peer="", warning=bookmark.warning or text)


def _context_of(stamp: Stamp, bookmark: CheckpointRef | None) -> RunContext:
    """Return the node's role during a message of the project."""
    context = RunContext(
        stamp.training,
        stamp.key,
        stamp.node,
        segment="",
        addresses=(stamp.address,),
        resumed=stamp.resumed,
        run_no=stamp.run_no,
    )
    if bookmark and bookmark.is_of(context):  # the peer keeps what the last order has told it
        context = bookmark.context
    return replace(context, checkpoint=stamp.checkpoint, adopted=stamp.adopted)


def _has_changed(state: RecordDict, bookmark: CheckpointRef) -> bool:
    with suppress(TypeError, OverflowError, UnicodeError):  # the next round warns of it
        return Snapshot.of(state).digest != bookmark.digest
    return False
