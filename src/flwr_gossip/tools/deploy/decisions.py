"""Admits or refuses the runs that reach a site with ``join --app``, and keeps an audit log.

The site runs its own bundle whatever arrives, so a mistake in comparing the files admits no code.
The comparison keeps it from training with other code than the rest. Of the run itself, only the
values of the run config reach the app.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from pathlib import Path

from flwr.app import UserConfig

from flwr_gossip.server_free.errors import one_line
from flwr_gossip.server_free.files import to_json
from flwr_gossip.server_free.flower_internals.admission import ArrivingRun
from flwr_gossip.server_free.runs.redaction import shown_value
from flwr_gossip.server_free.runs.writer import now
from flwr_gossip.server_free.support.logs import format_list, sanitize
from flwr_gossip.tools.supervisor.app_copy import PROJECT

from .app_content import AppContent, is_code

RECORD = "approvals.jsonl"

PROJECT_DIR = "project-dir"
SCRIPT_KEYS = (
    *(PROJECT_DIR, "working-dir"),
    *("server-command", "client-command", "server-target", "client-target"),
)
"""The keys of the run config with which a project of scripts selects them."""

_MAX_NAMED = 20
_UPDATE = " To approve a new version, update that folder and restart join."
_EXCLUDE = " If a file is a result and no part of the app, narrow fab-include on all machines."


@dataclass(frozen=True, slots=True)
class Decision:
    """A site's judgement of a run, which is admitted unless there are ``objections``."""

    run: int
    offered: str = ""
    """The digest of the run's own bundle."""
    changes: UserConfig = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    objections: tuple[str, ...] = ()
    advice: str = ""
    unused: tuple[str, ...] = ()
    """The data files that only the coordinator has."""

    def describe(self, folder: str) -> str:
        """Return the lines for the site's log."""
        if not self.objections:
            return "\n    ".join([f"Run {self.run} has the approved app.", *self.notes])
        first = f"Refused run {self.run}, which differs from the app in {folder}:"
        return "\n    ".join([first, *self.objections]) + f"\nThis site stays online.{self.advice}"

    def append_to(self, file: Path, digest: str) -> None:
        """Add a line of JSON, in which no text of the coordinator can begin another line."""
        line = {
            "time": now(),
            "run": str(self.run),  # some readers of JSON would round it
            "decision": "refused" if self.objections else "approved",
            "digest": digest,
            "offered": self.offered,
            "changes": {k: _json_value(shown_value(k, v)) for k, v in self.changes.items()},
            "unused": [sanitize(name, 200) for name in self.unused[:_MAX_NAMED]],
            "reasons": self.objections,
        }
        with file.open("ab") as record:
            record.write(to_json(line) + b"\n")


def judge(
    local: AppContent, run: ArrivingRun, allowed: Set[str], has_project_dir: bool
) -> Decision:
    """Compare a run with the site's ``local`` app; see :class:`.Approval` for the options."""
    try:
        offered = AppContent.of(run.bundle)
    except Exception as error:  # another machine has made it
        reason = f"its bundle cannot be read: {sanitize(one_line(error), 200)}"
        return Decision(run.id, objections=(reason,))
    config = {**offered.config, **run.overrides}
    # A data file that only one side has may be a result, a log or a note.
    unused = {name for name in offered.files.keys() - local.files.keys() if not is_code(name)}
    own = {name for name in local.files.keys() - offered.files.keys() if not is_code(name)}
    objections = [
        *_differences("files", _without(local.files, own), _without(offered.files, unused))
    ]
    shared = local.files.keys() & offered.files.keys()
    has_other_data = any(
        local.files[name] != offered.files[name] for name in shared if not is_code(name)
    )
    advice = _EXCLUDE if has_other_data else ""
    objections += _differences(f"keys of {PROJECT}", local.settings, offered.settings)
    objections += _differences(
        "keys of the run config", *map(dict.fromkeys, (local.config, config))
    )
    advice = _UPDATE + advice if objections else ""
    if not run.is_of_server_app:
        objections.append("it is not the run of a ServerApp")
    notes = [f"It has files that this site does not use: {_named(unused)}."] if unused else []
    if own:
        notes.append(f"It lacks files that this site has: {_named(own)}.")
    changes = {}
    for key, approved in local.config.items():
        value = config.get(key, approved)
        if repr(value) == repr(approved):  # unlike ==, this tells 1 from 1.0 and from true
            continue
        old, new = (sanitize(repr(shown_value(key, one)), 200) for one in (approved, value))
        change = f"changes {key} from {old} to {new}"
        if key == PROJECT_DIR and has_project_dir:
            notes.append(f"It {change}, but the node config's counts here.")
            continue
        changes[key] = value
        notes.append(f"It {change}.")
        if objection := _objection(key, approved, value, allowed):
            objections.append(f"it {change}, {objection}")
    return Decision(
        run.id, offered.digest, changes, tuple(notes), tuple(objections), advice, (*sorted(unused),)
    )


def _without(files: Mapping[str, bytes], names: Set[str]) -> dict[str, bytes]:
    return {name: content for name, content in files.items() if name not in names}


def _objection(key: str, approved: object, value: object, allowed: Set[str]) -> str:
    """Return why a run may not change a value of the run config, or ""."""
    if key == PROJECT_DIR:
        return f"which only the site may do: give join its own --node-config '{key}=\"...\"'"
    if key in SCRIPT_KEYS:
        return "which selects the scripts that run here"
    if type(value) is not type(approved):
        return "which has another type; write a float as in 1.0, and an integer as in 1"
    if isinstance(value, float) and not math.isfinite(value):
        return "which is not a finite number"
    if isinstance(value, str) and key not in allowed:
        return f"which is text; to permit that, add --allow-config {key}"
    return ""


def _differences(
    noun: str, local: Mapping[str, object], offered: Mapping[str, object]
) -> Iterator[str]:
    """Yield a line for each kind of difference, with the names that have it."""
    kinds = {
        "changes": {name for name in local.keys() & offered.keys() if local[name] != offered[name]},
        "adds": offered.keys() - local.keys(),
        "lacks": local.keys() - offered.keys(),
    }
    return (f"it {verb} these {noun}: {_named(names)}" for verb, names in kinds.items() if names)


def _named(names: Set[str]) -> str:
    return format_list([sanitize(name, 200) for name in sorted(names)], _MAX_NAMED)


def _json_value(value: object) -> object:
    is_plain = isinstance(value, int) or (isinstance(value, float) and math.isfinite(value))
    return value if is_plain else sanitize(str(value), 200)
