"""Checks for ``convert`` that uv can resolve an app's requirements, as it must at each site.

uv gets a project of its own with only the requirements, and may neither build nor install. So no
code of the project or of a package runs, and only lists of versions and their metadata are fetched.

The check takes at most a minute for the converted project. If that fails, it tries without
flwr-gossip, and says whether the conversion is the cause. It leaves out packages that have no wheel
or a source of their own. It says that it could not check if the index cannot be reached, or if the
project names an index of its own. ``UV_OFFLINE=1`` keeps it off the network.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from platform import python_version
from tempfile import TemporaryDirectory
from typing import Any

import tomlkit
from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from .dependency import NAME, our_requirements, table_in
from .requirements import without_login

DEADLINE_S = 60
_INDEX_KEYS = ("index-url", "extra-index-url", "find-links", "no-index")
_RESOLVER_KEYS = (
    "conflicts",
    "constraint-dependencies",
    "environments",
    "exclude-newer",
    "override-dependencies",
    "prerelease",
    "required-environments",
    "resolution",
)
_AS_FLOWER = ("--no-install-project", "--no-install-package", "flwr")
_MAX_LINES = 14


@dataclass(frozen=True, slots=True)
class Resolution:
    """The result of uv. ``is_solved`` is None if unknown, and ``reason`` explains a failure.

    ``skipped`` are the packages with a source of their own, or without a wheel. They are left out,
    since their metadata may take a build or a large download.
    """

    is_solved: bool | None
    reason: str = ""
    skipped: tuple[str, ...] = ()


def resolve(text: str, with_us: bool = True) -> Resolution:
    """Return whether the requirements in a pyproject.toml can be installed, within the deadline.

    ``with_us`` includes flwr-gossip, with the requirements of the installed release.
    """
    content = tomllib.loads(text)
    if reason := _obstacle(content):
        return Resolution(None, reason)
    try:
        project, skipped = _requirements_only(content, with_us)
    except InvalidRequirement as error:
        return Resolution(False, f"One of them is invalid: {error}")
    python = SpecifierSet(project["project"].get("requires-python", ""))
    is_other_python = not with_us and python_version() not in python
    if is_other_python:  # uv insists on an interpreter in the range, so this one is let in
        oldest = next((f"3.{minor}" for minor in range(7, 30) if f"3.{minor}.99" in python), "3.7")
        project["project"]["requires-python"] = f">={oldest}"
    deadline = time.monotonic() + DEADLINE_S
    with TemporaryDirectory() as name:
        folder = Path(name)
        (folder / NAME).mkdir()
        (folder / NAME / "pyproject.toml").write_text(tomlkit.dumps(_our_project()), "utf-8")
        try:
            # Flower's `uv sync` in two steps. In one, --no-build would hide why a package
            # cannot be installed here.
            process, unbuilt = _lock(folder, project, deadline)
            if process.returncode == 0 and not is_other_python:
                process = _run_uv(folder, ["sync", "--frozen", "--dry-run", *_AS_FLOWER], deadline)
        except subprocess.TimeoutExpired:
            return Resolution(None, f"uv gave no answer within {DEADLINE_S} seconds.")
    return _judge(process, (*skipped, *unbuilt))


def _lock(
    folder: Path, project: Mapping[str, Any], deadline: float
) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Return uv's last answer, and the packages that were left out since they have no wheel.

    Such packages are common: each project with Hydra has one.
    """
    settings = project["tool"]["uv"]
    unbuilt: list[str] = []
    while True:
        never = [f"{name}; python_version < '0'" for name in unbuilt]
        overrides = {"override-dependencies": [*settings.get("override-dependencies", ()), *never]}
        text = tomlkit.dumps({**project, "tool": {"uv": settings | overrides}})
        (folder / "pyproject.toml").write_text(text, "utf-8")
        process = _run_uv(folder, ["lock", "--no-build"], deadline)
        more = set(re.findall(r"Wheels are required for `([\w.-]+)`", process.stderr)) - set(
            unbuilt
        )
        if process.returncode == 0 or not more:
            return process, unbuilt
        unbuilt += sorted(more)


