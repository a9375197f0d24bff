"""Keeps the Flower home of ``flwr-gossip run --local`` for as long as its run can be resumed.

Each training has its own private folder in ``gossip/local`` of the user's Flower home, with the
checkpoint, the sites' stores and their keys. A folder is *retired* when its run has finished, or
has trained no round: the sites' models, and the files that the app wrote beside its installed code,
move into the run's folder, and the rest is deleted. If the command is killed before that, the next
one does it.

An unfinished run is never deleted. Each command names the app's other unfinished runs.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import msgspec

from flwr_gossip.addons.resume.supervised.notes import read_stored, write_stored
from flwr_gossip.server_free.errors import PlanError, RunError
from flwr_gossip.server_free.files import (
    FolderInUse,
    FolderLock,
    delete_folder,
    flower_home,
    private_folder,
)
from flwr_gossip.server_free.migrations.formats import SUPERVISION
from flwr_gossip.server_free.runs.ignore_files import hide_folder
from flwr_gossip.server_free.runs.reader import CONFIG, read_run
from flwr_gossip.server_free.runs.writer import FOLDER_LINE, RunFolder, default_folder
from flwr_gossip.tools.supervisor.app_copy import PROJECT, WRAPPER_FILE, App

from .programs import end_leftovers, locked

_RECORD = "local.json"
_FIELD = "the folder for local deployments"
_WAIT_S = 120.0  # for another command that retires folders
_RUNNING = (
    "the same command is running already: {}. For a second run at the same time, give it another "
    "run config."
)


class _Record(msgspec.Struct, frozen=True):
    app: str
    options: str
    """A hash of the run config and the sites' node configs, which may have secrets."""
    files: dict[str, str]
    """The app's own files -> their hashes. Any other file beside them was written by the run."""
    runs: tuple[str, ...] = ()
    """The run folders so far; each resume has a new one."""
    format: int = SUPERVISION.number


class LocalFolder:
    """The folder of a local deployment, which this process has locked."""

    def __init__(
        self,
        path: Path,
        record: _Record,
        echo: Callable[[str], None],
        node_configs: Sequence[Mapping[str, object]] = (),
    ) -> None:
        self.path = path
        self.node_configs = node_configs
        self._record = record
        self._echo = echo

    def read_log(self, line: str) -> None:
        """Note the run's folder, if this line of the ServerApp's log names it."""
        _, is_named, name = line.partition(FOLDER_LINE)
        runs = self._record.runs
        # The comparison with training alone has a subfolder of its run's.
        if is_named and name not in runs and not any(map(Path(name).is_relative_to, runs)):
            self._record = msgspec.structs.replace(self._record, runs=(*runs, name))
            with suppress(OSError):  # only a later command would miss it
                write_stored(self.path / _RECORD, self._record)

    def _mention(self, other: LocalFolder) -> None:
        if other._record.app == self._record.app:
            cause = "code" if other._record.options == self._record.options else "options"
            self._echo(
                f"An unfinished run of this app with other {cause} stays in {other.path}. To "
                "continue it, undo that change. If you no longer need it, delete that folder."
            )

    def _is_resumable(self) -> bool:
        """Return whether the run is unfinished, and may have trained a round."""
        if not any(self.path.glob("gossip/submissions/*/submission.json")):
            return False
        if not self._record.runs:  # the app writes no run folder
            return any(self.path.glob("gossip/trainings/*/*/run.jsonl"))
        try:
            return any(read_run(folder).last_round for folder in self._record.runs)
        except RunError:  # the user has moved it
            return True

    def _retire(self) -> None:
        """Move what the user needs into the run's folder, and only then delete this folder."""
        outputs = dict(self._outputs())
        try:
            if outputs:
                with self._run_folder() as target:
                    hide_folder(target, [name.as_posix() for name in outputs.values()])
                    for file, name in outputs.items():
                        _move(file, target / name)
                names = ", ".join(sorted({name.parts[0] for name in outputs.values()}))
                self._echo(f"The models and files of {names} are now in {target}")
        except (OSError, PlanError, RunError) as error:
            self._echo(f"The sites' models and files stay in {self.path} for now: {error}")
            return
        (self.path / _RECORD).unlink()
        delete_folder(self.path)

    def _outputs(self) -> Iterator[tuple[Path, Path]]:
        """Yield each file to keep, with its name in the run's folder."""
        for model in sorted(self.path.glob("gossip/models/*/*.safetensors")):
            yield model, Path(_site_name(model.parent), model.name)
        homes = {home: _site_name(home) for home in self.path.glob("gossip/sites/*")}
        for home, machine in {self.path: "coordinator", **homes}.items():
            for file in sorted((home / "apps").rglob("*")):
                _, *parts = file.relative_to(home / "apps").parts
                name = Path(*parts or [file.name])
                if file.is_file() and not file.is_symlink() and self._is_written(file, name):
                    yield file, Path(machine, "files", name)

    def _is_written(self, file: Path, name: Path) -> bool:
        if "__pycache__" in name.parts or name.as_posix() in (PROJECT, WRAPPER_FILE):
            return False
        original = self._record.files.get(name.as_posix())
        return original is None or original != _hash(file.read_bytes())

    @contextmanager
    def _run_folder(self) -> Iterator[Path]:
        """Yield the latest run folder; a new one if there is none outside this folder."""
        for folder in map(Path, reversed(self._record.runs)):
            if (folder / CONFIG).is_file() and not folder.resolve().is_relative_to(self.path):
                yield folder
                return
        new = RunFolder(default_folder("local") or Path("runs", "local").absolute())
        try:
            yield new.path
        finally:
            new.release()


