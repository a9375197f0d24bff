"""Detects converted script projects whose app bundle includes data files.

Before release 0.9, the bundle that ``flwr run`` sends to every site could include a project's JSON,
YAML and TOML files. The ServerApp warns of this, and ``convert`` repairs ``fab-include``.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from logging import WARNING
from pathlib import Path

from flwr_gossip.server_free.support.logs import log

from .folders import is_installed_app

_KINDS = ("toml", "yaml", "yml", "json", "jsonl")
_REPAIR = "Run `flwr-gossip convert --apply` in the project, so that only code is sent."
_MAX_LISTED = 5


def old_code_patterns(included: Sequence[str]) -> list[str]:
    """Return the patterns "/FOLDER/**/*.py" of fab-include. Later releases omit the first slash."""
    return [pattern for pattern in included if re.fullmatch(r"/.+/\*\*/\*\.py", pattern)]


def old_data_patterns(included: Sequence[str]) -> list[str]:
    """Return the patterns for data files that an earlier conversion has added to fab-include."""
    starts = [pattern.removesuffix("py") for pattern in old_code_patterns(included)]
    return [start + kind for start in starts for kind in _KINDS if start + kind in included]


def warn_of_old_bundle(root: Path) -> None:
    """Warn if the app in ``root`` has sent files that nobody named, or if ``flwr run`` would."""
    try:
        app = tomllib.loads((root / "pyproject.toml").read_text("utf-8-sig"))["tool"]["flwr"]["app"]
    except (OSError, ValueError, KeyError):  # scripts may also run without that file
        return
    if "fab-include" in app and not old_data_patterns(app["fab-include"]):
        return
    if not is_installed_app(root):
        if app.get("config", {}).get("project-dir"):  # as the earlier convert has written it
            text = "`flwr run` would send this project's JSON, YAML and TOML files to every site."
            log(WARNING, "%s %s", text, _REPAIR)
        return
    paths = [path.relative_to(root) for kind in _KINDS for path in root.rglob(f"*.{kind}")]
    names = sorted(path.as_posix() for path in paths if path.name != "pyproject.toml")
    if names:
        listed = ", ".join(names[:_MAX_LISTED]) + (", ..." if names[_MAX_LISTED:] else "")
        text = "`flwr run` has sent files that may hold data to the SuperLink and every site"
        log(WARNING, "%s: %s. %s", text, listed, _REPAIR)
