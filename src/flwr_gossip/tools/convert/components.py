"""Checks an app's components for ``flwr-gossip convert``.

The components are the ``module:attribute`` references to the ServerApp and the ClientApp in
pyproject.toml. A component is stale if its target does not exist.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import PlanError

from .source.modules import Module, find_module, project_files, read_modules

_CLASSES = {"serverapp": "ServerApp", "clientapp": "ClientApp"}


def component_files(folder: Path, reference: Any) -> list[Path]:
    """Return the files of the module in ``module:attribute``, as a list that may be empty."""
    return find_module(str(reference or "").partition(":")[0], (folder, folder / "src"))


def is_stale(folder: Path, reference: Any) -> bool:
    """Return True if the project certainly has nothing of the name ``module:attribute``."""
    files = component_files(folder, reference)
    name = str(reference).partition(":")[2].partition(".")[0]
    return not files or not Module(files[0]).may_define(name)


def why_stale(folder: Path, components: Mapping[str, Any], key: str) -> str:
    """Return a sentence on what is wrong with a stale component."""
    reference = components.get(key)
    text = f"{key} in [tool.flwr.app.components] of {folder / 'pyproject.toml'} is {reference!r}"
    if not re.fullmatch(r"[\w.-]+:[\w.]+", str(reference)):
        return f"{text}, but must have the form 'module:attribute'."
    module, _, name = str(reference).partition(":")
    files = component_files(folder, reference)
    if files:
        return f"{text}, but {files[0].name} has no {name!r}."
    return f"{text}, but there is no module {module}."


def settle_components(file: Path, declared: Mapping[str, Any]) -> dict[str, str]:
    """Return both components. The project's only app of a kind replaces a stale one.

    Raises ``PlanError``, with the apps that do exist, if a component is left without a module,
    or if ``file`` lies inside the package that a component names.
    """
    folder = file.parent
    components = {}
    for key, kind in _CLASSES.items():
        reference = declared.get(key)
        _check_outside_package(file, declared, key)
        apps = defined_apps(folder, kind) if is_stale(folder, reference) else []
        if len(apps) == 1:
            reference = apps[0]
        if not component_files(folder, reference):
            choices = " or ".join(f'{key} = "{app}"' for app in apps)
            advice = f"Write {choices}." if apps else f"The project seems to have no {kind}."
            if key == "serverapp":
                advice += " If a script starts the server instead, name it with --server SCRIPT."
            raise PlanError(f"{why_stale(folder, declared, key)} {advice}")
        components[key] = str(reference)
    return components


def _check_outside_package(file: Path, declared: Mapping[str, Any], key: str) -> None:
    """Raise ``PlanError`` if a component's code can only be imported from a folder above."""
    folder = file.parent.resolve()
    package, _, name = str(declared.get(key)).partition(":")[0].partition(".")
    files = find_module(name, (folder,)) if name and package == folder.name else []
    if not files or not is_stale(folder, declared[key]):
        return
    modules = read_modules(files, (folder,))
    imported = [
        full
        for module in modules
        for full in (*module.names.values(), *module.starred)
        if module.path.parent == folder or not full.startswith(".")
    ]
    if any(full.partition(".")[0] in ("", package) for full in imported):
        raise PlanError(
            f"{why_stale(file.parent, declared, key)} This file lies inside the package {package}, "
            f"and Flower imports an app only from the folder of its {file.name}. Move the file "
            f"to {folder.parent}, or its [tool.flwr] tables if one is there, and convert that."
        )


def defined_apps(folder: Path, kind: str) -> list[str]:
    """Return ``module:attribute`` for each global variable that is assigned ``kind(...)``."""
    pattern = re.compile(rf"(?m)^(\w+)(?:: *[\w.]+)? *= *(?:\w+\.)*{kind}\(")
    references = []
    for path in project_files(folder, "*.py"):
        name = path.relative_to(folder).as_posix()
        module = name.removesuffix(".py").removeprefix("src/").replace("/", ".")
        for attribute in dict.fromkeys(pattern.findall(path.read_text("utf-8", "replace"))):
            references.append(f"{module}:{attribute}")
    return references
