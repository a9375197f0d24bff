"""Creates, locks and writes run folders, the on-disk records of runs.

A folder has ``config.json``, the append-only ``metrics.jsonl`` and the final model; see
:mod:`.reader`. Writing is best-effort: a full disk causes a warning, and the training goes on.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from io import FileIO
from logging import WARNING
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.arrays.models import Model, content_digest
from flwr_gossip.server_free.errors import PlanError, RunError, one_line
from flwr_gossip.server_free.files import LOCK_FILE, FolderInUse, FolderLock, write_atomic
from flwr_gossip.server_free.support.logs import log

from .ignore_files import GITIGNORE, hide_folder
from .reader import CONFIG, METRICS, MODEL, RunConfig
from .redaction import redact_line, secrets_in, without_secrets
from .rows import EndRow, Row, to_line
from .saved_models import ModelInfo, write_model

RUNS_VARIABLE = "FLWR_GOSSIP_RUNS"
_MAX_ATTEMPTS = 10_000

FOLDER_LINE = "The run's folder: "
"""Precedes the path in a run's log."""


def now() -> str:
    """Return the current time in ISO 8601 with the time zone."""
    return datetime.now(UTC).astimezone().isoformat(timespec="seconds")


def default_folder(name: str) -> Path | None:
    """Return the default folder of a run, ``runs/DATE-TIME-NAME``.

    The environment variable ``FLWR_GOSSIP_RUNS`` replaces ``runs``. If it is set but empty, no run
    folders are written, and the result is None.
    """
    parent = os.environ.get(RUNS_VARIABLE, "runs")
    if not parent:
        return None
    stamp = datetime.now().strftime("%Y-%m-%d-%H%M%S")
    name = re.sub(r"[^\w.-]+", "-", name.lower())
    return Path(parent).expanduser().absolute() / f"{stamp}-{name}"


class RunFolder:
    """A new folder for a run, locked while the run is active.

    Parameters
    ----------
    path : Path
        The folder, if it does not exist or is empty; otherwise ``path-2``, ``path-3`` and so on, so
        that no run overwrites another.

    Raises
    ------
    RunError
        If the folder cannot be created or is not writable.
    PlanError
        If it cannot be hidden from Git and from Flower's bundles.
    """

    def __init__(self, path: Path) -> None:
        self._is_released = False
        try:
            self.path, self._lock = _create_and_lock(path)
        except OSError as error:
            raise RunError(
                f"folder is {str(path)!r}, which cannot be used: {error.strerror or error}. Give "
                'a writable folder, or folder="" to write nothing.'
            ) from None
        try:
            hide_folder(self.path)
        except PlanError:
            self.release()
            raise

    def release(self) -> None:
        """Release the lock, and delete the folder if it is empty; a second call does nothing."""
        if self._is_released:  # another run may have the path by now
            return
        self._is_released = True
        if self._lock:
            self._lock.release()
        with suppress(OSError):
            names = os.listdir(self.path)
            if set(names) <= {LOCK_FILE, GITIGNORE}:
                for name in names:
                    (self.path / name).unlink()
                self.path.rmdir()


def claim(path: Path | None, required: bool = False) -> RunFolder | None:
    """Create and lock a run folder at ``path``; return None if that fails or there is no path.

    A failure only logs a warning, since a run can go on without a folder. If the folder is
    ``required``, raises ``RunError`` instead.
    """
    try:
        return RunFolder(path) if path else None
    except RunError as error:
        if required:
            raise
        log(WARNING, "%s", error)
        return None


def is_held(folder: Path) -> bool | None:
    """Return True if a process locks the folder, so its run is still active; None if unknown."""
    if not (folder / LOCK_FILE).exists():
        return False
    try:
        FolderLock(folder).release()
    except FolderInUse:
        return True
    except OSError:
        return None
    return False


def _create_and_lock(requested: Path) -> tuple[Path, FolderLock | None]:
    for number in range(1, _MAX_ATTEMPTS):
        path = requested if number == 1 else requested.with_name(f"{requested.name}-{number}")
        path.mkdir(parents=True, exist_ok=True)
        if not os.listdir(path):
            try:
                return path, FolderLock(path)
            except FolderInUse:
                continue
            except OSError as error:
                if error.errno != errno.ENOLCK:
                    raise
                return path, None  # `watch` then cannot tell if the run was killed
    raise OSError(f"there are {_MAX_ATTEMPTS} folders with this name")


