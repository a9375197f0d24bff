"""Translates ``[tool.poetry]`` into standard (PEP 508) requirements.

``flwr-gossip convert`` copies them into ``[project]``, which uv reads without a build.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from packaging.specifiers import SpecifierSet
from packaging.version import Version

from .requirements import Declared, has_login, portable, without_login

_LIMIT = re.compile(r"(\^|~=|~|===?|=|!=|<=?|>=?)?\s*(\*|v?\d[\w.*+!-]*)")


def read_poetry(table: Mapping[str, Any]) -> Declared:
    """Return what ``[tool.poetry]`` states. Groups such as ``dev`` stay with Poetry.

    Raises ``ValueError`` if a key has a form that Poetry refuses too.
    """
    for key, kind in (("dependencies", Mapping), ("extras", Mapping), ("source", list)):
        if key in table and not isinstance(table[key], kind):
            form = "a list of tables" if kind is list else "a table"
            raise ValueError(f"{key} in [tool.poetry] must be {form}, got {table[key]!r}")
    declared = Declared("[tool.poetry]", str(table.get("name", "")), str(table.get("version", "")))
    required = []
    optional: dict[str, list[str]] = {}
    for name, value in table.get("dependencies", {}).items():
        for entry in value if isinstance(value, list) else [value]:
            details = entry if isinstance(entry, Mapping) else {"version": entry}
            try:
                if name == "python":
                    declared.python = specifier(details.get("version", "*"))
                    continue
                line = _requirement(name, details)
            except ValueError as error:
                declared.lost.append(f"{name} ({error})")
                continue
            if details.get("optional"):
                optional.setdefault(name.lower(), []).append(line)
            else:
                required.append(line)
            if str(details.get("source", "pypi")).lower() != "pypi":
                declared.sources[name] = details["source"]
    if "dependencies" in table:
        declared.requirements, lost = portable(required)
        declared.lost += lost
    for extra, names in table.get("extras", {}).items():
        lines = [line for name in names for line in optional.get(name.lower(), ())]
        declared.extras[extra], lost = portable(lines)
        declared.lost += lost
    for source in table.get("source", ()):
        if "url" not in source:  # PyPI
            continue
        index = {"name": source.get("name", ""), "url": without_login(source["url"])}
        # uv asks any other index before PyPI, which Poetry does only for a primary source.
        is_fallback = source.get("priority") in ("supplemental", "secondary")
        is_named = source.get("name") in declared.sources.values()
        if source.get("priority") == "explicit" or (is_fallback and is_named):
            index["explicit"] = True
        declared.indexes.append(index)
        if has_login(source["url"]):
            declared.lost.append(f"the login for {index['url']} (every site would get it)")
    return declared


def specifier(constraint: object) -> str:
    """Return the standard form of a constraint such as ``^1.2``; raise ``ValueError`` if none."""
    text = str(constraint).strip()
    if "|" in text or _LIMIT.sub("", text).strip(", "):
        raise ValueError(f'"{text}" has no standard form')
    limits = []
    for operator, version in _LIMIT.findall(text):
        if version == "*":
            continue
        if operator in ("^", "~"):
            limits += [f">={version}", f"<{_next_release(operator, Version(version))}"]
        elif operator in ("", "=", "==", "!="):
            limits.append(f"{'!=' if operator == '!=' else '=='}{version}")
        else:
            limits.append(f"{operator}{version.removesuffix('.*')}")
    SpecifierSet(",".join(limits))  # raises if it is invalid
    return ",".join(limits)


def _next_release(operator: str, version: Version) -> str:
    """Return the first release that ``^version`` or ``~version`` excludes."""
    parts = version.release[:3]
    if operator == "~":
        i = min(1, len(parts) - 1)
    else:
        i = next((i for i, part in enumerate(parts) if part), len(parts) - 1)
    return ".".join(map(str, [*parts[:i], parts[i] + 1]))


def _requirement(name: str, details: Mapping[str, Any]) -> str:
    """Return a Poetry dependency as a requirement line; raise ``ValueError`` if that fails."""
    if "path" in details or "file" in details:
        raise ValueError("a path on this machine")
    line = name
    if details.get("extras"):
        line += f"[{','.join(details['extras'])}]"
    if "git" in details:
        url = re.sub(r"^([\w.-]+@[\w.-]+):", r"ssh://\1/", details["git"].removeprefix("git+"))
        revision = details.get("rev") or details.get("tag") or details.get("branch")
        line += f" @ git+{url}@{revision}" if revision else f" @ git+{url}"
    elif "url" in details:
        line += f" @ {details['url']}"
    else:
        line += specifier(details.get("version", "*"))
    if "subdirectory" in details:
        line += f"#subdirectory={details['subdirectory']}"
    markers = [f"({details['markers']})"] if "markers" in details else []
    if "platform" in details:
        markers.append(f"sys_platform == '{details['platform']}'")
    for limit in sorted(SpecifierSet(specifier(details.get("python", "*"))), key=str):
        is_minor = limit.version.count(".") < 2
        variable = "python_version" if is_minor else "python_full_version"
        markers.append(f"{variable} {limit.operator} '{limit.version}'")
    return f"{line} ; {' and '.join(markers)}" if markers else line
