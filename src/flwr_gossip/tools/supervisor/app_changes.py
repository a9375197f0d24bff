"""Decides whether an app has changed since a training began, or has only gained results.

The code and pyproject.toml always count. Other files count only if ``fab-include`` names them,
and a broad pattern may also take the app's results. So such a file begins a new training only if
it was there at the start, and has been edited while no run was at work.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from datetime import datetime
from itertools import product
from pathlib import Path, PurePosixPath
from typing import Any

import tomlkit

from flwr_gossip.server_free.flower_internals.bundles import app_files, build_bundle, files_in
from flwr_gossip.server_free.runs.ignore_files import GITIGNORE

from .app_copy import PROJECT, App, digest_of
from .submission import AppHashes, Submission, SubmissionFile

_WRITTEN = ("metrics.jsonl", "run.jsonl")
"""Files that mark a run folder or a checkpoint."""


def hashes_of(app: App) -> AppHashes:
    """Return the hashes with which a later command compares its app."""
    data = {name: hashlib.sha256(app.files[name]).hexdigest() for name in app.data_files}
    return AppHashes(app.digest, data)


def is_unchanged(folder: Path, current: AppHashes, training: Submission) -> bool:
    """Return whether the app in a folder, with the ``current`` hashes, continues a training."""
    if training.hashes is None:
        return training.request.files in _digests_before_0_15(folder, training.began)
    edited = {
        name
        for name, digest in training.hashes.data.items()
        if current.data.get(name, digest) != digest
    }
    return current.code == training.hashes.code and edited <= training.results.keys()


class ResultWatch:
    """Records the bundled data files that are rewritten during a run as the training's results."""

    def __init__(self, folder: Path, app: App, record: SubmissionFile) -> None:
        self._folder = folder
        self._app = app
        self._record = record
        names = [name for name in app.data_files if name not in record.content.results]
        self._times = {name: _modified_ns(folder / name) for name in names}

    def check(self) -> None:
        """Look at the files again."""
        rewritten = {
            name: self._app.files[name]
            for name, time_ns in self._times.items()
            if _modified_ns(self._folder / name) != time_ns
        }
        if rewritten:
            self._record.update(results=self._record.content.results | rewritten)
            self._times = {name: self._times[name] for name in self._times.keys() - rewritten}


def _modified_ns(file: Path) -> int:
    with suppress(OSError):
        return file.stat().st_mtime_ns
    return 0


def _digests_before_0_15(folder: Path, began: str) -> list[str]:
    """Return the digests that earlier releases may have stored for the app in a folder.

    These covered all that Flower bundles. Since the training began, data files may have been
    written, and the user may have added ``fab-include``.
    """
    files = app_files(folder)
    began_ns = datetime.fromisoformat(began).timestamp() * 1e9
    older = {
        name: file
        for name, file in files.items()
        if name.endswith(".py") or name in (PROJECT, GITIGNORE) or _modified_ns(file) < began_ns
    }
    project: Any = tomlkit.parse(files[PROJECT].read_text("utf-8-sig"))
    project["tool"]["flwr"]["app"].pop("fab-include", None)
    digests = []
    for chosen, edit in product((files, older), ({}, {PROJECT: tomlkit.dumps(project).encode()})):
        with suppress(ValueError):  # the earlier release could not have bundled these
            digests.append(_digest_without_run_folders(files_in(build_bundle({**chosen, **edit}))))
    return digests


def _digest_without_run_folders(files: dict[str, bytes]) -> str:
    paths = {name: PurePosixPath(name) for name in files}
    written = {path.parent for path in paths.values() if path.name in _WRITTEN}
    written.discard(PurePosixPath())
    return digest_of(
        {
            name: files[name]
            for name, path in paths.items()
            if path.suffix == ".py" or written.isdisjoint(path.parents)
        }
    )
