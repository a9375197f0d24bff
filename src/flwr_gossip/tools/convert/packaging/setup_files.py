"""Reads a project's name, version and requirements from its setuptools or Hatch settings.

``flwr-gossip convert`` copies them into ``[project]``. A setup.py is parsed, never run.
"""

from __future__ import annotations

import ast
import configparser
import re
from collections.abc import Mapping
from contextlib import suppress
from os.path import isfile
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text

from .dependency import table_in
from .requirements import Declared, portable, read_requirements

_MAX_BYTES = 1 << 20
_VERSION = re.compile(r"""(?im)^_*version_*\s*(?::\s*str\s*)?=\s*["']([^"']+)["']""")

# Next to a [project] table, setuptools ignores these arguments unless their fields are dynamic.
_DYNAMIC = {
    "description": ["description"],
    "long_description": ["readme"],
    "license": ["license"],
    "author": ["authors"],
    "author_email": ["authors"],
    "maintainer": ["maintainers"],
    "maintainer_email": ["maintainers"],
    "keywords": ["keywords"],
    "classifiers": ["classifiers"],
    "url": ["urls"],
    "project_urls": ["urls"],
    "entry_points": ["scripts", "gui-scripts", "entry-points"],
}
_CARRIED = ("name", "version", "python_requires", "install_requires", "extras_require")


def read_setup_py(folder: Path) -> Declared:
    """Return the arguments of ``setup()``, as far as the source shows them."""
    try:
        tree = ast.parse(read_text(folder / "setup.py", _MAX_BYTES))
    except PlanError as error:
        return Declared("setup.py", lost=[str(error).rstrip(".")])
    except (SyntaxError, ValueError):
        return Declared("setup.py", lost=["all of it (the file cannot be parsed)"])
    calls = [
        node
        for node in ast.walk(tree)
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] == "setup"
    ]
    keywords = [keyword for call in calls[-1:] for keyword in call.keywords]
    values: dict[str, Any] = {}
    lost = []
    for keyword in keywords:
        try:
            value = _value(keyword.value, tree)
            values |= {keyword.arg: value} if keyword.arg else dict(value)
        except (ValueError, TypeError, RecursionError):
            if not keyword.arg:
                lost.append(f"**{ast.unparse(keyword.value)} (only running the file would tell)")
                continue
            values[keyword.arg] = _from_file(keyword.arg, keyword.value, tree, folder)
            if values[keyword.arg] is None and keyword.arg in _CARRIED:
                lost.append(f"{keyword.arg} (only running the file would tell)")
    declared = _declared("setup.py", values, folder)
    declared.lost += lost
    return declared


def _value(node: ast.expr, tree: ast.Module) -> Any:
    """Return the value of literals, their sums and variables; raise ``ValueError`` for the rest."""
    if isinstance(node, ast.Name):
        return _value(_only_value(node.id, tree), tree)
    if isinstance(node, ast.List | ast.Tuple):
        return [_value(element, tree) for element in node.elts]
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _value(node.left, tree) + _value(node.right, tree)
    if isinstance(node, ast.Dict) and all(node.keys):
        pairs = zip(node.keys, node.values, strict=True)
        return {_value(key, tree): _value(value, tree) for key, value in pairs if key}
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "dict" and not node.args:
        return {keyword.arg: _value(keyword.value, tree) for keyword in node.keywords}
    return ast.literal_eval(node)


def _only_value(name: str, tree: ast.Module) -> ast.expr:
    """Return what is assigned to a variable; raise ``ValueError`` if it may change afterwards."""
    values = []
    changes = 0
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            values += [node.value] if ast.unparse(target) == name else []
        elif isinstance(node, ast.Name) and node.id == name:
            changes += isinstance(node.ctx, ast.Store)
        elif isinstance(node, ast.Attribute | ast.Subscript) and ast.unparse(node.value) == name:
            changes += isinstance(node, ast.Attribute) or isinstance(node.ctx, ast.Store)
    if len(values) != 1 or changes != 1:
        raise ValueError(name)
    return values[0]


def _from_file(argument: str, node: ast.expr, tree: ast.Module, folder: Path) -> Any:
    """Return a version, or the path of requirements, if the code mentions one file for it."""
    if argument not in ("version", "install_requires"):
        return None
    texts = _texts_behind(node, tree)
    if argument == "version":
        versions = {_version_in(folder / text) or _version_of(text, folder) for text in texts}
        versions.discard("")
        return versions.pop() if len(versions) == 1 else None
    # Any string of the source is tried as a name, also one too long for Path.is_file.
    files = [text for text in texts if text.endswith((".txt", ".in")) and isfile(folder / text)]
    is_sum = isinstance(node, ast.BinOp | ast.List)
    return [folder / files[0]] if len(files) == 1 and not is_sum else None


def _texts_behind(node: ast.AST, tree: ast.Module) -> set[str]:
    """Return the strings and imported names in an expression and in the code that defines it."""
    waiting = [node]
    texts = set()
    for code in waiting:  # grows meanwhile
        for inner in ast.walk(code):
            if isinstance(inner, ast.Constant) and isinstance(inner.value, str):
                texts.add(inner.value)
            elif isinstance(inner, ast.ImportFrom):
                texts |= {f"{inner.module}.{alias.name}" for alias in inner.names}
            elif isinstance(inner, ast.Attribute):
                texts.add(ast.unparse(inner))
            elif isinstance(inner, ast.Name):
                defining = [s for s in tree.body if _defines(s, inner.id)]
                waiting += [s for s in defining if s not in waiting]
    return texts


