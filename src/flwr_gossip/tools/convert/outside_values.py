"""Finds the node config keys and environment variables that a project's code reads.

A simulated run may lack these values, so ``flwr-gossip convert`` warns of them.

If the clients read keys of the node config that no simulation sets, the ``simulate`` command that
it prints has ``--node-config``, with the values in the project's documents or as in
``'client_id={partition-id}'``. Flower's own simulation cannot run such an app. A warning names the
environment variables that the code requires, or that only the project's shell scripts and Docker
files set. It leaves out settings of the machine. If the code may load a ``.env`` file, no variable
counts as required.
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
    """Return the values of --node-config that a simulation of the app needs, and add warnings.

    The list is empty, or has one value for all nodes, or one for each.
    """
    lookups = [read for read in _lookups(code, r"(.*\.)?node_config") if read.key not in _SIMULATED]
    if not lookups:
        return []
    locations = [code.location(read.node) for read in lookups]
    required = list(dict.fromkeys(read.key for read in lookups if read.is_required))
    keys = list(dict.fromkeys(read.key for read in lookups))
    text = f"The code reads {', '.join(keys)} from the node config, which no simulation sets."
    if not required:
        conversion.warnings[
            f"{text} All nodes then get the code's defaults. To set such a key, give `simulate` "
            f'--node-config "{keys[0]}=...", once or once for each node.'
        ] += locations
        return []
    values, source = _documented_configs(conversion.folder, required)
    if values:
        advice = f"The command below has a node for each --node-config in {source}."
    else:
        values = [" ".join(f"{key}={_placeholder(key)}" for key in required)]
        advice = (
            "Check --node-config in the command below, and fill in any VALUE. {partition-id} is "
            "a node's number from 0, and {partition-id+1} from 1. The flag may also be given once "
            "for each node."
        )
    conversion.warnings[f"{text} {advice} Flower's own simulation cannot run this app."] += (
        locations
    )
    return values


def warn_of_environment(code: Code, conversion: Conversion, provided: Collection[str] = ()) -> None:
    """Warn of the environment variables that the code reads, and no command of the app sets."""
    lookups = [
        lookup
        for lookup in _lookups(code, r"(os\.)?environ", r"(os\.)?getenv")
        # Skips PATH, CUDA_* and similar.
        if lookup.key not in provided and not FOR_THE_MACHINE.fullmatch(lookup.key)
    ]
    if not lookups:
        return
    starters = _texts(conversion.folder, _STARTERS)
    has_dotenv = any("dotenv" in module.text for module in set(code.module.values()))
    for lookup in lookups:
        assignment = re.compile(rf"(?m)^[^#\n]*?(?<![\w${{]){re.escape(lookup.key)}(=|: )")
        setters = [name for name, text in starters.items() if assignment.search(text)]
        if setters:
            cause = f"{setters[0]} sets {lookup.key}, but the app does not run that file."
        elif lookup.is_required and not has_dotenv:
            cause = f"The code needs the environment variable {lookup.key}."
        else:
            continue
        location = code.location(lookup.node)
        conversion.warnings[f"{cause} Export it before you start the app."].append(location)


def _lookups(code: Code, table: str, function: str = "") -> Iterator[_Lookup]:
    """Yield the reachable constant-key reads of a mapping or function that matches a regex."""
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
    scope = next(n for n in around if isinstance(n, ast.FunctionDef | ast.Module))
    tests = [n.test for n in ast.walk(scope) if isinstance(n, ast.If | ast.IfExp)]
    name = re.escape(ast.unparse(table))
    is_tested = any(re.search(rf"in {name}|{name}\.get", ast.unparse(test)) for test in tests)
    return is_tested or any(isinstance(n, ast.Try) for n in around)


def _documented_configs(folder: Path, keys: Collection[str]) -> tuple[list[str], str]:
    """Return the different node configs with these keys in the first file that has several."""
    for name, text in _texts(folder, re.compile(rf"{_STARTERS.pattern}|.*\.md")).items():
        values = []
        for quoted in _NODE_CONFIG.findall(text):
            with suppress(ValueError):  # an open quote
                values += split_command(quoted)
        literal = [v for v in dict.fromkeys(values) if not re.search(r"[$<{]", v)]
        complete = [v for v in literal if all(f"{key}=" in v for key in keys)]
        if len(complete) > 1:
            return complete, name
    return [], ""


def _placeholder(key: str) -> str:
    return _PLACEHOLDERS.get(Input(key, "").purpose, '"VALUE"')


def _texts(folder: Path, names: re.Pattern[str]) -> dict[str, str]:
    """Return the texts of the project's files whose names match in lower case, by their paths."""
    files = [path for path in project_files(folder, "*") if names.fullmatch(path.name.lower())]
    return {
        path.relative_to(folder).as_posix(): path.read_text("utf-8", "replace")
        for path in files
        if path.is_file() and path.stat().st_size <= _MAX_BYTES
    }
