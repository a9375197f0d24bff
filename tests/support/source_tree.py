"""Find the modules of the package and their imports."""

from __future__ import annotations

import ast
import subprocess
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@cache
def package_dirs() -> dict[str, str]:
    """Return package name -> folder, for all folders with code in those of pyproject.toml."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    found = {}
    for package, top in project["tool"]["setuptools"]["package-dir"].items():
        if package:  # "" only tells an editable install where the top-level package is
            for folder in {file.parent for file in (ROOT / top).rglob("*.py")}:
                name = ".".join([package, *folder.relative_to(ROOT / top).parts])
                found[name] = folder.relative_to(ROOT).as_posix()
    return found


def package_folders() -> set[str]:
    """Return the names of the top-level folders with package code, such as ``clients``."""
    return {Path(folder).parts[0] for folder in package_dirs().values()}


def tracked_files() -> list[str]:
    """Return the paths that git tracks and that are there, relative to the root."""
    listing = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, check=True, capture_output=True, text=True
    )
    return [path for path in listing.stdout.split("\0") if path and (ROOT / path).is_file()]


@cache
def module_name(path: str) -> str:
    """Return the dotted name of the module in ``path``, relative to the root."""
    packages = {folder: package for package, folder in package_dirs().items()}
    file = Path(path)
    return f"{packages[file.parent.as_posix()]}.{file.stem}".removesuffix(".__init__")


def source_files() -> list[str]:
    """Return the package's hand-written modules in the working tree, relative to the root."""
    found = {
        str(path.relative_to(ROOT))
        for folder in package_folders()
        for path in (ROOT / folder).rglob("*.py")
        if not path.stem.endswith(("_pb2", "_pb2_grpc"))
    }
    return sorted(found)


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and all statements in it. ``ast.walk`` would also visit each expression."""
    yield node
    for name in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, name, ()):
            yield from statements(child)


def imported_names(tree: ast.AST, module: str, is_package: bool) -> Iterator[str]:
    """Yield the absolute dotted name of everything that ``module`` imports, at any depth."""
    for node in statements(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = _absolute(node, module, is_package)
            yield from (f"{base}.{alias.name}" for alias in node.names)


def _absolute(node: ast.ImportFrom, module: str, is_package: bool) -> str:
    if not node.level:
        return node.module or ""
    parts = module.split(".")
    kept = parts[: len(parts) - node.level + is_package]
    return ".".join([*kept, *([node.module] if node.module else [])])
