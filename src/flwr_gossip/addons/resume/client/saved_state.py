"""Restores ``Context.state`` from the node's peer before a message, and checkpoints it afterwards.

``gossip_mod`` uses this module in runs with a checkpoint. For an evaluation, or a message from the
project's code, the client connects to the peer only in a new process, or if the state has changed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from logging import WARNING
from typing import NamedTuple

from flwr.app import Context, RecordDict
from msgspec import structs

from flwr_gossip.addons.resume.section import NAME, SiteSection
from flwr_gossip.clients.outcomes import Work
from flwr_gossip.clients.seams import StateSaver
from flwr_gossip.clients.session import Session, context_of, local_peer_address, named_peer
from flwr_gossip.server_free.errors import GossipError, one_line
from flwr_gossip.server_free.messages import Stamp
from flwr_gossip.server_free.messages.requests import EvaluationRequest, SegmentRequest
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.platforms import this_process

from .checkpoint_ref import CheckpointRef, put_checkpoint_ref, take_checkpoint_ref
from .progress import progress_of
from .state_keeper import StateKeeper
from .state_store import Snapshot


class _Segment(NamedTuple):
    session: Session
    request: SegmentRequest
    keeper: StateKeeper


class SavedState(StateSaver):
    """Holds the context's checkpoint reference during a message, so user code cannot see it."""

    def __init__(self, ctxt: Context) -> None:
        self._ctxt = ctxt
        self._ref = take_checkpoint_ref(ctxt.state)
        self._segment: _Segment | None = None

    def restore(self, point: EvaluationRequest | Stamp | None) -> None:
        """Restore the state for an evaluation, or for a message of the project.

        The latter is answered even if the peer is unreachable. If ``point`` is None, the message is
        outside a run, and nothing is saved.
        """
        if isinstance(point, EvaluationRequest):
            peer = local_peer_address(point, self._ctxt)
            self._restore(peer, context_of(point), point.round, point.run.options.silence_s)
        elif point is None:
            self._ref = self._ref and structs.replace(self._ref, peer="")
        else:
            try:
                peer = named_peer(point.local, self._ctxt)
                self._restore(peer, _context_of(point, self._ref), point.round)
            except GossipError as error:
                self._do_without_peer(error)

    @contextmanager
    def saving_changes(self) -> Iterator[None]:
        """Save the state if the block changes it, and put the checkpoint reference back."""
        try:
            yield
        except Exception:  # anything else ends the process, and the state may be half changed
            self._save_changes()
            raise
        self._save_changes()

    def begin_segment(self, session: Session, request: SegmentRequest) -> None:
        """Restore the state from which a segment begins."""
        keeper = StateKeeper(session.peer_client, self._ctxt.state, self._ref)
        keeper.go_on_from(keeper.after(request.first - 1), request.first - 1)
        if request.first <= request.last and not request.run.local:
            keeper.create_index()
        self._segment = _Segment(session, request, keeper)

    def save_round(self, round: int) -> None:
        """Save the state at a real site, which may crash while the others keep its models."""
        if self._segment and not self._segment.request.run.local:
            self._segment.keeper.save(round, is_trained=True)

    def add_to(self, work: Work) -> Work:
        """Save the state; return ``work`` with the answer to a survey, and with any warning."""
        if self._segment is None:
            return work
        session, request, keeper = self._segment
        progress = progress_of(session, keeper) if request.survey else None
        if work.fault is None:  # else the peer may be gone
            with suppress(GossipError):  # the work is done, and the next order meets this error
                if request.first <= request.last:
                    keeper.save(request.last, is_trained=True)
                keeper.check_held()
        ref = keeper.checkpoint_ref(session.peer, request.last)
        # A simulated node without a state needs no context. The report has the warning.
        is_needed = ref.entry or keeper.has_index or not request.run.local
        self._ref = structs.replace(ref, warning="") if is_needed else None
        section = SiteSection(progress=progress, warning=keeper.warning)
        return structs.replace(work, sections={**work.sections, NAME: section})

    def end_segment(self) -> None:
        """Put the checkpoint reference back into the context."""
        put_checkpoint_ref(self._ctxt.state, self._ref)

    def _restore(self, peer: str, context: RunContext, round: int, return_s: float = 10.0) -> None:
        ref = self._ref
        # A replayed round has no order to train, which would have restored the state after it.
        is_behind = ref and ref.round <= context.resumed < min(round, context.kept_round)
        if ref and ref.is_of(context) and ref.process == this_process() and not is_behind:
            self._ref = structs.replace(ref, round=round, context=context, peer=peer)
            return
        with connect(peer, context, return_s=return_s) as peer_client:
            keeper = StateKeeper(peer_client, self._ctxt.state, ref)
            keeper.go_on_from(keeper.after(round), round)
            self._ref = keeper.checkpoint_ref(peer, round)

    def _save_changes(self) -> None:
        ref, state = self._ref, self._ctxt.state
        if ref and ref.peer and _has_changed(state, ref):
            try:
                with connect(ref.peer, ref.context) as peer_client:
                    keeper = StateKeeper(peer_client, state, ref)
                    keeper.save(ref.round)
                    self._ref = keeper.checkpoint_ref(ref.peer, ref.round)
            except GossipError as error:
                self._do_without_peer(error)
        put_checkpoint_ref(state, self._ref)

    def _do_without_peer(self, error: GossipError) -> None:
        text = (
            f"its Context.state is not saved, so a resumed run may lack changes: {one_line(error)}"
        )
        log(WARNING, "gossip: %s", text)
        if ref := self._ref:
            self._ref = structs.replace(ref, peer="", warning=ref.warning or text)


def _context_of(stamp: Stamp, ref: CheckpointRef | None) -> RunContext:
    """Return the run context with which to call the peer during a message of the project."""
    context = RunContext(
        stamp.training,
        stamp.key,
        stamp.node,
        segment="",
        addresses=(stamp.address,),
        resumed=stamp.resumed,
        run_no=stamp.run_no,
    )
    if ref and ref.is_of(context):  # the peer keeps the context of the last order
        context = ref.context
    return replace(context, checkpoint=stamp.checkpoint, kept_round=stamp.kept_round)


def _has_changed(state: RecordDict, ref: CheckpointRef) -> bool:
    with suppress(TypeError, OverflowError, UnicodeError):  # the next round warns of it
        return Snapshot.of(state).digest != ref.digest
    return False