def _obstacle(content: Mapping[str, Any]) -> str:
    """Return why uv is not asked at all; "" if it is."""
    uv = table_in(content, "tool", "uv")
    if not find_spec("uv"):
        return "uv is not installed."
    if "dependencies" in content.get("project", {}).get("dynamic", ()):
        return "they are dynamic, so only running the project's build would tell them."
    has_index = any(not index.get("explicit") for index in uv.get("index", ()))
    if has_index or any(key in uv for key in _INDEX_KEYS):
        return "the project names a package index of its own, which this command does not contact."
    return ""


def _requirements_only(
    content: Mapping[str, Any], with_us: bool
) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Return a stub project with the app's requirements, and the names of skipped packages."""
    original = content.get("project", {})
    uv = table_in(content, "tool", "uv")
    with_source = {canonicalize_name(name) for name in uv.get("sources", {})}
    skipped = set()

    def resolvable(lines: list[Any]) -> list[Any]:
        retained = []
        for line in lines:
            if not isinstance(line, str):  # another group
                retained.append(line)
                continue
            requirement = Requirement(line)
            name = canonicalize_name(requirement.name)
            if name == NAME:
                extras = f"[{','.join(sorted(requirement.extras))}]" if requirement.extras else ""
                retained += [f"{NAME}{extras}"] if with_us else []
            elif requirement.url or name in with_source:
                skipped.add(name)
            else:
                retained.append(line)
        return retained

    extras = original.get("optional-dependencies", {})
    project = {
        key: original[key] for key in ("name", "version", "requires-python") if key in original
    }
    project["dependencies"] = resolvable(original.get("dependencies", []))
    project["optional-dependencies"] = {name: resolvable(lines) for name, lines in extras.items()}
    groups = {
        name: resolvable(lines) for name, lines in content.get("dependency-groups", {}).items()
    }
    settings = {key: uv[key] for key in _RESOLVER_KEYS if key in uv}
    if "dev-dependencies" in uv:
        groups["dev"] = [*groups.get("dev", ()), *resolvable(uv["dev-dependencies"])]
    settings["sources"] = {NAME: {"path": NAME}}
    stub = {"project": project, "dependency-groups": groups, "tool": {"uv": settings}}
    return stub, tuple(sorted(skipped))


def _our_project() -> dict[str, Any]:
    """Return a pyproject.toml with the requirements of this package, which needs no build."""
    required, extras = our_requirements()
    project = {"name": NAME, "version": version(NAME), "requires-python": ">=3.11"}
    return {"project": project | {"dependencies": required, "optional-dependencies": extras}}


def _run_uv(
    folder: Path, arguments: list[str], deadline: float
) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "uv", *arguments, "--python", sys.executable, "--color=never"]
    settings = {"UV_PROJECT_ENVIRONMENT": str(folder / "environment"), "UV_NO_WRAP": "1"}
    return subprocess.run(
        command,
        cwd=folder,
        env=os.environ | settings,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        encoding="utf-8",
        errors="replace",
        timeout=deadline - time.monotonic(),
    )


def _judge(process: subprocess.CompletedProcess[str], skipped: tuple[str, ...]) -> Resolution:
    """Interpret uv's output, distinguishing a real conflict from a failure to check."""
    if process.returncode == 0:
        return Resolution(True, skipped=skipped)
    error = re.search(r"(?ms)^\s*(error:|\xd7).*", process.stderr)
    lines = without_login(error[0] if error else process.stderr).strip().splitlines()
    if len(lines) > _MAX_LINES:
        lines = [*lines[:2], "  ...", *lines[3 - _MAX_LINES :]]
    excerpt = "uv says:\n" + "\n".join(f"    {line}" for line in lines if line.strip())
    words = " ".join(process.stderr.split())
    # With a partly filled cache, uv may blame the requirements without a word of being offline.
    is_offline = os.environ.get("UV_OFFLINE", "").lower() in ("1", "true", "yes", "on", "y", "t")
    if is_offline or re.search("network was disabled|Network connectivity is disabled", words):
        return Resolution(None, "uv is set to work offline.")
    if "building from source is disabled" in words:
        return Resolution(None, f"a package has no wheel, and this command builds none. {excerpt}")
    is_impossible = "No solution found" in words or "for the current platform" in words
    is_unreachable = "Failed to fetch" in words or "could not be queried" in words
    return Resolution(False if is_impossible and not is_unreachable else None, excerpt, skipped)
