"""Keeps the Flower home of ``flwr-gossip run --local`` for as long as its run can be resumed.

Each training has its own private folder in ``gossip/local`` of the user's Flower home, with the
checkpoint, the sites' stores and their keys. A folder is *retired* when its run has finished, or
has trained no round: the sites' models, and the files that the app wrote beside its installed code,
move into the run's folder, and the rest is deleted. If the command is killed before that, the next
one does it.

The folder of a stopped run stays for ``--continue``, until another local run of the app is stopped.
Any other unfinished run is never deleted. Each command names the app's other runs.
"""

from __future__ import annotations

import filecmp
import hashlib
import secrets
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import msgspec

from flwr_gossip.addons.resume.supervised.app_logs import restore_logs
from flwr_gossip.addons.resume.supervised.notes import NOTE, Note, read_stored, write_stored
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
from flwr_gossip.server_free.runs.writer import RunFolder, default_folder
from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.tools.supervisor.app_copy import PROJECT, WRAPPER_FILE, App
from flwr_gossip.tools.supervisor.continuing import DROPPED, new_run_notice
from flwr_gossip.tools.supervisor.submission import (
    RUNNING,
    Submission,
    nothing_to_continue,
    recorded,
)

from .programs import end_leftovers, flower_variables, locked

_RECORD = "local.json"
_FIELD = "the folder for local deployments"
_WAIT_S = 120.0  # for another command that retires folders


class _Record(msgspec.Struct, frozen=True):
    app: str
    options: str
    """A hash of the run config and the sites' node configs, which may have secrets."""
    files: dict[str, str]
    """The app's own files -> their hashes. Any other file beside them was written by the run."""
    format: int = SUPERVISION.number


