"""Keeps the files that this package writes into a project out of Git and of Flower's bundles.

Git reads a ``.gitignore`` in any folder, so each of our folders gets its own. Flower reads only
the one beside ``pyproject.toml``. That file gets a line if ``flwr run`` would otherwise send our
files to the sites. If that fails, ``PlanError`` is raised, so callers hide files before they write
them.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from logging import INFO
from pathlib import Path
from typing import Any

from pathspec import PathSpec
from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import LOCK_FILE
from flwr_gossip.server_free.support.logs import log

GITIGNORE = ".gitignore"

_COMMENT = "# Files of flwr-gossip, which may be private."
_IGNORES_ITSELF = (
    f"# Flower refuses this file beside fab-exclude, unless it is ignored.\n/{GITIGNORE}"
)
_STAMP = re.compile(r"(?<=/)20\d\d-\d\d-\d\d-\d{6}-[^/]*$")
_ANY_STAMP = "20??-??-??-??????-*"
_SAMPLES = (
    *("config.json", "metrics.jsonl", "pending.json"),
    *("run.jsonl", "state/1.json", "a/result.json", "a/training.json"),
)
"""A sample of each kind of our files that has a suffix which Flower bundles."""

_BUNDLED = (".py", ".json", ".jsonl", ".yaml", ".yml", ".toml", ".md")
"""The suffixes that Flower bundles. A run must not need Flower's packaging code to ask for them."""


def escaped(name: str) -> str:
    """Return the pattern of .gitignore and fab-include that matches only this name."""
    return re.sub(r"([\\*?\[\]]|^[!#])", r"\\\1", name)


def hide_folder(folder: Path, names: Sequence[str] = _SAMPLES) -> None:
    """Hide a folder that has only our files, such as those with these ``names``."""
    with _explained(folder):
        _ignore(folder, "*", "*")
        for app, prefix in _apps_around(folder):
            # One line covers the default folders of all earlier and later runs.
            line = f"{_STAMP.sub(_ANY_STAMP, escaped(prefix))}/"
            _hide_from_flower(app, line, [f"{prefix}/{name}" for name in names])


def hide_files(folder: Path, patterns: Sequence[str]) -> None:
    """Hide our files in a folder that may have the user's too.

    The ``patterns`` are relative to the folder, and have no other wildcard than ``*``. One
    that ends with a slash stands for folders.
    """
    with _explained(folder):
        for pattern in patterns:
            _ignore(folder, f"/{pattern}", pattern)
        for app, prefix in _apps_around(folder):
            for pattern in patterns:
                names = _SAMPLES if pattern.endswith("/") else [""]
                samples = [f"{prefix}/{pattern}{name}" for name in names]
                _hide_from_flower(app, f"{escaped(prefix)}/{pattern}", samples)


def hide_output(folder: Path, patterns: Sequence[str]) -> None:
    """Hide a folder that the user has chosen: all of it if it is new, else the ``patterns``."""
    if any(path.name != LOCK_FILE for path in folder.glob("*")):
        hide_files(folder, [LOCK_FILE, *patterns])
    else:
        hide_folder(folder)


@contextmanager
def _explained(folder: Path) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, TypeError) as error:
        remedy = ". Make it writable, or use another folder." if isinstance(error, OSError) else ""
        raise PlanError(
            f"the private files in {folder} cannot be hidden from Git and `flwr run`: "
            f"{error}{remedy}"
        ) from None


def _apps_around(folder: Path) -> Iterator[tuple[Path, str]]:
    """Yield each Flower app that contains a folder, and the folder's path in it, as in "/runs"."""
    folder = folder.resolve()  # Flower follows no links
    for parent in folder.parents:
        if _app_table(parent):
            yield parent, f"/{folder.relative_to(parent).as_posix()}"


def _app_table(folder: Path) -> dict[str, Any]:
    try:
        text = (folder / "pyproject.toml").read_text("utf-8-sig")
        return dict(tomllib.loads(text)["tool"]["flwr"]["app"])
    except (OSError, ValueError, KeyError, TypeError):  # Flower cannot bundle this folder either
        return {}


def _hide_from_flower(app: Path, line: str, samples: Iterable[str]) -> None:
    """Add a line to an app's .gitignore if Flower would send one of these files."""
    table = _app_table(app)
    for sample in samples:
        is_sent = sample.endswith(_BUNDLED) and _is_chosen(table, sample)
        if is_sent and _ignore(app, line, sample):
            log(INFO, "Added %s to %s, so that `flwr run` does not send it.", line, app / GITIGNORE)


def _is_chosen(table: dict[str, Any], path: str) -> bool:
    """Return whether the patterns in [tool.flwr.app] let a file pass."""
    is_included = _matches(table.get("fab-include", ["*"]), path)
    return is_included and not _matches(table.get("fab-exclude", []), path)


def _ignore(folder: Path, line: str, sample: str) -> bool:
    """Append a line to a folder's .gitignore; return False if ``sample`` is ignored already."""
    file = folder / GITIGNORE
    if file.is_symlink():
        raise ValueError(f"{file} is a link, which neither reads. Replace it with a copy.")
    try:
        old = file.read_text("utf-8") if file.exists() else ""
    except UnicodeDecodeError:
        raise ValueError(f"Flower cannot read {file}. Save it in UTF-8.") from None
    # Flower strips a line's indentation, and Git does not.
    if _matches(old.splitlines(), sample) and _matches(map(str.strip, old.splitlines()), sample):
        return False
    lines = [line] if _COMMENT in old else [_COMMENT, line]
    if old and not old.endswith("\n"):
        lines.insert(0, "")
    table = _app_table(folder)
    has_patterns = "fab-include" in table or "fab-exclude" in table
    if not file.exists() and has_patterns and _is_chosen(table, GITIGNORE):
        lines.insert(0, _IGNORES_ITSELF)
    with file.open("a", encoding="utf-8") as rules:
        rules.write("\n".join(lines) + "\n")
    return True


def _matches(patterns: Iterable[str], path: str) -> bool:
    return PathSpec.from_lines(GitIgnoreSpecPattern, patterns).match_file(path)
