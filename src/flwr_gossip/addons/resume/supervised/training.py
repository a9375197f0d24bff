"""Manages the checkpoints of ``flwr-gossip run`` inside the ServerApp.

The command resubmits an app whose ServerApp dies. All these *attempts* form one *training*, whose
locked folder has the automatic checkpoints, numbered by call of ``start``, and a status file (the
*note*).

The note lists calls by number: ``starts`` have a checkpoint, ``trained`` may have trained (None
before version 0.10), and ``restarted`` began again from round 1.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from logging import INFO, WARNING
from pathlib import Path
from typing import cast

from msgspec import structs

from flwr_gossip.addons.resume.server.checkpoint import Checkpoint, open_checkpoint
from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import FolderInUse, FolderLock, delete_folder, private_folder
from flwr_gossip.server_free.runs.reader import ABORT, STOP
from flwr_gossip.server_free.support.logs import WaitLog, log
from flwr_gossip.strategies.control.stopping import Stop, stopping
from flwr_gossip.strategies.records.recording import Recording
from flwr_gossip.strategies.seams import supervisions
from flwr_gossip.strategies.settings import Settings

from .app_logs import restore_logs
from .dropping import drop_earlier, drop_ended
from .notes import (
    FIRST_ATTEMPT,
    NOTE,
    STOPPED,
    Note,
    StartNote,
    State,
    read_stored,
    trainings_folder,
    write_stored,
)

_CLOCK_S = 2.0
"""The times of files may be this much behind the clock."""

_NO_CHECKPOINT = "%s, so it has no checkpoint: if its ServerApp dies, it begins again with round 1."


class TrainingStopped(BaseException):
    """Unwinds a ServerApp that starts another run after a stop. The app should not catch it."""


class SupervisedTraining:
    """A training's locked folder; see :func:`working_on`.

    Attributes
    ----------
    num_starts : int
        The calls of ``start`` in this attempt.
    ending : State
        The state that the training has if the ServerApp returns now.
    unsaved : list of Path
        The checkpoints that have the only copy of a final model.
    """

    def __init__(self, folder: Path, stop: Stop) -> None:
        self.folder = folder
        self._stop = stop
        new_note = Note(trained=frozenset(), began=time.time() - _CLOCK_S)
        self.note = read_stored(folder / NOTE, Note) or new_note
        self.num_starts = 0
        self.ending: State = "completed"
        self.unsaved: list[Path] = []
        self._thread = threading.current_thread()
        self._previous_note = self.note

    def update(self, **changes: object) -> bool:
        """Change the note, and return whether it is stored. A full disk must not end the run."""
        self.note = structs.replace(self.note, **changes)
        try:
            write_stored(self.folder / NOTE, self.note)
        except OSError as error:
            log(WARNING, "could not write %s: %s", self.folder / NOTE, error.strerror)
            return False
        return True

    def is_stop_requested(self) -> bool:
        """Return whether the user has asked for a stop."""
        return self._stop.is_requested()

    def note_stop(self, is_revoked: bool) -> None:
        """Record that a run has ended after a stop, which may be that of the SuperLink."""
        self.ending = "revoked" if is_revoked else "stopped"

    def _is_stopped(self) -> bool:
        return self.ending != "completed"

    def finish(self) -> None:
        """Record that the ServerApp has returned; if it is complete, delete its checkpoints.

        Raises ``RunError`` if a model is not saved, so that the command keeps the training.
        """
        if self.unsaved:
            raise RunError(
                "the final model could not be written to a run folder, so its checkpoint stays in "
                f"{', '.join(map(str, self.unsaved))}. Remove the cause that the log names; the "
                "same command then writes the model."
            )
        self.update(state=self.ending)
        if self.ending == "stopped":
            log(INFO, STOPPED)
        if self.ending == "completed":
            for start_no in self.note.starts:
                delete_folder(self.folder / str(start_no))

    @property
    def _start_no(self) -> int:
        return self.num_starts if threading.current_thread() is self._thread else 0

    def note_training(self) -> None:
        """Note that the nodes are about to train for the current ``start``."""
        if self.note.trained is not None:
            self.update(trained=self.note.trained | {self._start_no})

    def note_checkpoint(self, checkpoint: Checkpoint, stored_as: str) -> None:
        """Note whether a checkpoint has a round, and its name at the sites, if they store it."""
        starts = self.note.starts
        if stored_as and self.is_automatic(checkpoint.folder):
            start = self.start_of(checkpoint.folder)
            start = structs.replace(start, stored_as=start.stored_as | {stored_as})
            starts = starts | {int(checkpoint.folder.name): start}
        self.update(starts=starts, has_round=self.note.has_round or checkpoint.round > 0)

    def replace_earlier(self) -> None:
        """Drop the app's earlier stopped trainings if this one takes their place.

        Only the command can tell whether a revoked attempt was stopped, or forgotten by Flower. So
        that leaves the latest one to the command, or to the next stop if the command is elsewhere.
        """
        if self._is_stopped() and self.note.has_round:
            drop_earlier(self.folder, keeps_latest=self.ending == "revoked")

    def repeats_training(self, settings: Settings, resumes: bool) -> bool:
        """Return whether an earlier attempt of this ``start`` may have trained without a record.

        The nodes then count their privacy from zero, so this raises ``RunError`` if it is limited.
        """
        start_no, previous = self._start_no, self._previous_note
        if resumes:
            return start_no in previous.restarted
        if previous.trained is None:  # then only a start that gets its first checkpoint is new
            is_repeated = start_no in previous.starts or start_no not in self.note.starts
        else:
            is_repeated = start_no in previous.trained
        if is_repeated and settings.max_epsilon is not None:
            raise RunError(
                f"max_epsilon is {settings.max_epsilon:g}, but an earlier attempt of this run may "
                "have spent that, and has left no checkpoint. To begin again with a second "
                f"privacy budget, delete {self.folder}, and add up the epsilons of both."
            )
        if is_repeated:
            self.update(restarted=self.note.restarted | {start_no})
        return is_repeated

    def start_of(self, checkpoint: Path) -> StartNote:
        """Return what earlier attempts have noted about the ``start`` with this checkpoint."""
        matches = (s for s in self.note.starts.values() if s.checkpoint == str(checkpoint))
        return next(matches, StartNote(str(checkpoint)))

    def is_automatic(self, checkpoint: Path) -> bool:
        """Return whether the app has not asked for this checkpoint."""
        return checkpoint.parent == self.folder

    def note_release(self, checkpoint: Path) -> bool:
        """Keep later attempts from training on from this checkpoint; return whether that worked."""
        start = structs.replace(self.start_of(checkpoint), is_released=True)
        return self.update(starts=self.note.starts | {int(checkpoint.name): start})

    def gives_up(self, checkpoint: Checkpoint, obstacle: str) -> bool:
        """Drop an automatic checkpoint because of ``obstacle``; return whether it was automatic."""
        if not self.is_automatic(checkpoint.folder):
            return False
        log(WARNING, _NO_CHECKPOINT, obstacle)
        start = structs.replace(self.start_of(checkpoint.folder), obstacle=obstacle)
        self.update(starts=self.note.starts | {int(checkpoint.folder.name): start})
        return True

    @contextmanager
    def checkpoint(
        self, settings: Settings, recording: Recording, obstacle: str
    ) -> Iterator[Checkpoint | None]:
        """Open the checkpoint of the next ``start``, and continue it if it exists.

        ``obstacle`` says why this run cannot be resumed, if that is so.
        """
        if self._is_stopped():
            raise TrainingStopped
        restore_logs(self.folder, is_last=False)
        self._note_runs([recording.folder.path] if recording.folder else [])
        with self._open(settings, recording, obstacle) as checkpoint:
            yield checkpoint
        self._note_runs(recording.written)
        is_saved = recording.has_folders and not (recording.lacks_model or self.unsaved)
        if self._is_stopped() and is_saved:  # whatever becomes of the app's own code
            self.update(state=self.ending)

    def _note_runs(self, folders: list[Path]) -> None:
        # The comparison with training alone has a subfolder of its run's.
        new = [path for path in folders if not any(map(path.is_relative_to, self.note.runs))]
        if new:
            self.update(runs=(*self.note.runs, *map(str, new)))

    @contextmanager
    def _open(
        self, settings: Settings, recording: Recording, obstacle: str
    ) -> Iterator[Checkpoint | None]:
        if threading.current_thread() is self._thread:
            self.num_starts += 1
        else:  # the calls of another attempt may come in another order
            obstacle = "This run is started in a thread of the app"
            self._stop.is_starting = False  # or a first stop would abort it with the main thread
        start_no = self.num_starts
        previous = self.note.starts.get(start_no)
        obstacle = obstacle or (previous.obstacle if previous else "")
        if obstacle:
            log(WARNING, _NO_CHECKPOINT, obstacle)
            with open_checkpoint(settings, recording.folder) as checkpoint:
                yield checkpoint
            return

        if not (settings.checkpoint or settings.resume):
            settings = replace(settings, checkpoint=self.folder / str(start_no))
        elif previous and not settings.resume:  # checkpoint=True names another folder each time
            settings = replace(settings, checkpoint=previous.checkpoint)
        # A run in the app's own folder is continued only if this training has begun it.
        continues = previous is not None or settings.checkpoint == self.folder / str(start_no)
        with open_checkpoint(
            settings, recording.folder, is_unattended=True, continues=continues
        ) as checkpoint:
            if checkpoint is None:
                raise RunError(f"the checkpoint in {self.folder} could not be opened.")
            log(INFO, "The run's checkpoint: %s", checkpoint.folder)
            if previous is None:
                self.update(starts=self.note.starts | {start_no: StartNote(str(checkpoint.folder))})
            yield checkpoint
        start = self.note.starts[start_no]
        is_unsaved = (
            recording.lacks_model and self.is_automatic(checkpoint.folder) and not start.obstacle
        )
        if is_unsaved:
            log(WARNING, "The final model is only in the checkpoint %s.", checkpoint.folder)
            self.unsaved.append(checkpoint.folder)
        if not self._is_stopped():
            start = structs.replace(start, has_returned=not is_unsaved)
            self.update(starts=self.note.starts | {start_no: start})


def current_training() -> SupervisedTraining | None:
    """Return the training of this process, if ``flwr-gossip run`` has submitted its run."""
    return cast(SupervisedTraining, supervisions[-1]) if supervisions else None


@contextmanager
def working_on(name: str) -> Iterator[SupervisedTraining]:
    """Lock a training's folder, once no other attempt is alive, and make it the current one."""
    with ExitStack() as stack:
        try:
            parent = private_folder(trainings_folder(), "the folder for checkpoints")
            folder = private_folder(parent / name, "the folder for checkpoints")
        except ValueError as error:
            raise RunError(f"{error}; FLWR_HOME of the SuperLink decides on it.") from None
        stack.callback(_lock(folder).release)
        drop_ended()
        for request in (STOP, ABORT):  # a command on another machine cannot delete old ones
            (folder / request).unlink(missing_ok=True)
        training = SupervisedTraining(folder, stack.enter_context(stopping(folder)))
        if not training.note.flower_run:
            log(INFO, FIRST_ATTEMPT)
        supervisions.append(training)
        stack.callback(supervisions.remove, training)
        yield training


def _lock(folder: Path) -> FolderLock:
    deadline = time.monotonic() + outages.OUTAGE_S
    waiting = WaitLog()
    while True:
        try:
            return FolderLock(folder, wait_s=1.0)
        except FolderInUse as error:
            if time.monotonic() >= deadline:
                raise RunError(f"{error}, an earlier ServerApp of this run. End it.") from None
            waiting.update(f"{error}: still waiting for that earlier ServerApp to end")