@dataclass(frozen=True, eq=False)
class LocalFolder:
    """The folder of a local deployment, which this process has locked."""

    path: Path
    _record: _Record
    _echo: Callable[[str], None]
    node_configs: Sequence[Mapping[str, object]] = ()

    def _training(self) -> Submission | None:
        """Return the record of the latest training here that has not finished."""
        with flower_variables(self.path):
            trainings = recorded(self._record.app)
        return trainings[-1] if trainings else None

    def _notes(self) -> dict[Path, Note]:
        """Return the notes of the trainings here by their folders, the oldest first."""
        notes = {}
        for path in self.path.glob(f"gossip/trainings/*/{NOTE}"):
            if note := read_stored(path, Note):
                notes[path.parent] = note
        return dict(sorted(notes.items(), key=lambda pair: pair[1].began))

    def _runs(self) -> list[Path]:
        """Return the run folders that exist, the oldest first."""
        folders = (Path(name) for note in self._notes().values() for name in note.runs)
        return [folder for folder in folders if (folder / CONFIG).is_file()]

    def _is_resumable(self) -> bool:
        """Return whether the run is unfinished, and may have trained a round."""
        if not any(self.path.glob("gossip/submissions/*/*.json")):
            return False
        training = self._training()
        if training is None or training.has_round:  # the command reports a damaged record
            return True
        try:
            return any(read_run(folder).last_round for folder in self._runs())
        except RunError:
            return True

    def _save_outputs(self, keeps_files: bool) -> bool:
        """Move the sites' models and the app's files into the run's folder; True if that worked.

        With ``keeps_files``, the app's files are copied, since a continued run may read them.
        """
        try:
            for training in self._notes():
                restore_logs(training, is_last=not keeps_files)
            if outputs := dict(self._outputs()):
                with self._run_folder() as target:
                    hide_folder(target, [name.as_posix() for name in outputs.values()])
                    for file, name in outputs.items():
                        _transfer(file, target / name, keeps_files and name.parts[1] == "files")
                names = ", ".join(sorted({name.parts[0] for name in outputs.values()}))
                self._echo(f"The models and files of {names} are now in {target}")
        except (OSError, PlanError, RunError) as error:
            self._echo(f"The sites' models and files stay in {self.path} for now: {error}")
            return False
        return True

    def _retire(self) -> bool:
        """Save what the user needs, and only then delete this folder; True if that worked."""
        if not self._save_outputs(keeps_files=False):
            return False
        (self.path / _RECORD).unlink()
        delete_folder(self.path)
        return True

    def _close(self) -> None:
        """Retire the folder, unless its run can go on."""
        end_leftovers(self.path)
        if not self._is_resumable():
            self._retire()
        elif self._is_stopped():
            self._save_outputs(keeps_files=True)
            self._drop_earlier()
        else:
            self._echo(
                f"The unfinished run stays in {self.path}, until the same command finishes it."
            )

    def _is_stopped(self) -> bool:
        """Return whether the run was stopped, and has not been interrupted or failed since."""
        training = self._training()
        if training is None or not training.was_stopped or training.run_id:
            return False
        return all(note.state != "failed" for note in self._notes().values())

    def _drop_earlier(self) -> None:
        with locked(self.path.parent, _WAIT_S, "{}"):
            for other in _idle_folders(self.path.parent, self._echo):
                training = other._training() if other._record.app == self._record.app else None
                if training and other._is_stopped() and other._retire():
                    self._echo(DROPPED.format(training.began))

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
        for folder in reversed(self._runs()):
            if not folder.resolve().is_relative_to(self.path):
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
    continues: bool = False,
) -> Iterator[LocalFolder]:
    """Lock the old or new deployment for the ``app`` in a ``folder``, and the hash of its options.

    Afterwards it is retired, unless its run can go on. With ``continues``, it may be that of a
    stopped run, and ``PlanError`` is raised if there is no run to continue.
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
    key = _hash(repr((record.app, record.options, app.digest)).encode())[:16]
    with ExitStack() as stack:
        # Without this lock, another command could retire the folder while this one is opening it.
        with locked(parent, _WAIT_S, "{}"):
            unfinished = []
            for other in _idle_folders(parent, echo):
                end_leftovers(other.path)
                if not other._is_resumable():
                    other._retire()
                elif other._record.app == record.app:
                    unfinished.append(other)
            try:
                for same in parent.glob(f"{key}*"):
                    FolderLock(same).release()
            except FolderInUse as error:
                raise RunError(RUNNING.format(error)) from None
            path = _continued_folder(unfinished, record, key, continues, echo)
            path = path or parent / f"{key}-{secrets.token_hex(2)}"
            stack.callback(FolderLock(private_folder(path, _FIELD)).release)
        own = LocalFolder(path, read_stored(path / _RECORD, _Record) or record, echo, node_configs)
        write_stored(path / _RECORD, own._record)
        stack.callback(own._close)
        yield own


def _continued_folder(
    unfinished: list[LocalFolder],
    record: _Record,
    key: str,
    has_flag: bool,
    echo: Callable[[str], None],
) -> Path | None:
    """Return the folder to go on in, whose name begins with ``key``, or else mention the others."""
    trainings = {folder: folder._training() for folder in unfinished}
    ranks = {folder: one.precedence for folder, one in trainings.items() if one}
    folders = sorted(unfinished, key=lambda folder: ranks.get(folder, (False, "")))
    for folder in reversed(folders):
        training = trainings[folder]
        if folder.path.name.startswith(key) and (
            has_flag or not (training and training.was_stopped)
        ):
            return folder.path
    others = []
    for folder in folders:
        training = trainings[folder]
        if training is None or not training.has_round:
            continue
        cause = "another run config, node config or --local"
        if folder._record.options == record.options:
            changed = {name for name, _ in folder._record.files.items() ^ record.files.items()}
            cause = f"other code ({format_list(sorted(changed))})"
        if has_flag:
            others.append((training, cause))
        elif training.was_stopped:
            echo(new_run_notice(training))
        else:
            echo(
                f"An unfinished run of this app with {cause} stays in {folder.path}. To continue "
                "it, undo that change. If you no longer need it, delete that folder."
            )
    if has_flag:
        raise nothing_to_continue(record.app, others, "under --local")
    return None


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


def _transfer(file: Path, target: Path, is_copy: bool) -> None:
    """Move or copy a file, under a numbered name if the target has other content."""
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    names = (target.with_stem(f"{target.stem}-{n}") if n > 1 else target for n in count(1))
    free = next(name for name in names if not name.exists() or filecmp.cmp(file, name, False))
    if is_copy:
        shutil.copy2(file, free)
    else:
        shutil.move(file, free)


def _site_name(folder: Path) -> str:
    return folder.name.rpartition("-")[0]  # without the hash of its coordinator


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
