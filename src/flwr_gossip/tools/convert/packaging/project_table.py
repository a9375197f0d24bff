"""Fills in the ``[project]`` table that Flower needs from a project's other packaging files.

That table overrules setup.py, setup.cfg and Poetry's table, and it is all that uv reads at a site:
Flower sends no requirements.txt. So whatever these files state is copied, or named in a warning.

If ``[project]`` lacks a name, a version or dependencies, ``flwr-gossip convert`` copies them from
Poetry's table, ``setup.py``, ``setup.cfg`` or the ``requirements.txt`` nearest to the scripts, in
that order. Extras and package indexes are copied too. ``setup.py`` is read, never run. A warning
names what is not copied, such as local paths, logins and hashes.

Limits that exclude Flower 1.38 and later, or allow a Python before 3.11, are raised. Other pins
stay. A byte order mark is removed, since Flower cannot read the file with one.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import tomlkit
from packaging.requirements import Requirement
from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import InvalidVersion, Version

from .dependency import NAME, inline_table, table_at, table_in
from .poetry import read_poetry
from .requirements import Declared, read_requirements
from .setup_files import read_dynamic, read_setup_cfg, read_setup_py

FIRST_VERSION = "1.0.0"
_UNREAD = ("*equirements*.txt", "requirements/*.txt", "environment*.y*ml", "Pipfile")
_MAX_LISTED = 12


def with_project_table(
    text: str, folder: Path, script_dirs: Sequence[Path] = ()
) -> tuple[str, list[str], list[str]]:
    """Return a pyproject.toml with the project's name, version and requirements.

    It comes with notes on the changes, and with warnings of packages that the sites may lack.
    Fields that the table has already stay. ``script_dirs`` are the folders of the project's
    scripts, from which the nearest requirements.txt is searched. Raises ``ValueError`` for invalid
    TOML.
    """
    document: Any = tomlkit.parse(text)
    tool = document.unwrap().get("tool", {})
    packaged = _packaging_files(tool, folder, has_table=bool(document.get("project")))
    listed = read_requirements(_nearest_lists(folder, script_dirs), folder)
    if "project" not in document:  # tomlkit leaves no blank line after some kinds of tables
        document = tomlkit.parse(f"{text.rstrip()}\n\n[project]\n".lstrip())
    project = document["project"]
    notes = _set_name(document, packaged, folder)
    notes += _set_version(project, packaged)
    if "dependencies" not in project:
        warnings = _set_requirements(document, packaged, listed, folder)
    else:
        _merge_flower(project["dependencies"])
        warnings = _not_listed(project["dependencies"], listed)
    supplied = [field for d in packaged for field in d.dynamic if field not in project]
    dynamic = [field for field in project.get("dynamic", ()) if field not in project]
    dynamic = list(dict.fromkeys([*dynamic, *supplied]))
    if not dynamic:
        project.pop("dynamic", None)
    elif dynamic != project.get("dynamic"):
        project["dynamic"] = dynamic
    return tomlkit.dumps(document), notes, warnings


def flower_name(name: str) -> str:
    """Return the nearest name that Flower allows: 32 letters, digits and hyphens."""
    name = re.sub(r"[^A-Za-z0-9]+", "-", name).strip("-")
    return (name if name[:1].isalpha() else f"app-{name}")[:32].rstrip("-")


def some_of(names: Sequence[str], separator: str = ", ") -> str:
    """Return the first few of a list that may be long, and the number of the others."""
    joined = separator.join(names[:_MAX_LISTED])
    more = len(names) - _MAX_LISTED
    return f"{joined}{separator}and {more} more" if more > 0 else joined


def _packaging_files(tool: Mapping[str, Any], folder: Path, has_table: bool) -> list[Declared]:
    """Return what the project's packaging files declare, in order of precedence."""
    packaged = [read_dynamic(tool, folder)]
    if "poetry" in tool:
        packaged.append(read_poetry(tool["poetry"]))
    if (folder / "setup.py").is_file():
        packaged.append(read_setup_py(folder))
    if (folder / "setup.cfg").is_file():
        packaged.append(read_setup_cfg(folder))
    for declared in packaged if has_table else ():
        declared.dynamic.clear()  # the owner has decided which fields are dynamic
    return packaged


def _nearest_lists(folder: Path, script_dirs: Sequence[Path]) -> list[Path]:
    """Return for each of the folders the requirements.txt in it or nearest above it."""
    paths = []
    for start in script_dirs or [folder]:
        parents = [p for p in (start, *start.parents) if p.is_relative_to(folder)]
        files = [file for parent in parents for file in sorted(parent.glob("[Rr]equirements.txt"))]
        paths += files[:1]
    return list(dict.fromkeys(paths))


