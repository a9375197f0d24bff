"""Finds the scripts that start a Flower server or client, and the modules that they import.

A script's roles say what it starts.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from pathlib import Path

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.tools.convert.source.modules import (
    Module,
    importers,
    project_files,
    read_modules,
    sources,
)

_STARTS = {
    "start_server": "server",
    "start_simulation": "simulation",
    "run_simulation": "apps",
    "start_client": "client",
    "start_numpy_client": "client",
}
SIMULATIONS = {"simulation", "apps"}
"""The roles of a script that starts its server together with its clients."""

Roles = Mapping[Path, set[str]]
"""Script -> what it starts: "server", "simulation", "apps" or "client"."""


def find_scripts(folder: Path) -> dict[Path, set[str]]:
    """Return the scripts that reach Flower's functions and their roles."""
    texts = sources(folder)
    starts = re.compile("|".join(_STARTS).encode())
    calling = [path for path, text in texts.items() if b"flwr" in text and starts.search(text)]
    roles_by_path, errors = {}, []
    parse = cache(Module)  # a project's scripts share most of their modules
    direct = importers(calling, texts)
    packages = [path for path in direct if path.stem == "__init__"]  # which pass names on
    for path in sorted({*calling, *direct, *importers(packages, texts)}):
        try:
            roles_by_path[path] = roles_of(script_modules(path, folder, parse))
        except PlanError as error:  # a script that cannot run may have a sibling that can
            errors.append(error)
    started = set().union(*roles_by_path.values())
    if errors and not started & SIMULATIONS and started != {"server", "client"}:
        raise errors[0]
    return {path: roles for path, roles in roles_by_path.items() if roles}


def roles_of(
    modules: Sequence[Module],
    entry: tuple[Module, ast.AST] | None = None,
    ignored: Collection[ast.AST] = (),
) -> set[str]:
    """Return what the first module starts when it runs, judged by the names that it reaches.

    With ``entry``, only that piece of a module runs. The ``ignored`` names lead nowhere.
    """
    definitions = [
        (module, node)
        for module in modules
        for node in module.nodes
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    ]
    pending: list[tuple[Module, ast.AST]] = [
        (modules[0], statement)
        for statement in modules[0].tree.body
        if not isinstance(statement, ast.FunctionDef | ast.ClassDef) or statement.decorator_list
    ]
    if entry:
        pending = [entry]
    roles, seen = set(), set()
    for module, statement in pending:  # grows meanwhile
        for node in ast.walk(statement):
            if isinstance(node, ast.Name | ast.Attribute) and node not in ignored:
                full = module.full_name(node)
                name = (full or ast.unparse(node)).rpartition(".")[2]
                if full.startswith("flwr.") and name in _STARTS:
                    roles.add(_STARTS[name])
                elif (module, name) not in seen:
                    seen.add((module, name))
                    named = [pair for pair in definitions if pair[1].name == name]
                    pending += [pair for pair in named if pair[0] is module and not full] or named
    return roles


def script_modules(
    script: Path, folder: Path, parse: Callable[[Path], Module] = Module
) -> list[Module]:
    """Return a script, and then the project's modules and packages that it imports."""
    parse = cache(parse)
    roots = [
        *(parent for parent in script.parents if parent.is_relative_to(folder)),
        folder / "src",
    ]
    paths = [script]
    while True:  # each new module may bring another package or another entry of sys.path
        modules = read_modules(paths, roots, parse)
        added = [root for root in _added_to_path(modules, folder) if root not in roots]
        packages = [
            parent / "__init__.py"
            for module in modules
            for parent in module.path.parents
            if folder in parent.parents and (parent / "__init__.py").is_file()
        ]
        if not added and set(packages) <= set(paths):
            return modules
        roots += added
        paths += packages


def _added_to_path(modules: Sequence[Module], folder: Path) -> list[Path]:
    """Return the project's folders that are named in a module which changes ``sys.path``."""
    names = {
        Path(node.value).name
        for module in modules
        if "sys.path" in module.text
        for node in module.nodes
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    files = project_files(folder, "*.py") if names else []
    parents = {parent for file in files for parent in file.parents if folder in parent.parents}
    return sorted(parent for parent in parents if parent.name in names)
