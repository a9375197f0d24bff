"""Drops stopped trainings, so that only an app's last one takes space.

The trainings of one app at one SuperLink form a *series*, and their names begin alike. A ServerApp
that is stopped can therefore drop the earlier ones, even if the command runs on another machine.

Only a run can reach the sites. So a dropped training leaves an empty file for each name under which
the sites store its models, and the runs of the next week pass these names on when they end.
"""

from __future__ import annotations

import secrets
import time
from contextlib import suppress
from logging import INFO
from pathlib import Path

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import FolderLock, delete_folder
from flwr_gossip.server_free.messages.requests import MAX_DROPPED
from flwr_gossip.server_free.support.logs import log

from .app_logs import restore_logs
from .notes import NOTE, Note, read_stored, trainings_folder, was_stopped

_SERIES_LENGTH = 8
_KEPT_S = 7 * 24 * 3600.0
"""How long the name of a dropped training stays, or an ended one that nobody has deleted."""


def new_name(earlier: str = "") -> str:
    """Return the name of a new training, in the series of an ``earlier`` one if there is one."""
    series = earlier[:_SERIES_LENGTH]
    return series + secrets.token_hex(8)[len(series) :]


def drop(folder: Path) -> bool:
    """Delete a training's folder, unless it is in use or has failed; return whether it is gone.

    The checkpoint of a failed training may have the only copy of a final model.
    """
    try:
        note = read_stored(folder / NOTE, Note)
        if note is None:  # it is on another machine, or has not begun
            return True
        if note.state == "failed":
            return False
        FolderLock(folder).release()
        restore_logs(folder)
        if note.state != "completed":  # what a site then keeps may be its only final model
            _leave_names(note)
    except (OSError, RunError):
        return False
    delete_folder(folder)
    return True


def _leave_names(note: Note) -> None:
    _names_folder().mkdir(mode=0o700, exist_ok=True)
    for start in note.starts.values():
        if not start.is_released:
            for name in start.stored_as:
                (_names_folder() / name).touch()


def drop_earlier(current: Path, keeps_latest: bool) -> None:
    """Drop the other stopped trainings in the series of ``current``, perhaps but for the latest."""
    ranks = {}
    for folder in current.parent.glob(f"{current.name[:_SERIES_LENGTH]}*/"):
        with suppress(OSError, RunError):  # it is gone, or another release has written it
            note = read_stored(folder / NOTE, Note)
            if note and folder != current and was_stopped(folder):
                ranks[folder] = note.has_round, (folder / NOTE).stat().st_mtime
    earlier = sorted(ranks, key=lambda folder: ranks[folder])
    for folder in earlier[:-1] if keeps_latest else earlier:
        if drop(folder):
            log(INFO, "Dropped the checkpoint of the earlier stopped run %s.", folder.name)


def dropped_names() -> list[str]:
    """Return the names under which sites may still store dropped trainings."""
    return sorted(path.name for path in _names_folder().glob("*"))[:MAX_DROPPED]


def note_sent(names: list[str]) -> None:
    """Forget the names that are old enough for absent sites to have had their chance too."""
    for path in (_names_folder() / name for name in names):
        with suppress(OSError):  # another run has just deleted it
            if _is_old(path):
                path.unlink()


def drop_ended() -> None:
    """Drop old trainings with nothing to continue, which a command on another machine leaves."""
    for path in trainings_folder().glob(f"*/{NOTE}"):
        with suppress(OSError, RunError):  # it is gone, or another release has written it
            note = read_stored(path, Note)
            if note is None or not _is_old(path):
                continue
            if note.state == "completed" or (was_stopped(path.parent) and not note.has_round):
                drop(path.parent)


def _is_old(path: Path) -> bool:
    return time.time() - path.stat().st_mtime > _KEPT_S


def _names_folder() -> Path:
    return trainings_folder().with_name("dropped")
