"""Keeps the earlier content of an app's logs, since a resume runs the app's code again.

That code may open a log with ``"w"``, and so may a new run while this one is stopped. So before and
after each attempt, the text files that have changed since the training began are copied into the
training's folder. If such a file later no longer begins with the content of its copy, the copy
moves beside it: ``log.csv`` gets a ``log.before-resume-1.csv``. The two are not joined, since the
file need not be a log. All other copies are deleted.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import count, islice
from logging import WARNING
from pathlib import Path

from flwr_gossip.server_free.files import LOCK_FILE, delete_folder, flower_home
from flwr_gossip.server_free.runs.reader import CONFIG, METRICS
from flwr_gossip.server_free.support.logs import log

from .notes import NOTE, Note, read_stored

_COPIES = "logs"
_MARK = ".before-resume-"
_CODE = (".py", ".toml")
_MAX_FILES = 100_000
"""The files to look at in a folder, the upper ones first. It may also have a large data set."""
_MAX_BYTES = 1 << 30
_BLOCK = 1 << 16


def log_folders(module: str) -> list[Path]:
    """Return the working directory, and the folder of the app that has this ``module``."""
    top = module.partition(".")[0]
    entries = map(Path, sys.path)
    apps = (path for path in entries if (path / top).is_dir() or (path / f"{top}.py").is_file())
    return [Path.cwd(), *islice(apps, 1)]


def protect_logs(training: Path, folders: Iterable[Path]) -> None:
    """Deal with the copies so far, and copy the logs in these ``folders`` as they are now."""
    restore_logs(training)
    for folder in folders:
        copy_logs(training, folder)


def copy_logs(training: Path, folder: Path) -> None:
    """Copy the text files in ``folder`` that earlier attempts of a training may have written."""
    note = read_stored(training / NOTE, Note)
    if note is None:
        return
    remaining = _MAX_BYTES
    for file in islice(_files_in(folder.resolve()), _MAX_FILES):
        copy = training / _COPIES / file.relative_to(file.anchor)
        try:
            status = file.stat()
            is_written = status.st_size > 0 and status.st_mtime >= note.began
            if not (is_written and os.access(file, os.W_OK) and _is_text(file)):
                continue
            if copy.exists():  # the folders overlap
                continue
            if status.st_size > remaining:
                log(WARNING, "%s is too large to copy, in case the app overwrites it.", file)
                continue
            remaining -= status.st_size
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(file, copy)
        except OSError as error:
            log(WARNING, "could not copy %s, in case the app overwrites it: %s", file, error)


def restore_logs(training: Path, is_last: bool = True) -> None:
    """Move the copies of overwritten files beside these. With ``is_last``, delete the others."""
    copies = training / _COPIES
    has_failed = False
    for copy in [path for path in copies.rglob("*") if path.is_file()]:
        file = "/" / copy.relative_to(copies)
        try:
            if not file.parent.is_dir() or (file.exists() and _begins_with(file, copy)):
                continue
            names = (file.with_stem(f"{file.stem}{_MARK}{number}") for number in count(1))
            target = next(name for name in names if not name.exists())
            shutil.move(copy, target)
            log(WARNING, "%s was written anew. Its earlier content is in %s.", file, target.name)
        except OSError as error:
            has_failed = True
            log(WARNING, "The earlier content of %s stays in %s: %s", file, copy, error)
    if is_last and not has_failed:
        delete_folder(copies)


def _files_in(top: Path) -> Iterator[Path]:
    """Yield the files on the file system of ``top`` that may be logs, the upper ones first."""
    home, folders = flower_home().resolve(), deque([top])
    while folders:
        with suppress(OSError):  # it is another user's, or has just been deleted
            folder = folders.popleft()
            entries = {entry.name: entry for entry in os.scandir(folder)}
            is_run = {CONFIG, METRICS, LOCK_FILE} <= entries.keys()
            is_ours = is_run or "run.jsonl" in entries or folder in (home / "gossip", home / "apps")
            if folder != top and (is_ours or "pyvenv.cfg" in entries or folder.is_mount()):
                continue
            for name, entry in entries.items():
                if name.startswith(".") or name.endswith(_CODE) or _MARK in name:
                    continue
                if entry.is_dir(follow_symlinks=False):
                    folders.append(folder / name)
                elif entry.is_file(follow_symlinks=False):
                    yield folder / name


def _is_text(file: Path) -> bool:
    with file.open("rb") as content:
        return b"\0" not in content.read(_BLOCK)


def _begins_with(file: Path, copy: Path) -> bool:
    with file.open("rb") as new, copy.open("rb") as old:
        while block := old.read(_BLOCK):
            if new.read(len(block)) != block:
                return False
    return True
