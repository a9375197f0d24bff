"""Finds the node config keys and environment variables that a project's code reads.

A simulated run may lack these values, so ``flwr-gossip convert`` warns of them.

If the clients read keys of the node config that no simulation sets, the ``simulate`` command that
it prints has ``--node-config``, as in ``'client_id={partition-id}'``. Flower's own simulation
cannot run such an app. A warning names the environment variables that the code requires, or that
only the project's shell scripts and Docker files set. It leaves out settings of the machine. If the
code may load a ``.env`` file, no variable counts as required.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass

from .conversion import Conversion
from .hints import STARTERS, texts_of
from .scripts.script_inputs import FOR_THE_MACHINE, value_for
from .source.project_code import Code

_SIMULATED = ("partition-id", "num-partitions")


@dataclass(frozen=True)
class _Lookup:
    """An expression that reads a constant key."""

    key: str
    node: ast.AST
    is_required: bool  # False if the code has a default, or may go another way without the key


def settle_node_config(code: Code, conversion: Conversion) -> list[str]:
    """Return the value of --node-config that a simulation needs, if any, and add warnings."""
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
    conversion.warnings[
        f"{text} Check --node-config in the command below, and fill in any VALUE. "
        "{partition-id} is a node's number from 0, and {partition-id+1} from 1. The flag may also "
        "be given once for each node. Flower's own simulation cannot run this app."
    ] += locations
    return [" ".join(f"{key}={value_for(key)}" for key in required).replace("=VALUE", '="VALUE"')]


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
    starters = texts_of(conversion.folder, STARTERS)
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
                if re.fullmatch(table, ast.unparse(owner)):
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
