"""The pyproject.toml that ``flwr-gossip convert`` writes for a project of scripts."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

import tomlkit

from ...server_free.files import read_text
from .conversion import Conversion
from .modules import Module, project_files

APP = "serverless_app"
_IN_A_FAB = ("py", "toml", "yaml", "yml", "json", "jsonl")
_FILES = (
    "`flwr run` sends only code and configuration. The scripts find other files by relative paths "
    "in project-dir; on another machine, start the SuperNode with "
    "--node-config 'project-dir=\"FOLDER\"'."
)


def plan_project(conversion: Conversion, config: dict[str, str], modules: Sequence[Module]) -> None:
    """Plan the pyproject.toml of an app with this run config, whose scripts need ``modules``."""
    folder = conversion.folder
    config = config | {"project-dir": str(folder.resolve())}
    conversion.notes[_FILES].append("pyproject.toml")
    conversion.write_project(_project(folder, config, modules))


def _project(folder: Path, config: dict[str, str], modules: Sequence[Module]) -> str:
    """Return the text of pyproject.toml with the app's tables."""
    file = folder / "pyproject.toml"
    document = tomlkit.parse(read_text(file).lstrip("\ufeff") if file.exists() else "")
    project = document.setdefault("project", {})
    name = re.sub(r"[^A-Za-z0-9]+", "-", project.get("name", folder.resolve().name)).strip("-")
    project["name"] = (name if name[:1].isalpha() else f"app-{name}")[:32].rstrip("-")
    if "version" in project.get("dynamic", ()):  # Flower needs it in the file
        project["dynamic"].remove("version")
    project.setdefault("version", "1.0.0")
    tool = document.setdefault("tool", tomlkit.table(is_super_table=True))
    app = tool.setdefault("flwr", tomlkit.table(is_super_table=True)).setdefault("app", {})
    app.setdefault("publisher", "local")
    used = Path(os.path.commonpath([module.path.parent for module in modules]))
    if used != folder:  # the rest of a repository may be too large for Flower
        kinds = [kind for kind in _IN_A_FAB if project_files(used, f"*.{kind}")]
        app["fab-include"] = [
            f"/{APP}.py",
            *(f"/{used.relative_to(folder).as_posix()}/**/*.{k}" for k in kinds),
        ]
    app["components"] = {"serverapp": f"{APP}:server_app", "clientapp": f"{APP}:client_app"}
    app["config"] = config
    return tomlkit.dumps(document)
