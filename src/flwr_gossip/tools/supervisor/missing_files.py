"""Tells from a run's log whether the app has missed a file that ``flwr-gossip run`` did not send.

A ServerApp's error names the file. A real site sends only the type of its error, so any of the
files may be the one.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence
from pathlib import PurePosixPath

import tomlkit

from flwr_gossip.server_free.runs.ignore_files import escaped
from flwr_gossip.server_free.support.logs import format_list, sanitize

from .app_copy import App, app_table, code_patterns, is_readme

_MISSING = re.compile(r"FileNotFoundError|No such file or directory|MissingConfigException")
_PATH = re.compile(r"""No such file or directory: (?:\w*Path\()?(['"])(.+?)\1""")


def listing(names: Sequence[str]) -> str:
    """Return the names of an app's files for a message."""
    return format_list([sanitize(name, 200) for name in names], 20)


class MissingFiles:
    """Reads the log of a run of ``app``."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._has_unnamed = False
        self._named: set[str] = set()

    def read(self, line: str) -> None:
        """Note an error about a missing file, if the line has one."""
        if match := _PATH.search(line):
            path = f"/{posixpath.normpath(match[2])}"
            self._named.update(name for name in self._app.left_out if _leads_to(path, name))
        elif _MISSING.search(line):
            self._has_unnamed = True

    def advice(self) -> str:
        """Return how to send the files that the app may have missed; "" if there are none."""
        if names := sorted(self._named):
            cause = f"The app needs {listing(names)}, which stayed on this machine."
        else:
            names = [name for name in self._app.left_out if not is_readme(name)]
            if not (self._has_unnamed and names):
                return ""
            cause = (
                f"The app has missed a file, and these stayed on this machine: {listing(names)}."
            )
        # The line must not send all of these files if only one of them is needed.
        is_known = bool(self._named) or len(names) == 1
        patterns = [f"/{escaped(name)}" for name in names] if is_known else ["/FILE"]
        included = self._app.includes or code_patterns(app_table(self._app.files))
        line = tomlkit.dumps({"fab-include": [*included, *patterns]})
        return (
            f"{cause} To send {'it' if is_known else 'a FILE'}, set this line in [tool.flwr.app] "
            f"of pyproject.toml, also at sites with --app:\n    {line}"
            "Every site will then get that file, so it must hold no private data or password."
        )


def _leads_to(path: str, name: str) -> bool:
    """Return whether a path on some machine is that of an app's file, or of one of its folders."""
    file = PurePosixPath(name)
    return path.endswith(tuple(f"/{inner}" for inner in (file, *file.parents[:-1])))