def _set_name(document: Any, packaged: Sequence[Declared], folder: Path) -> list[str]:
    project = document["project"]
    old_name = str(project.get("name") or next((d.name for d in packaged if d.name), ""))
    name = flower_name(old_name or folder.resolve().name)
    if project.get("name") != name:
        project["name"] = name
    if not old_name or canonicalize_name(old_name) == canonicalize_name(name):  # the same to pip
        return []
    poetry = document.get("tool", {}).get("poetry")
    package = canonicalize_name(old_name).replace("-", "_")
    if poetry is not None and "packages" not in poetry:  # Poetry would look for the new name
        if (folder / package).is_dir():
            poetry["packages"] = [inline_table(include=package)]
        elif (folder / "src" / package).is_dir():
            poetry["packages"] = [inline_table(**{"include": package, "from": "src"})]
    return [
        f'The project "{old_name}" is now called "{name}": Flower allows up to 32 letters, '
        "digits and hyphens, with a letter first."
    ]


def _set_version(project: Any, packaged: Sequence[Declared]) -> list[str]:
    if "version" in project:
        return []
    version = next((d.version for d in packaged if d.version), "")
    try:
        Version(version)
    except InvalidVersion:
        project["version"] = FIRST_VERSION
        if version or "version" in project.get("dynamic", ()) or any(p.name for p in packaged):
            return [
                "Flower needs the version as a number in [project], and the project's files show "
                f"none. It is now {FIRST_VERSION}; correct it there."
            ]
    else:
        project["version"] = version
    return []


def _set_requirements(
    document: Any, packaged: Sequence[Declared], listed: Declared, folder: Path
) -> list[str]:
    """Copy the requirements of the first file that has some, and warn of missing ones."""
    project = document["project"]
    is_dynamic = "dependencies" in project.get("dynamic", ())
    # A plugin of the build may read requirements.txt, and would refuse a fixed list.
    candidates = [*packaged] if is_dynamic else [*packaged, listed]
    source = next((d for d in candidates if d.requirements), None)
    warnings = [
        f"Not carried over from {d.file}: {some_of(d.lost, '; ')}. Add to [project] what the "
        "sites need."
        for d in candidates
        if d.lost and (d is not listed or source in (listed, None))
    ]
    python = next((d.python for d in packaged if d.python), "")
    try:
        if SpecifierSet(python):
            project.setdefault("requires-python", python)
    except InvalidSpecifier:
        warnings.append(
            f'Not carried over: the Python version "{python}", which is no valid range.'
        )
    extras = next((d.extras for d in packaged if d.extras), {})
    if extras:
        project.setdefault("optional-dependencies", extras)
    if source is None and is_dynamic:
        return [
            *warnings,
            "The dependencies are dynamic, and Flower sends no .txt files from which a site could "
            "read them. For `flwr run`, list them in [project] instead.",
        ]
    if source is None:
        unread = [path.relative_to(folder).as_posix() for p in _UNREAD for path in folder.glob(p)]
        hint = f" {some_of(sorted(unread))} may tell which." if unread else ""
        return [
            *warnings,
            "The project has no list of requirements that can be copied. Add the packages that "
            f"it imports to dependencies in [project], or install them at each site.{hint}",
        ]
    lines = list(source.requirements or ())
    _merge_flower(lines)
    project["dependencies"] = tomlkit.item(lines).multiline(True)
    _set_sources(document, source)
    return warnings + _not_listed(lines, listed)


def _merge_flower(lines: list[str]) -> None:
    """Merge the flwr requirements in place, since Flower refuses two. TOML comments stay."""
    flowers = [line for line in lines if _package(line) == "flwr"]
    if len(flowers) < 2:
        return
    merged = Requirement("flwr")
    for requirement in map(Requirement, flowers):
        merged.extras |= requirement.extras
        merged.specifier &= requirement.specifier
    for line in flowers[1:]:
        lines.remove(line)
    lines[lines.index(flowers[0])] = str(merged)


def _set_sources(document: Any, declared: Declared) -> None:
    """Tell uv where the packages come from; on PyPI, the same name may be another package."""
    if declared.indexes and "index" not in table_in(document, "tool", "uv"):
        indexes = [inline_table(**index) for index in declared.indexes]
        table_at(document, "tool", "uv")["index"] = tomlkit.array().multiline(True)
        document["tool"]["uv"]["index"].extend(indexes)
    for name, index in declared.sources.items():
        sources = table_at(document, "tool", "uv").setdefault("sources", inline_table())
        sources.setdefault(name, inline_table(index=index))
    has_url = any(Requirement(line).url for line in declared.requirements or ())
    if has_url and document.get("build-system", {}).get("build-backend") == "hatchling.build":
        table_at(document, "tool", "hatch", "metadata")["allow-direct-references"] = True


def _not_listed(lines: Sequence[str], listed: Declared) -> list[str]:
    """Return a warning about the packages that only requirements.txt has."""
    covered = {NAME, "flwr", *map(_package, lines)}
    missing = [name for name in map(_package, listed.requirements or ()) if name not in covered]
    if not missing:
        return []
    return [
        f"Only {listed.file} lists {some_of(list(dict.fromkeys(missing)))}, and `flwr run` does "
        "not read that file. Add to dependencies in [project] what the sites need."
    ]


def _package(line: str) -> str:
    return canonicalize_name(Requirement(line).name)
