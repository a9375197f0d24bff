"""Finds what a project's code expects from outside: node config and environment variables.

A simulation gives a node neither, unless its command says so.

If the clients read keys of the node config that no simulation sets, the printed command has
``--node-config``, with the values in the project's documents or as in
``'client_id={partition-id}'``. Flower's own simulation cannot run such an app. A note names each
environment variable that the code requires, or that only the project's shell scripts and Docker
files set.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from flwr_gossip.server_free.support.shells import split_command

from .conversion import Conversion
from .scripts.commands import FOR_THE_MACHINE
from .scripts.script_arguments import Input, Purpose
from .source.modules import project_files
from .source.project_code import Code

_SIMULATED = ("partition-id", "num-partitions")
_PLACEHOLDERS = {Purpose.INDEX: "{partition-id}", Purpose.COUNT: "{num-partitions}"}
_NODE_CONFIG = re.compile(r"""--node-config[ =]+("(?:[^"\\\n]|\\.)*"|'[^'\n]*'|\S+)""")
_STARTERS = re.compile(r".*\.(sh|bash|slurm|sbatch|bat)|(docker-)?compose.*\.ya?ml|dockerfile.*")
_MAX_BYTES = 500_000


@dataclass(frozen=True)
class _Lookup:
    """An expression that reads a constant key."""

    key: str
    node: ast.AST
    is_required: bool  # False if the code has a default, or may go another way without the key


def settle_node_config(code: Code, conversion: Conversion) -> list[str]:
    """Return the values of --node-config that a simulation of the app needs, and add notes.

    The list is empty, or has one value for all nodes, or one for each.
    """
    lookups = [one for one in _lookups(code, r"(.*\.)?node_config") if one.key not in _SIMULATED]
    if not lookups:
        return []
    places = [code.place(one.node) for one in lookups]
    required = list(dict.fromkeys(one.key for one in lookups if one.is_required))
    keys = list(dict.fromkeys(one.key for one in lookups))
    text = f"The code reads {', '.join(keys)} from the node config, which no simulation sets."
    if not required:
        conversion.warnings[
            f"{text} All nodes then get the code's defaults. To set such a key, give `simulate` "
            f'--node-config "{keys[0]}=...", once or once for each node.'
        ] += places
        return []
    values, source = _shown_configs(conversion.folder, required)
    if values:
        advice = f"The command below has a node for each --node-config in {source}."
    else:
        values = [" ".join(f"{key}={_placeholder(key)}" for key in required)]
        advice = (
            "Check --node-config in the command below, and fill in any VALUE. {partition-id} is "
            "a node's number from 0, and {partition-id+1} from 1. The flag may also be given once "
            "for each node."
        )
    conversion.warnings[f"{text} {advice} Flower's own simulation cannot run this app."] += places
    return values


def note_environment(code: Code, conversion: Conversion, given: Collection[str] = ()) -> None:
    """Add notes on the variables that the code reads, and that no command of the app sets."""
    lookups = [
        one
        for one in _lookups(code, r"(os\.)?environ", r"(os\.)?getenv")
        if one.key not in given and not FOR_THE_MACHINE.fullmatch(one.key)
    ]
    if not lookups:
        return
    starters = _texts(conversion.folder, _STARTERS)
    has_dotenv = any("dotenv" in module.text for module in set(code.module.values()))
    for one in lookups:
        assignment = re.compile(rf"(?m)^[^#\n]*?(?<![\w${{]){re.escape(one.key)}(=|: )")
        setters = [name for name, text in starters.items() if assignment.search(text)]
        if setters:
            cause = f"{setters[0]} sets {one.key}, but the app does not run that file."
        elif one.is_required and not has_dotenv:
            cause = f"The code needs the environment variable {one.key}."
        else:
            continue
        place = code.place(one.node)
        conversion.warnings[f"{cause} Export it before you start the app."].append(place)


def _lookups(code: Code, table: str, function: str = "") -> Iterator[_Lookup]:
    """Yield the reads of a mapping, and the calls of a function, whose names match."""
    for node in code.live:
        match node:
            case ast.Subscript(owner, ast.Constant(str(key)), ast.Load()):
                if re.fullmatch(table, ast.unparse(owner)) and not code.is_skipped(node):
                    yield _Lookup(key, node, not _is_guarded(code, node, owner))
            case ast.Call(called, [ast.Constant(str(key)), *_]):
                if re.fullmatch(rf"({table})\.get|{function}", ast.unparse(called)):
                    is_converted = re.match(r"(int|float)\(", ast.unparse(code.around(node)[0]))
                    has_default = node.args[1:] or node.keywords
                    yield _Lookup(key, node, bool(is_converted) and not has_default)


def _is_guarded(code: Code, node: ast.AST, table: ast.expr) -> bool:
    """Return True if the function around a read tests the same mapping, or catches errors."""
    around = code.around(node)
    scope = next(one for one in around if isinstance(one, ast.FunctionDef | ast.Module))
    tests = [one.test for one in ast.walk(scope) if isinstance(one, ast.If | ast.IfExp)]
    name = re.escape(ast.unparse(table))
    is_tested = any(re.search(rf"in {name}|{name}\.get", ast.unparse(test)) for test in tests)
    return is_tested or any(isinstance(one, ast.Try) for one in around)


def _shown_configs(folder: Path, keys: Collection[str]) -> tuple[list[str], str]:
    """Return the different node configs with these keys in the first file that has several."""
    for name, text in _texts(folder, re.compile(rf"{_STARTERS.pattern}|.*\.md")).items():
        values = []
        for quoted in _NODE_CONFIG.findall(text):
            with suppress(ValueError):  # an open quote
                values += split_command(quoted)
        plain = [one for one in dict.fromkeys(values) if not re.search(r"[$<{]", one)]
        complete = [one for one in plain if all(f"{key}=" in one for key in keys)]
        if len(complete) > 1:
            return complete, name
    return [], ""


def _placeholder(key: str) -> str:
    return _PLACEHOLDERS.get(Input(key, "").purpose, '"VALUE"')


def _texts(folder: Path, names: re.Pattern[str]) -> dict[str, str]:
    """Return the texts of the project's files whose names match in lower case, by their paths."""
    files = [one for one in project_files(folder, "*") if names.fullmatch(one.name.lower())]
    return {
        one.relative_to(folder).as_posix(): one.read_text("utf-8", "replace")
        for one in files
        if one.is_file() and one.stat().st_size <= _MAX_BYTES
    }