class RunWriter:
    """Writes the files of a run folder.

    A failure to write never ends the run: it is logged once, and the rows that are left are written
    with the next ones.

    Parameters
    ----------
    folder : Path
        Path of a :class:`RunFolder`.
    config : RunConfig
        Description of the run. Its secrets are not written; see :mod:`.redaction`.
    unrecorded : mapping, optional
        A further config, whose secrets an error may quote.
    """

    def __init__(
        self, folder: Path, config: RunConfig, unrecorded: Mapping[str, Any] | None = None
    ) -> None:
        self.folder, self.config = folder, config
        self._secrets = secrets_in(config, unrecorded or {})
        self._failed = False
        self._file: FileIO | None = None
        self._unwritten = bytearray()
        with self._catch_errors():
            write_atomic(folder / CONFIG, [without_secrets(config).to_json()])
        self.write([])

    def write(self, rows: Iterable[Row]) -> None:
        """Append rows in a single write, after any that an earlier one has left."""
        text = "".join(redact_line(to_line(row), self._secrets) for row in rows)
        with self._catch_errors():
            self._unwritten += text.encode()
            if self._file is None:
                self._file = FileIO(self.folder / METRICS, "a", opener=partial(os.open, mode=0o600))
            while self._unwritten:  # a full disk may take only a part of a line
                del self._unwritten[: self._file.write(self._unwritten)]

    def model(
        self,
        model: Callable[[], Model],
        round: int,
        metrics: Mapping[str, Any] | None = None,
        digest: str = "",
        **about: str,
    ) -> bool:
        """Write the final model, which ``model`` returns, with its metadata, unless it is empty.

        See :class:`.ModelInfo`. By default the ``digest`` is computed; ``about`` is further
        metadata. The write is attempted even after an earlier failure, since the disk may have
        space again. Returns False if it fails.
        """
        try:
            if not (arrays := model()):
                return True
            run = self.config.flower_run
            info = ModelInfo(
                strategy=str(self.config.strategy["name"]),
                run="" if run is None else str(run),
                round=round,
                digest=digest or content_digest(arrays),
                metrics=metrics or {},
            )
            # Durable, since the checkpoint with the only other copy may be deleted next.
            write_model(self.folder / MODEL, arrays, {**info.to_metadata(), **about}, durable=True)
        except Exception as error:  # any error, because the caller still gets its result
            log(WARNING, "could not write the model to %s: %s", self.folder, _reason(error))
            return False
        return True

    def configure(self, **changes: Any) -> None:
        """Change fields of the configuration, and write it again."""
        self.config = replace(self.config, **changes)
        with self._catch_errors():  # also after a failure, as the status matters most
            write_atomic(
                self.folder / CONFIG, [without_secrets(self.config, self._secrets).to_json()]
            )

    def end(self, row: EndRow, plan_json: str = "") -> None:
        """Write the last row and the final configuration, and close the file."""
        self.write([row])
        rounds = row.round if row.status == "finished" else self.config.num_rounds
        self.configure(
            num_rounds=rounds,  # fewer than planned after an early stop
            ended=now(),
            status=row.status,
            error=row.error,
            plan_json=plan_json,
        )
        self.close()

    def close(self) -> None:
        """Close the file of the rows."""
        if self._file is not None:
            with self._catch_errors():  # on NFS, this may be the first sign of a full disk
                self._file.close()

    @contextmanager
    def _catch_errors(self) -> Iterator[None]:
        """Suppress any exception in the block, and log only the writer's first failure."""
        try:
            yield
        except Exception as error:  # any error, because the run matters more than its record
            if not self._failed:
                text = "could not write to the run folder %s: %s"
                log(WARNING, text, self.folder, _reason(error))
            self._failed = True


def _reason(error: Exception) -> str:
    return getattr(error, "strerror", None) or one_line(error)
