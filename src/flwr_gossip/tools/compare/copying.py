"""Copies a project and its surroundings, so that no relative path of a trial changes a real file.

Small files are copied. Large files and the folders beside the project, such as ``../data``, are
only linked, and :mod:`.overlays` protects them. A machine without overlays needs a copy of these
too, so ``compare`` refuses to start there if they are large.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import LOCK_FILE
from flwr_gossip.server_free.runs.reader import CONFIG, METRICS
from flwr_gossip.server_free.support.logs import size_text
from flwr_gossip.tools.convert.packaging.dependency import VENDORED

from . import overlays
from .values import REPORT, STAMPS, UNFINISHED

_MAX_COPIED = 1 << 30
"""The limit on the copied bytes of the project, and on those of what cannot be linked."""

_MAX_BESIDE = 1 << 26
"""The limit on the copied bytes of single files beside the project, which are seldom needed."""

_MAX_FILES = 50_000
_SKIPPED = {".git", "__pycache__", "node_modules", ".mypy_cache", ".ruff_cache", VENDORED}
_TRIAL = re.compile(rf"trial-[0-9a-f]{{16}}|{UNFINISHED}\w+")
_SYSTEM = {Path("/run"), *overlays.KERNEL_FOLDERS}
"""These are beside a project such as /app, and cannot be copied."""


def place_of(path: Path, scratch: Path) -> Path:
    """Return the place of a copy. It is as deep as the original, so ../.. stays in ``scratch``."""
    return scratch.joinpath("copy", *path.parts[1:])


def files_of(source: Path, left_out: Collection[Path]) -> Iterator[Path]:
    """Yield a folder's files, links and empty folders, without environments, runs and trials."""
    for parent, folders, names in os.walk(source):
        folder = Path(parent)
        is_run = folder != source and {CONFIG, METRICS} <= set(names)
        is_environment = "pyvenv.cfg" in names or "conda-meta" in folders
        if is_run or (folder != source and (is_environment or folder in left_out)):
            folders.clear()
            continue
        folders[:] = [name for name in folders if name not in _SKIPPED]
        if STAMPS in names:  # it was the --out of a comparison, and may have the user's files too
            folders[:] = [name for name in folders if not _TRIAL.fullmatch(name)]
            names = [name for name in names if name not in (REPORT, STAMPS, LOCK_FILE)]
        links = [name for name in folders if (folder / name).is_symlink()]
        files = [name for name in names if os.path.isfile(folder / name)]
        yield from (folder / name for name in [*files, *links])
        if folder != source and not (names or folders):
            yield folder


def copy_with_surroundings(
    source: Path, files: Sequence[Path], scratch: Path, results: Path
) -> None:
    """Copy or link the ``files`` of a project, and what is beside it.

    Raises ``PlanError`` if they can neither be protected nor be copied.
    """
    place_of(source, scratch).mkdir(parents=True)
    left_out = {source, scratch, results, *_SYSTEM}
    beside = []
    with suppress(PermissionError):  # then the trials cannot list it either
        beside = [path for path in source.parent.iterdir() if path not in left_out]
    beside = [path for path in beside if os.path.isdir(path) or os.path.isfile(path)]
    empty = {path for path in files if path.is_dir() and not path.is_symlink()}
    for folder in empty:
        place_of(folder, scratch).mkdir(parents=True, exist_ok=True)
    rest = _copy_smallest([path for path in files if path not in empty], scratch, _MAX_COPIED)
    rest += _copy_smallest(beside, scratch, _MAX_BESIDE)
    if obstacle := overlays.obstacle():
        _copy_whole(rest, scratch, left_out, obstacle)
        return
    for path in rest:
        _new_place(path, scratch).symlink_to(path.resolve())


def _copy_smallest(paths: Sequence[Path], scratch: Path, max_bytes: int) -> list[Path]:
    """Copy the smallest files, up to ``max_bytes`` in all; return the others and the folders."""
    sizes = {}
    for path in paths:
        with suppress(FileNotFoundError):  # other programs work beside the project
            sizes[path] = path.stat().st_size
    rest = []
    for path in sorted(sizes, key=sizes.__getitem__):
        if path.is_dir() or sizes[path] > max_bytes:
            rest.append(path)
        else:
            max_bytes -= sizes[path]
            _copy(path, scratch)
    return rest


def _copy_whole(
    paths: Sequence[Path], scratch: Path, left_out: Collection[Path], obstacle: str
) -> None:
    """Copy files and folders, also through links; raise ``PlanError`` first if they are large."""
    found, total = [], 0
    for top in paths:
        pending = [top]
        while pending:
            path = pending.pop()
            found.append(path)
            if not path.is_dir():
                total += path.stat().st_size
            elif path == top or path.is_symlink():
                is_cycle = path.parent.resolve().is_relative_to(path.resolve())
                is_environment = os.path.exists(path / "pyvenv.cfg")
                if not (is_cycle or is_environment or path.name in _SKIPPED):
                    pending += files_of(path, left_out)
            if total > _MAX_COPIED or len(found) > _MAX_FILES:
                raise PlanError(
                    f"the trials could change {top}. It cannot be protected, since {obstacle}, "
                    f"and a copy of all in and beside the project would exceed "
                    f"{size_text(_MAX_COPIED)} or {_MAX_FILES:,} files. Move the project into a "
                    "folder of its own, and let the app read large data by an absolute path."
                )
    for path in found:
        if path.is_dir():
            place_of(path, scratch).mkdir(parents=True, exist_ok=True)
        else:
            _copy(path, scratch)


def _copy(file: Path, scratch: Path) -> None:
    with suppress(FileNotFoundError, PermissionError):  # the app could not read it either
        shutil.copy(file, _new_place(file, scratch))


def _new_place(path: Path, scratch: Path) -> Path:
    place = place_of(path, scratch)
    place.parent.mkdir(parents=True, exist_ok=True)
    return place