@contextmanager
def local_folder(
    folder: Path,
    app: App,
    options: str,
    node_configs: Sequence[Mapping[str, object]],
    echo: Callable[[str], None],
) -> Iterator[LocalFolder]:
    """Lock the old or new deployment for the ``app`` in a ``folder``, and the hash of its options.

    Afterwards it is retired, unless the same command can continue its run.
    """
    home = flower_home().resolve()
    if home.is_relative_to(folder) and home != folder / ".flwr":  # Flower never bundles that one
        raise PlanError(
            f"FLWR_HOME is {home}, so the app's bundle would take the sites' files. Set it to a "
            "folder outside the app."
        )
    parent = private_folder(home / "gossip" / "local", _FIELD)
    hide_folder(parent, ())
    files = {name: _hash(content) for name, content in app.files.items()}
    record = _Record(str(folder), _hash(repr((options, node_configs)).encode()), files)
    path = parent / _hash(repr((record.app, record.options, app.digest)).encode())[:16]
    # Without this lock, another command could retire the folder while this one is opening it.
    with locked(parent, _WAIT_S, "{}"):
        unfinished = []
        for other in _idle_folders(parent, echo):
            end_leftovers(other.path)
            if other._is_resumable():
                unfinished.append(other)
            else:
                other._retire()
        try:
            lock = FolderLock(private_folder(path, _FIELD))
        except FolderInUse as error:
            raise RunError(_RUNNING.format(error)) from None
    try:
        own = LocalFolder(path, read_stored(path / _RECORD, _Record) or record, echo, node_configs)
        write_stored(path / _RECORD, own._record)
        if not any(other.path == path for other in unfinished):
            for other in unfinished:
                own._mention(other)
        try:
            yield own
        finally:
            end_leftovers(path)
            if own._is_resumable():
                echo(f"The unfinished run stays in {path}, until the same command finishes it.")
            else:
                own._retire()
    finally:
        lock.release()


def _idle_folders(parent: Path, echo: Callable[[str], None]) -> Iterator[LocalFolder]:
    """Yield the folders that no command uses. Each is locked until the next one is requested."""
    for file in sorted(parent.glob(f"*/{_RECORD}")):
        try:
            record = read_stored(file, _Record)
            lock = FolderLock(file.parent)
        except (OSError, RunError):  # it is in use, or its own command reports the damage
            continue
        try:
            if record:
                yield LocalFolder(file.parent, record, echo)
        finally:
            lock.release()


def _move(file: Path, target: Path) -> None:
    """Move a file, under a numbered name if the target exists."""
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    names = (target.with_stem(f"{target.stem}-{n}") if n > 1 else target for n in count(1))
    shutil.move(file, next(name for name in names if not name.exists()))


def _site_name(folder: Path) -> str:
    return folder.name.rpartition("-")[0]  # without the hash of its coordinator


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