def _defines(statement: ast.stmt, name: str) -> bool:
    if isinstance(statement, ast.FunctionDef):
        return statement.name == name
    if isinstance(statement, ast.ImportFrom):
        return any((alias.asname or alias.name) == name for alias in statement.names)
    names = [node for node in ast.walk(statement) if isinstance(node, ast.Name)]
    is_assigned = any(node.id == name and isinstance(node.ctx, ast.Store) for node in names)
    # Many files are opened `as f`, and only the assignment inside tells which one is meant.
    is_handle = isinstance(statement, ast.With) and any(
        item.optional_vars and ast.unparse(item.optional_vars) == name for item in statement.items
    )
    return is_assigned and not is_handle


def read_setup_cfg(folder: Path) -> Declared:
    """Return what setup.cfg states."""
    parser = configparser.ConfigParser(interpolation=None, inline_comment_prefixes=["#"])
    try:
        parser.read_file(read_text(folder / "setup.cfg", _MAX_BYTES).splitlines())
    except PlanError as error:
        return Declared("setup.cfg", lost=[str(error).rstrip(".")])
    except configparser.Error:
        return Declared("setup.cfg", lost=["all of it (the file cannot be parsed)"])
    values: dict[str, Any] = {}
    for section in ("metadata", "options"):
        if parser.has_section(section):
            values |= {key.replace("-", "_"): text for key, text in parser[section].items()}
    if parser.has_section("options.entry_points"):
        values["entry_points"] = True
    if parser.has_section("options.extras_require"):
        extras = parser["options.extras_require"].items()
        values["extras_require"] = {name: _cfg_list(text, folder) for name, text in extras}
    if "install_requires" in values:
        values["install_requires"] = _cfg_list(values["install_requires"], folder)
    kind, _, location = values.get("version", "").partition(":")
    if kind == "attr":
        values["version"] = _version_of(location.strip(), folder)
    elif kind == "file":
        values["version"] = _version_in(folder / location.strip())
    declared = _declared("setup.cfg", values, folder)
    if location and not declared.version:
        declared.lost.append(f"version (no literal at {location.strip()})")
    return declared


def _cfg_list(text: str, folder: Path) -> list[str] | list[Path]:
    if text.startswith("file:"):
        return [folder / name.strip() for name in text.removeprefix("file:").split(",")]
    return text.splitlines() if "\n" in text else text.split(";")


def read_dynamic(tool: Mapping[str, Any], folder: Path) -> Declared:
    """Return the values that ``[tool.setuptools.dynamic]`` or ``[tool.hatch]`` take from files."""

    def files(entry: Mapping[str, Any]) -> list[Path]:
        names = entry.get("file", [])
        return [folder / name for name in ([names] if isinstance(names, str) else names)]

    table = table_in(tool, "setuptools", "dynamic")
    version = table.get("version", {})
    paths = [*files(version), folder / table_in(tool, "hatch", "version").get("path", "")]
    values: dict[str, Any] = {
        "version": _version_of(version.get("attr", ""), folder) or _version_in(paths[0]),
        "extras_require": {
            name: files(entry) for name, entry in table.get("optional-dependencies", {}).items()
        },
    }
    if "dependencies" in table:
        values["install_requires"] = files(table["dependencies"])
    return _declared("the dynamic fields of pyproject.toml", values, folder)


def _declared(file: str, values: Mapping[str, Any], folder: Path) -> Declared:
    """Return the metadata in the arguments of ``setup()``; requirements may be given as files."""
    declared = Declared(file)
    declared.name = str(values.get("name") or "")
    declared.version = str(values.get("version") or "").strip("\"'")
    declared.python = str(values.get("python_requires") or "")
    declared.dynamic = [field for key in values for field in _DYNAMIC.get(key, ())]
    if values.get("install_requires") is not None:
        listed = _listed(values["install_requires"], folder)
        declared.requirements = listed.requirements
        declared.indexes = listed.indexes
        declared.lost += listed.lost
        if listed.file:
            declared.file += f" ({listed.file})"
    extras = values.get("extras_require")
    for name, value in extras.items() if isinstance(extras, dict) else ():
        if not re.fullmatch(r"[\w.-]+", str(name)):
            declared.lost.append(f"the extra {name!r} (not a plain name)")
            continue
        listed = _listed(value, folder)
        declared.extras[name] = listed.requirements or []
        declared.lost += listed.lost
    return declared


def _listed(value: Any, folder: Path) -> Declared:
    items = value if isinstance(value, list | set) else [value]
    if any(isinstance(item, Path) for item in items):
        return read_requirements(items, folder)
    lines = [re.sub(r"(^|\s)#.*", "", line) for item in items for line in str(item).splitlines()]
    usable, lost = portable(lines)
    return Declared("", requirements=usable, lost=lost)


def _version_of(attribute: str, folder: Path) -> str:
    """Return the version that a name such as ``package.__version__`` has; "" if it is unknown."""
    module, _, name = attribute.rpartition(".")
    if "version" not in name.lower() or not re.fullmatch(r"\w[\w.]*", module):
        return ""
    path = module.replace(".", "/")
    roots = (folder, folder / "src")
    files = [root / file for root in roots for file in (f"{path}.py", f"{path}/__init__.py")]
    return next(filter(None, map(_version_in, files)), "")


def _version_in(path: Path) -> str:
    """Return the version that a module assigns, or that is a file's whole text; else ""."""
    with suppress(PlanError):
        text = read_text(path, _MAX_BYTES).strip() if isfile(path) else ""
        if match := _VERSION.search(text):
            return match[1]
        if re.fullmatch(r"v?\d[\w.+!-]*", text):
            return text
    return ""
