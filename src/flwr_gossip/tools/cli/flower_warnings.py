"""Warns if the installed Flower is too old for a project, or for the local SuperLink's database.

The commands ``convert``, ``simulate`` and ``run`` print these warnings.
"""

from __future__ import annotations

import tomllib
from contextlib import suppress
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.version import Version

from flwr_gossip.server_free.files import flower_home
from flwr_gossip.server_free.flower_internals.databases import is_from_later_flower
from flwr_gossip.server_free.support.versions import flower_version
from flwr_gossip.tools.convert.packaging.poetry import specifier


def flower_warnings(pyproject: Path | str) -> list[str]:
    """Return the warnings for a project, given the path or the content of its pyproject.toml."""
    installed, warnings = flower_version(), []
    # The command itself reports a file that is invalid.
    with suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
        text = pyproject.read_text("utf-8-sig") if isinstance(pyproject, Path) else pyproject
        required, version = _required_flower(text), Version(Version(installed).base_version)
        if any(
            version not in limit and version <= Version(limit.version.removesuffix(".*"))
            for limit in required
            if limit.operator[0] in ">=~"
        ):
            warnings.append(
                f"The project requires flwr{required}, but {installed} is installed. Upgrade it: "
                f'pip install "flwr{required}"'
            )
    database = flower_home() / "local-superlink" / "state.db"
    if is_from_later_flower(database):
        warnings.append(
            f"A later Flower has used {database}, so {installed} cannot open it, and `flwr run` "
            "fails. Upgrade Flower, or move that file away; it has the records of local runs."
        )
    return warnings


def _required_flower(pyproject: str) -> SpecifierSet:
    content = tomllib.loads(pyproject)
    for requirement in map(Requirement, content.get("project", {}).get("dependencies", [])):
        applies = not requirement.marker or requirement.marker.evaluate()
        if requirement.name.lower() == "flwr" and applies:
            return requirement.specifier
    entry = content["tool"]["poetry"]["dependencies"]["flwr"]
    return SpecifierSet(specifier(entry["version"] if isinstance(entry, dict) else entry))
