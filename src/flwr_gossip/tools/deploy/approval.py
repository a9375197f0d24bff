"""Decides whether a run has the app that a site has approved with ``join --app``.

The site runs its own bundle whatever arrives, so a mistake in comparing the files admits no code.
The comparison keeps it from training with other code than the rest. Of the run itself, only the
values of the run config reach the app.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import msgspec
from flwr.app import UserConfig

from ...server_free.errors import PlanError, one_line
from ...server_free.files import to_json, write_whole
from ...server_free.flower_internals import flatten_dict
from ...server_free.flower_internals.admission import (
    ArrivingRun,
    SignedBundle,
    admit_runs,
    check_flower,
    sign,
)
from ...server_free.flower_internals.bundles import files_in
from ...server_free.support.logs import brief, listed
from ..convert.packaging.dependency import COPY
from ..supervisor.app_copy import PROJECT, WRAPPER_FILE, App

_FILE, _TRUSTED = "approval.json", "trusted.yaml"

_PROJECT_DIR = "project-dir"
_SCRIPT_KEYS = (
    *(_PROJECT_DIR, "working-dir"),
    *("server-command", "client-command", "server-target", "client-target"),
)
"""The keys of the run config with which a project of scripts selects them."""

_IGNORED = ("readme.md", "metrics.jsonl", "pending.json", "run.jsonl")
"""Files that count in no folder: the README, and those of run folders and checkpoints."""

_MOST_BYTES = 1 << 28
"""The limit on the files in a bundle that arrives; Flower's 10 MB are those after compression."""

_MOST_NAMED = 20


def _counts(path: str, content: bytes) -> bool:
    """Return whether a file belongs to the approved app."""
    name = path.rpartition("/")[2].lower()
    is_runs_config = name == "config.json" and b'"flower_run":' in content
    return not (is_runs_config or name in _IGNORED or path in (COPY, WRAPPER_FILE))


def _essential(app: App) -> App:
    return App({path: content for path, content in app.files.items() if _counts(path, content)})


@dataclass(frozen=True, slots=True)
class _Content:
    """The parts of an app that are compared."""

    files: dict[str, bytes]
    settings: dict[str, str]
    """Dotted key of pyproject.toml -> its value, except for the run config."""
    config: UserConfig

    @staticmethod
    def of(bundle: bytes) -> _Content:
        app = _essential(App(files_in(bundle, _MOST_BYTES)))
        project = app.project()
        table = project["tool"]["flwr"]["app"]
        table["components"].pop("serverapp", None)  # flwr-gossip run replaces it
        config = flatten_dict(table.pop("config", {}))
        files = {name: content.replace(b"\r\n", b"\n") for name, content in app.files.items()}
        del files[PROJECT]
        return _Content(files, dict(sorted(_leaves(project))), dict(sorted(config.items())))


