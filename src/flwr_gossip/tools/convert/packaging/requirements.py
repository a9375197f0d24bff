"""Parses pip's requirements files, and drops requirements that other machines cannot install.

``flwr-gossip convert`` copies the result into ``[project]`` of pyproject.toml.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from packaging.requirements import InvalidRequirement, Requirement

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text

_MAX_BYTES = 1 << 20
_OPTION = re.compile(r"(--[\w-]+|-\w)[\s=]*(.*)")
_CONDA_BUILD = re.compile(r"file:.*_\d{10,}/work\b")
_LOGIN = re.compile(r"(?i)(https?://)[^/\s]*@")


@dataclass(slots=True)
class Declared:
    """The metadata that a packaging file declares, as fields of ``[project]``.

    Attributes
    ----------
    file : str
        The name of the file in messages.
    requirements : list of str or None
        None if the file has no such list, or if only running it would tell.
    indexes : list of dict
        Entries of ``[[tool.uv.index]]``; ``sources`` names the index of single packages.
    dynamic : list of str
        Further fields of ``[project]`` that the file still supplies.
    lost : list of str
        Everything that cannot be carried over, each with its reason.
    """

    file: str
    name: str = ""
    version: str = ""
    python: str = ""
    requirements: list[str] | None = None
    extras: dict[str, list[str]] = field(default_factory=dict)
    indexes: list[dict[str, Any]] = field(default_factory=list)
    sources: dict[str, str] = field(default_factory=dict)
    dynamic: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)


def read_requirements(paths: Iterable[Path], folder: Path) -> Declared:
    """Return the requirements in pip's files, following ``-r`` includes.

    Messages name the files relative to ``folder``. Nothing is raised: a line or a file that
    cannot be read is listed in ``lost``.
    """
    waiting = list(paths)
    declared = Declared(", ".join(_name(path, folder) for path in waiting))
    lines = []
    seen = set()
    for path in waiting:  # grows meanwhile
        if path.resolve() in seen:
            continue
        seen.add(path.resolve())
        try:
            text = read_text(path, _MAX_BYTES)
        except PlanError as error:
            declared.lost.append(str(error).rstrip("."))
            continue
        for line in _logical_lines(text):
            match = _OPTION.fullmatch(line)
            option, value = (match[1], match[2].strip("\"'")) if match else ("", line)
            if option in ("-r", "--requirement") and "://" not in value:
                waiting.append(path.parent / value.replace("\\", "/"))
            elif option in ("", "-e", "--editable"):
                lines.append(value)
            elif index := _index(option, value):
                declared.indexes.append(index)
                if has_login(value):
                    declared.lost.append(f"the login for {index['url']} (every site would get it)")
            else:
                declared.lost.append(f"{without_login(line)} (an option of pip)")
    declared.requirements, lost = portable(lines)
    declared.lost += lost
    return declared


def portable(lines: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the requirements that other machines can install, and what was dropped and why."""
    usable = []
    lost = []
    for line in lines:
        line, *hashes = re.split(r"\s+--hash\b", line.strip())
        if hashes:
            lost.append("the hashes (pyproject.toml has no place for them)")
        if not line or re.fullmatch(r"\./?(\[.*\])?", line):  # the project itself
            continue
        if egg := re.fullmatch(r"([\w+]+://\S+?)#egg=([\w.\[\],-]+)(?:&(\S+))?", line):
            line = f"{egg[2]} @ {egg[1]}" + (f"#{egg[3]}" if egg[3] else "")
        try:
            requirement = Requirement(line)
        except InvalidRequirement:
            lost.append(f"{without_login(line)} (no requirement of the form name==version)")
            continue
        if _CONDA_BUILD.match(requirement.url or ""):
            lost.append(f"the version of {requirement.name} (conda has frozen a path instead)")
            requirement.url = None
            line = str(requirement)
        if reason := _objection(requirement):
            lost.append(f"{without_login(line)} ({reason})")
        else:
            usable.append(line)
    return list(dict.fromkeys(usable)), list(dict.fromkeys(lost))


def _objection(requirement: Requirement) -> str:
    """Return why a requirement must not go to other machines; "" if it may."""
    url = requirement.url or ""
    scheme = url.partition("://")[0] if "://" in url else "file"
    is_archive = requirement.name.endswith((".whl", ".tar.gz", ".zip"))
    if is_archive or (url and scheme.endswith("file")):
        # Its bare name could be a stranger's package on the index.
        return "a path on this machine"
    if has_login(url) or "${" in url:
        return "its URL has a login or a variable"
    if requirement.name in {*sys.stdlib_module_names, "python"}:
        # Flower puts the app's packages first, so an old backport would hide Python's module.
        return "part of Python"
    return ""


def has_login(url: str) -> bool:
    """Return True if a URL holds a password or a token."""
    return bool(_LOGIN.search(url))


def without_login(text: str) -> str:
    """Return a text without the passwords and tokens in its URLs."""
    return _LOGIN.sub(r"\1", text)


def _logical_lines(text: str) -> list[str]:
    """Return the lines as pip reads them: without comments, and joined after a backslash."""
    lines = [re.sub(r"(^|\s)#.*", "", line).strip() for line in text.splitlines()]
    joined = "\n".join([*lines, ""]).replace("\\\n", " ")
    return [line.strip() for line in joined.splitlines() if line.strip()]


def _index(option: str, value: str) -> dict[str, Any] | None:
    """Return uv's index entry for a pip option that names packages on the web."""
    kinds: dict[str, dict[str, Any]] = {
        "-i": {"default": True},
        "--index-url": {"default": True},
        "--extra-index-url": {},
        "-f": {"format": "flat"},
        "--find-links": {"format": "flat"},
    }
    if option not in kinds or not value.startswith(("http://", "https://")):
        return None
    return {"url": without_login(value), **kinds[option]}


def _name(path: Path, folder: Path) -> str:
    return path.relative_to(folder).as_posix() if path.is_relative_to(folder) else path.name
