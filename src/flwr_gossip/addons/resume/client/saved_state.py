"""Fills the client's seam for checkpoints during one message."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import replace

from flwr.app import Context

from ....clients.outcomes import Work
from ....clients.seams import RoundSaver, StateSaver
from ....clients.session import Session
from ....server_free.messages import Stamp
from ....server_free.requests import EvaluationRequest, SegmentRequest
from ..section import NAME, SiteSection
from .bookmark import put_bookmark, take_bookmark
from .outside_rounds import restored, restored_for_project, saving_changes
from .saved_rounds import SavedRounds


class SavedState(StateSaver):
    """Has the context's bookmark while code of the user runs, which must not see it."""

    def __init__(self, ctxt: Context) -> None:
        self._ctxt = ctxt
        self._bookmark = take_bookmark(ctxt.state)
        self._rounds: SavedRounds | None = None

    def restore(self, point: EvaluationRequest | Stamp | None) -> None:
        """Give the state back for an evaluation, or for a message of the project."""
        if isinstance(point, EvaluationRequest):
            self._bookmark = restored(point, self._ctxt, self._bookmark)
        else:
            self._bookmark = restored_for_project(point, self._ctxt, self._bookmark)

    def saving_changes(self) -> AbstractContextManager[None]:
        """Save the state if the block changes it, and put the bookmark back."""
        return saving_changes(self._ctxt.state, self._bookmark)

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
        return replace(work, sections={**work.sections, NAME: section})

    def end_segment(self) -> None:
        """Put the bookmark back."""
        put_bookmark(self._ctxt.state, self._bookmark)