def _leaves(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _leaves(value, f"{prefix}{key}.")
        else:
            yield prefix + key, repr(value)


class Approval(msgspec.Struct, frozen=True):
    """A site's own bundle, and the keys of the run config in which a run may change the text.

    ``has_project_dir`` is True if the node config has that key, which overrides the run config's.
    """

    folder: str
    bundle: SignedBundle
    allowed: frozenset[str]
    has_project_dir: bool

    @staticmethod
    def of(folder: Path, allowed: Collection[str], node_config: Collection[str]) -> Approval:
        """Approve the app in a folder; raises ``PlanError`` and ``FlowerVersionError``."""
        check_flower()
        app = _essential(App.read(folder, {COPY: b""}))  # fab-include may name a deleted copy
        project = app.project()
        table = project["tool"]["flwr"]["app"]
        config = flatten_dict(table.get("config", {}))
        for key in allowed:
            if key in _SCRIPT_KEYS:
                raise PlanError(
                    f"--allow-config has {key!r}, which selects the scripts that run here. Set it "
                    f"in {folder / PROJECT}."
                )
            if key not in config:
                raise PlanError(
                    f"--allow-config has {key!r}, allowed are the keys of [tool.flwr.app.config] "
                    f"in {folder / PROJECT}: {', '.join(config) or 'it has none'}."
                )
        app_id = f"{table['publisher']}/{project['project']['name']}"
        bundle = sign(app.bundle(), app_id, project["project"]["version"])
        return Approval(str(folder), bundle, frozenset(allowed), _PROJECT_DIR in node_config)

    @staticmethod
    def read(home: Path) -> Approval:
        """Return the approval in a site's folder."""
        return msgspec.json.decode((home / _FILE).read_bytes(), type=Approval)

    def write(self, home: Path) -> str:
        """Write the files of a SuperNode into a site's folder, and return its further option."""
        write_whole(home / _FILE, [to_json(self)])
        write_whole(home / _TRUSTED, [self.bundle.trusted.encode()])
        return f"--trusted-entities={home / _TRUSTED}"

    def describe(self) -> str:
        """Return a line with the digest, which is the same at all sites with this app."""
        digest = hashlib.sha256(repr(_Content.of(self.bundle.content)).encode()).hexdigest()
        return f"This site runs only the app in {self.folder}, digest {digest[:12]}."

    def enforce(self, say: Callable[[str], None]) -> None:
        """Have the SuperNode of this process admit only this app's runs, and explain why."""
        say_once = lru_cache(maxsize=16)(say)  # Flower asks again for each message of a refused run
        admit_runs(self.bundle, partial(self._judge, say=say_once))

    def _judge(self, run: ArrivingRun, say: Callable[[str], None]) -> UserConfig | None:
        """Return the changes to the run config, or None if the run is refused."""
        own = _Content.of(self.bundle.content)
        try:
            theirs = _Content.of(run.bundle)
        except Exception as error:  # another machine has made it
            say(self._refusal(run, [f"its bundle cannot be read: {brief(one_line(error), 200)}"]))
            return None
        config = {**theirs.config, **run.overrides}
        objections = [
            *_differences("files", own.files, theirs.files),
            *_differences(f"keys of {PROJECT}", own.settings, theirs.settings),
            *_differences("keys of the run config", *map(dict.fromkeys, (own.config, config))),
        ]
        if not run.is_of_server_app:
            objections.append("it is not the run of a ServerApp")
        lines, changed = [f"Run {run.id} has the approved app."], {}
        for key, approved in own.config.items():
            value = config.get(key, approved)
            if repr(value) == repr(approved):  # unlike ==, this tells 1 from 1.0 and from true
                continue
            change = f"changes {key} from {approved!r} to {brief(repr(value), 200)}"
            if key == _PROJECT_DIR and self.has_project_dir:
                lines.append(f"It {change}, but the node config's counts here.")
            elif objection := self._objection(key, approved, value):
                objections.append(f"it {change}, {objection}")
            else:
                lines.append(f"It {change}.")
                changed[key] = value
        say(self._refusal(run, objections) if objections else "\n    ".join(lines))
        return None if objections else changed

    def _objection(self, key: str, approved: object, value: object) -> str:
        """Return why a run may not change a value of the run config, or ""."""
        if key == _PROJECT_DIR:
            return f"which only the site may do: give join its own --node-config '{key}=\"...\"'"
        if key in _SCRIPT_KEYS:
            return "which selects the scripts that run here"
        if type(value) is not type(approved):
            return "which has another type; write a float as in 1.0, and an integer as in 1"
        if isinstance(value, str) and key not in self.allowed:
            return f"which is text; to permit that, add --allow-config {key}"
        return ""

    def _refusal(self, run: ArrivingRun, objections: list[str]) -> str:
        lines = [f"Refused run {run.id}, which differs from the app in {self.folder}:", *objections]
        advice = "This site stays online. To approve a new version, update that folder and restart."
        return "\n    ".join(lines) + f"\n{advice}"


def _differences(what: str, own: Mapping[str, object], theirs: Mapping[str, object]) -> list[str]:
    """Return a line for each kind of difference, with the names that have it."""
    kinds = {
        "changes": {name for name in own.keys() & theirs.keys() if own[name] != theirs[name]},
        "adds": theirs.keys() - own.keys(),
        "lacks": own.keys() - theirs.keys(),
    }
    return [
        f"it {verb} these {what}: {listed([brief(one, 200) for one in sorted(names)], _MOST_NAMED)}"
        for verb, names in kinds.items()
        if names
    ]
