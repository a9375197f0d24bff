"""Extracts and hashes the parts of a Flower app that a site approves with ``join --app``.

Our run folders and checkpoints are no such parts. They are recognized by the content of their
files, since an app may have a file of the same name.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib.machinery import all_suffixes
from pathlib import Path, PurePosixPath
from typing import Any

import msgspec
import tomlkit
from flwr.app import UserConfig

from flwr_gossip.server_free.errors import FlowerVersionError
from flwr_gossip.server_free.flower_internals import flatten_dict
from flwr_gossip.server_free.flower_internals.bundles import app_files, build_bundle, files_in
from flwr_gossip.tools.compare.values import RESULT, TrialResult
from flwr_gossip.tools.convert.packaging.dependency import COPY
from flwr_gossip.tools.supervisor.app_copy import PROJECT, WRAPPER_FILE, App, is_readme

_OUTPUTS = (
    (
        "config.json",
        re.compile(rb'\{\s*"format": ?\d.*"training":.*"flower_run":', re.DOTALL),
        re.compile(r"(|.*/)(config\.json|metrics\.jsonl|pending\.json)"),
    ),
    (
        "run.jsonl",
        re.compile(rb'[0-9a-f]{8} \{.*"training":".*"run":\{|\Z'),  # empty until a run begins
        re.compile(r"(|.*/)(run\.jsonl|state/\d+\.json|peer/[0-9a-f]{32}/training\.json)"),
    ),
)
"""For a run folder and a checkpoint: the file that marks it, how that begins, and all its files."""

_HEAD_BYTES = 4096

_MAX_BYTES = 1 << 28
"""The limit on the files in a bundle that arrives; Flower's 10 MB are those after compression."""


def is_code(name: str) -> bool:
    """Return whether Python could import a file."""
    return name.endswith(tuple(all_suffixes()))


def without_outputs(app: App, folder: Path | None = None) -> App:
    """Return an app without the files that our runs have written, in which errors may be quoted.

    Its ``folder`` may have marker files (see ``_OUTPUTS``) that the bundle lacks.
    """

    def is_output(name: str) -> bool:
        if PurePosixPath(name).name == RESULT:
            return name in app.files and _is_compare_result(app.files[name])
        return any(
            (match := files.fullmatch(name))
            and (content := _head(app, folder, f"{match[1]}{mark}")) is not None
            and head.match(content)
            for mark, head, files in _OUTPUTS
        )

    return App(
        {name: content for name, content in app.files.items() if not is_output(name)},
        tuple(name for name in app.left_out if not is_output(name)),
    )


def _head(app: App, folder: Path | None, name: str) -> bytes | None:
    if folder is None:
        return app.files[name][:_HEAD_BYTES] if name in app.files else None
    with suppress(OSError), (folder / name).open("rb") as file:
        return file.read(_HEAD_BYTES)
    return None


def _is_compare_result(content: bytes) -> bool:
    """Return whether ``compare`` has written a file."""
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        keys = msgspec.json.decode(content, type=dict[str, msgspec.Raw]).keys()
        # Results of earlier releases must not change an approved app's digest either.
        known = {*TrialResult.__struct_fields__, "seconds", "wall_s", "was_cut", "work"}
        return {"through_server", "client_error"} <= keys <= known
    return False


def approvable(app: App, folder: Path | None = None) -> App:
    """Return the files that count: no outputs, no README, and none that our commands add."""
    return App(
        {
            name: content
            for name, content in without_outputs(app, folder).files.items()
            if not is_readme(name) and name not in (COPY, WRAPPER_FILE)
        }
    )


@dataclass(frozen=True, slots=True)
class AppContent:
    """The parts of an app that are compared."""

    files: dict[str, bytes]
    settings: dict[str, str]
    """Dotted key of pyproject.toml -> its value, except for the run config."""
    config: UserConfig

    @staticmethod
    def of(bundle: bytes) -> AppContent:
        """Return the content of a bundle, which another machine may have made."""
        app = approvable(App(files_in(bundle, _MAX_BYTES)))
        project = app.project()
        table = project["tool"]["flwr"]["app"]
        table["components"].pop("serverapp", None)  # flwr-gossip run replaces it
        config = flatten_dict(table.pop("config", {}))
        files = {name: content.replace(b"\r\n", b"\n") for name, content in app.files.items()}
        del files[PROJECT]
        return AppContent(files, dict(sorted(_leaves(project))), dict(sorted(config.items())))

    @property
    def digest(self) -> str:
        """The digest that operators compare, which must stay the same in later releases."""
        text = f"_Content(files={self.files}, settings={self.settings}, config={self.config})"
        return hashlib.sha256(text.encode()).hexdigest()[:12]


def description_for_run(folder: Path, overrides: UserConfig) -> dict[str, Any] | None:
    """Return ``RunConfig.app`` for a run of an installed app; None if that cannot be read."""
    with suppress(FlowerVersionError, KeyError, OSError, ValueError):
        files = app_files(folder)
        # The patterns have been applied, and Flower refuses one that matches no file.
        project = App({PROJECT: files[PROJECT].read_bytes()}).project()
        content = AppContent.of(build_bundle({**files, PROJECT: tomlkit.dumps(project).encode()}))
        config = {**content.config, **overrides}
        return {"digest": content.digest, "run_config": config}
    return None


def _leaves(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _leaves(value, f"{prefix}{key}.")
        else:
            yield prefix + key, repr(value)
