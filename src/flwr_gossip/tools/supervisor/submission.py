"""Records an unfinished training, so that repeating ``flwr-gossip run`` continues it.

A *training* comprises the Flower runs that the command submits for the same app and options, until
the app finishes. The record is a file on the command's machine. Once the training has been stopped,
that file has another name, so that only ``--continue`` finds it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from flwr_gossip.addons.resume.supervised.dropping import new_name
from flwr_gossip.addons.resume.supervised.notes import (
    NOTE,
    Note,
    read_stored,
    trainings_folder,
    write_stored,
)
from flwr_gossip.server_free.errors import PlanError, RunError
from flwr_gossip.server_free.files import delete_folder, flower_home, private_folder
from flwr_gossip.server_free.migrations.formats import SUPERVISION
from flwr_gossip.server_free.runs.writer import now
from flwr_gossip.tools.deploy.programs import locked

_FILE = "submission.json"
RUNNING = (
    "the same command is running already: {}. For a second run at the same time, give it another "
    "run config."
)


class TrainingKey(msgspec.Struct, frozen=True):
    """Everything that must be the same for a training to be continued."""

    app: str
    connection: str
    files: str
    """A hash of the app's files when the training began."""
    options: str
    """A hash of the run config and the federation's options, which may have secrets."""


class AppHashes(msgspec.Struct, frozen=True):
    """The hash of an app's code, and those of its bundled data files by their names."""

    code: str
    data: dict[str, str]

    @property
    def digest(self) -> str:
        """One hash of all these."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()


class Submission(msgspec.Struct, frozen=True):
    """The stored record; ``training`` is the training's id, and ``began`` its start time."""

    request: TrainingKey
    training: str
    began: str
    run_id: str = ""
    """The latest Flower run, until its end has been dealt with."""
    is_stopping: bool = False
    """True after Ctrl-C: the run is not submitted again."""
    hashes: AppHashes | None = None
    """The app when the training began. Releases before 0.15 did not record it."""
    results: dict[str, bytes] = {}
    """The data files that were rewritten during a run, with the content that they had before."""
    has_round: bool | None = None
    """True if a checkpoint is known to have a round. Releases before 0.15 did not record it."""
    was_stopped: bool = False
    """True from the first stop on, also while the training is being continued."""
    command: str = ""
    """After a stop, the command that continues it, without secrets."""
    format: int = SUPERVISION.number

    @property
    def precedence(self) -> tuple[bool, str]:
        """The order for ``--continue``. A run that no command follows may have been stopped too."""
        return self.was_stopped or bool(self.run_id and self.has_round), self.began


class SubmissionFile:
    """The record of one training, which this process has locked; see :func:`open_submission`."""

    def __init__(self, path: Path, request: TrainingKey, hashes: AppHashes | None) -> None:
        self.path = path
        stored = read_stored(path, Submission)
        self.is_new = stored is None
        self.content = stored or _new_submission(request)
        if self.content.hashes is None:
            self.content = msgspec.structs.replace(self.content, hashes=hashes)

    @property
    def has_round(self) -> bool:
        """True if the training has stored a round."""
        return _has_round(self.content)

    def update(self, **changes: object) -> None:
        """Change fields, and write the record; raises ``OSError``."""
        self.content = msgspec.structs.replace(self.content, **changes)
        path = self.path.with_name(_file_name(self.content))
        write_stored(path, self.content)
        if path != self.path:
            self.delete()
            self.path = path

    def delete(self) -> None:
        """Forget the training, so that the same command begins a new one."""
        self.path.unlink(missing_ok=True)


def _new_submission(request: TrainingKey) -> Submission:
    earlier = [s for s in recorded(request.app) if s.request.connection == request.connection]
    name = new_name(earlier[-1].training if earlier else "")
    return Submission(request, name, now(), has_round=False)


def _has_round(submission: Submission) -> bool:
    folder = trainings_folder() / submission.training
    if submission.has_round is None:
        return not folder.exists() or any(folder.glob("*/run.jsonl"))
    note = read_stored(folder / NOTE, Note)
    return submission.has_round or (note is not None and note.has_round)


