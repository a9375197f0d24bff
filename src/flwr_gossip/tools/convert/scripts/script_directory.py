"""Settles the working directory of a project's scripts for ``flwr-gossip convert``, or asks for it.

In a wrong folder, the scripts would read other data and write their results elsewhere, often
without an error. So a folder is taken only if all that the project shows agrees on it: the relative
paths in its code, and the commands in its documents and shell scripts.
"""

from __future__ import annotations

import ast
import os
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from flwr_gossip.server_free.files import read_text
from flwr_gossip.tools.convert.conversion import Conversion
from flwr_gossip.tools.convert.hints import written_paths
from flwr_gossip.tools.convert.packaging.dependency import table_in
from flwr_gossip.tools.convert.source.modules import Module

from .script_project import configured_scripts
from .script_questions import Command

_QUESTION = """\
In which folder do you start the scripts? Their relative paths begin there, and the project does \
not show which it is. Write it into pyproject.toml{}:
    [tool.flwr.app.config]
    working-dir = "FOLDER"
FOLDER may be {}."""
_PLACES = {".": "the project's top folder", "": "each script's own folder"}
_TAKES_PATH = re.compile(r"(\bopen|Path|\bos\..*|\bglob)$")


def settle_directory(
    conversion: Conversion, commands: Sequence[Command], scripts: Mapping[Path, Sequence[Module]]
) -> str:
    """Return ``working-dir`` for the scripts, which come with their modules; or add a question."""
    folder = conversion.folder
    file = folder / "pyproject.toml"
    project = tomllib.loads(read_text(file)) if file.exists() else {}
    config = table_in(project, "tool", "flwr", "app", "config")
    parents = {script.parent for script in scripts}
    former = {script.parent for script in configured_scripts(folder, config)}
    has_moved = bool(former) and former != parents  # then the setting was for other scripts
    if "working-dir" in config and not has_moved:
        return str(config["working-dir"])
    if any(command.is_module for command in commands):
        return "."  # the module's name starts from there

    common = Path(os.path.commonpath(list(parents))).relative_to(folder)
    choices = [path.as_posix() for path in (common, *common.parents)]
    if len(parents) > 1:
        choices.append("")  # each script's own folder
    if len(choices) == 1:
        return choices[0]
    found: dict[str, set[tuple[Path, str]]] = {choice: set() for choice in choices}
    for script, modules in scripts.items():
        paths = {path for module in modules for path in _relative_paths(module)}
        paths -= set(script.relative_to(folder).parts)  # such a word is often just a name
        commanded = written_paths(folder, script)
        for choice in choices:
            start = folder / choice if choice else script.parent
            found[choice] |= {(script, path) for path in paths if os.path.exists(start / path)}
            found[choice] |= {(script, path) for path in commanded if start / path == script}
    for choice in choices:
        if all(found[choice] > found[other] for other in choices if other != choice):
            place = _PLACES.get(choice, choice)
            note = f"The scripts run in {place}. If you start them elsewhere, change working-dir."
            conversion.notes[note] += map(conversion.name, scripts)
            return choice

    offered = ", or ".join(f'"{c}" for {_PLACES[c]}' if c in _PLACES else f'"{c}"' for c in choices)
    question = _QUESTION.format(", in place of the commands there" if has_moved else "", offered)
    conversion.obstacles[question] += map(conversion.name, scripts)
    return "."


def _relative_paths(module: Module) -> Iterator[str]:
    """Yield the strings that may be relative paths; of one with a folder, only that folder."""
    for node in module.nodes:
        if not (isinstance(node, ast.Constant) and isinstance(node.value, str)):
            continue
        if re.fullmatch(r"[\w.][\w./-]{2,99}", node.value) and _begins_path(node, module):
            directory = node.value.rpartition("/")[0]
            yield directory if directory.strip("./") else node.value


def _begins_path(node: ast.AST, module: Module) -> bool:
    """Return False for a key, a compared word, or the rest of a path, as in ``HERE / "data"``."""
    outer = module.enclosing(node)[0]
    if isinstance(outer, ast.JoinedStr):
        return node is outer.values[0] and _begins_path(outer, module)
    if isinstance(outer, ast.BinOp):
        return node is outer.left
    if isinstance(outer, ast.Call):
        function = ast.unparse(outer.func)
        is_word = ast.unparse(node).strip("'").isidentifier()  # as in print("results")
        if is_word and not _TAKES_PATH.search(function):
            return False
        return node in outer.args[:1] and not function.endswith(("joinpath", "with_name"))
    if isinstance(outer, ast.Dict):
        return node not in outer.keys
    return not isinstance(outer, ast.Subscript | ast.Compare)
