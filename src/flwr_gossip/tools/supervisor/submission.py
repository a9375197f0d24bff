"""Records an unfinished training, so that repeating ``flwr-gossip run`` continues it.

A *training* comprises the Flower runs that the command submits for the same app and options, until
the app finishes. The record is a file on the command's machine.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from flwr_gossip.addons.resume.supervised.notes import read_stored, write_stored
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import delete_folder, flower_home, private_folder
from flwr_gossip.server_free.migrations.formats import SUPERVISION
from flwr_gossip.server_free.runs.writer import now
from flwr_gossip.tools.deploy.programs import locked

_FILE = "submission.json"
_RUNNING = (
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
    format: int = SUPERVISION.number


class SubmissionFile:
    """The record of one request, which this process has locked; see :func:`open_submission`."""

    def __init__(self, folder: Path, request: TrainingKey, hashes: AppHashes | None) -> None:
        self.folder = folder
        stored = read_stored(folder / _FILE, Submission)
        self.is_new = stored is None
        self.content = stored or Submission(request, secrets.token_hex(8), now())
        if self.content.hashes is None:
            self.content = msgspec.structs.replace(self.content, hashes=hashes)

    def update(self, **changes: object) -> None:
        """Change fields, and write the record; raises ``OSError``."""
        self.content = msgspec.structs.replace(self.content, **changes)
        write_stored(self.folder / _FILE, self.content)

    def delete(self) -> None:
        """Forget the training, so that the same command begins a new one."""
        (self.folder / _FILE).unlink(missing_ok=True)

    def others(self) -> list[Submission]:
        """Return the same app's unfinished trainings with other files, options or SuperLink."""
        key = self.content.request
        return [other for other in _unfinished(key.app) if other.request != key]


def continued_request(
    request: TrainingKey, has_same_app: Callable[[Submission], bool]
) -> TrainingKey:
    """Return the key of the unfinished training that a request continues, or else its own."""
    trainings = _unfinished(request.app)
    if any(training.request == request for training in trainings):
        return request
    for training in reversed(trainings):
        has_same_options = msgspec.structs.replace(training.request, files=request.files) == request
        if has_same_options and has_same_app(training):
            return training.request
    return request


def _unfinished(app: str) -> list[Submission]:
    """Return the unfinished trainings of the app in a folder, the oldest first."""
    submissions = []
    for path in _records_folder().glob(f"*/{_FILE}"):
        with suppress(RunError):  # its own command reports that
            submission = read_stored(path, Submission)
            if submission and submission.request.app == app:
                submissions.append(submission)
    return sorted(submissions, key=lambda submission: submission.began)


def _records_folder() -> Path:
    return flower_home() / "gossip" / "submissions"


@contextmanager
def open_submission(
    request: TrainingKey, hashes: AppHashes | None = None
) -> Iterator[SubmissionFile]:
    """Lock and read the record of a request; raises ``RunError`` if another process has it."""
    name = hashlib.sha256(repr(request).encode(errors="replace")).hexdigest()[:16]
    field = "the folder for unfinished runs"
    parent = private_folder(_records_folder(), field)
    folder = private_folder(parent / name, field)
    with locked(folder, 0.0, _RUNNING):
        try:
            yield SubmissionFile(folder, request, hashes)
        finally:
            if not (folder / _FILE).exists():
                delete_folder(folder)