def continued_training(
    request: TrainingKey, has_same_app: Callable[[Submission], bool], has_flag: bool
) -> Submission | None:
    """Return the training that a request continues, with or without the flag ``--continue``.

    With the flag, raises ``PlanError`` if there is none.
    """

    def is_same(training: Submission) -> bool:
        has_same_options = msgspec.structs.replace(training.request, files=request.files) == request
        return training.request == request or (has_same_options and has_same_app(training))

    trainings = recorded(request.app)
    if not has_flag:
        unfinished = [one for one in trainings if not one.was_stopped and is_same(one)]
        return max(unfinished, key=lambda one: (one.request == request, one.began), default=None)
    begun = [one for one in trainings if one.has_round or one.run_id]
    begun.sort(key=lambda one: one.precedence)
    if same := [one for one in begun if is_same(one)]:
        return same[-1]
    causes = [(one, differences(one.request, request)) for one in begun]
    raise nothing_to_continue(request.app, causes, "at a SuperLink. For a local one, add --local N")


def nothing_to_continue(
    app: str, others: Sequence[tuple[Submission, str]], where: str
) -> PlanError:
    """Return the error for ``--continue``; ``others`` has the app's runs and their differences."""
    if not others:
        return PlanError(
            f"--continue finds no stopped run of {app} in {flower_home()} that has stored a round "
            f"{where}. To begin a new run, leave out --continue."
        )
    last, cause = others[-1]
    return PlanError(
        f"--continue cannot go on with the run of {last.began}, which has {cause}. That run is "
        "kept: undo the change to continue it, or leave out --continue to begin a new run."
        + (f" Its command is: {last.command}" if last.command else "")
    )


def differences(earlier: TrainingKey, request: TrainingKey) -> str:
    """Return what an earlier training has that keeps a request from continuing it."""
    causes = {
        "other files": earlier.files != request.files,
        "another run config or federation": earlier.options != request.options,
        f"another SuperLink ({earlier.connection or 'the default one'})": (
            earlier.connection != request.connection
        ),
    }
    return " and ".join(name for name, differs in causes.items() if differs)


def recorded(app: str) -> list[Submission]:
    """Return the unfinished and stopped trainings of the app in a folder, the oldest first."""
    submissions = []
    for path in _records_folder().glob("*/*.json"):
        with suppress(RunError):  # its own command reports that
            stored = read_stored(path, Submission)
            if stored and stored.request.app == app:
                submissions.append(msgspec.structs.replace(stored, has_round=_has_round(stored)))
    return sorted(submissions, key=lambda submission: submission.began)


def forget(submission: Submission) -> None:
    """Delete the record of another training."""
    folder = _folder_of(submission.request)
    (folder / _file_name(submission)).unlink(missing_ok=True)
    with suppress(RunError), locked(folder, 0.0, RUNNING):  # or its command deletes it
        _delete_if_empty(folder)


def _records_folder() -> Path:
    return flower_home() / "gossip" / "submissions"


def _folder_of(request: TrainingKey) -> Path:
    name = hashlib.sha256(repr(request).encode(errors="replace")).hexdigest()[:16]
    return _records_folder() / name


def _file_name(submission: Submission) -> str:
    return f"stopped-{submission.training}.json" if submission.was_stopped else _FILE


def _delete_if_empty(folder: Path) -> None:
    if not any(folder.glob("*.json")):
        delete_folder(folder)


@contextmanager
def open_submission(
    request: TrainingKey, hashes: AppHashes | None = None, continued: Submission | None = None
) -> Iterator[SubmissionFile]:
    """Lock and read the record of a request, or that of the training which it has ``continued``.

    Raises ``RunError`` if another process has it.
    """
    request = continued.request if continued else request
    field = "the folder for unfinished runs"
    private_folder(_records_folder(), field)
    folder = private_folder(_folder_of(request), field)
    with locked(folder, 0.0, RUNNING):
        try:
            path = folder / (_file_name(continued) if continued else _FILE)
            yield SubmissionFile(path, request, hashes)
        finally:
            _delete_if_empty(folder)
