"""Finds the arguments, environment variables and prompts that a script reads.

Any of them may select a node's data, so ``flwr-gossip convert`` asks for the command of a client
that has one. Their names only shape the draft that the user completes.
"""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from flwr_gossip.tools.convert.source.modules import Module, argument_of

FOR_THE_MACHINE = re.compile(r"(PYTHON|CUDA|OMP|MKL|TF_|GRPC|LD_|NVIDIA).*|PATH|HOME")
_SITE = "client|partition|node|site|party|participant|hospital|silo|shard"
COUNT = re.compile(rf"(?i)-*(n|nb|num|number|total)[-_]?(of_)?({_SITE}|supernode)s")
BLANK = re.compile(r"\b(VALUE|ARGUMENTS)\b")
"""Matches the words of a draft that the user has to replace."""

_INDEX = re.compile(rf"(?i)-*(({_SITE})[-_]?(id|idx|index|num|number)?|[cpn]?id|idx|index|rank)")
_READERS = re.compile(
    r"sys\.(argv|stdin)|os\.(environ|getenv)|.*\.(HfArgumentParser|from_cli|BaseSettings)"
    r"|(absl|argparse|click|configargparse|decouple|docopt|environs|fire|getopt|getpass|hydra"
    r"|jsonargparse|optparse|simple_parsing|tap|typer|tyro)\..*"
)


@dataclass(frozen=True)
class Input:
    """A value that a script reads; ``prefix`` comes before it in a command, as in "--id "."""

    name: str
    prefix: str
    is_required: bool = False


def value_for(name: str) -> str:
    """Return the placeholder that a name suggests, and else a blank."""
    if COUNT.fullmatch(name):
        return "{num-partitions}"
    return "{partition-id}" if _INDEX.fullmatch(name) else "VALUE"


def inputs_of(modules: Sequence[Module]) -> list[Input]:
    """Return the inputs of the script that comes first among its modules."""
    inputs: dict[str, Input] = {}
    for module in modules:
        for node in module.nodes:
            tests = [ast.unparse(n.test) for n in module.enclosing(node) if isinstance(n, ast.If)]
            if module is modules[0] or "__name__ == '__main__'" not in tests:
                inputs |= {read.name: read for read in _read_by(node, module)}
    return list(inputs.values())


def draft(name: str, inputs: Sequence[Input]) -> str:
    """Return a command for the script ``name``, with blanks for what the code does not show."""
    variables: list[str] = []
    arguments: list[str] = []
    answers: list[str] = []
    for read in inputs:
        value = value_for(read.name)
        if read.prefix == "<<< ":
            answers.append(value)
        elif read.is_required or value == "{partition-id}":
            words = variables if read.prefix.endswith("=") else arguments
            words.append(read.prefix + value)
    if inputs and not (variables or arguments or answers):
        arguments.append("ARGUMENTS")
    if answers:
        arguments += ["<<<", *answers]
    return " ".join([*variables, "python", shlex.quote(name), *arguments])


def _read_by(node: ast.AST, module: Module) -> Iterator[Input]:
    parent = next(iter(module.enclosing(node)), None)
    match node:
        case ast.Call(ast.Attribute(attr="add_argument" | "option"), [ast.Constant(str()), *_]):
            name = max((str(a.value) for a in node.args if isinstance(a, ast.Constant)), key=len)
            is_option = name.startswith("-")
            is_required = getattr(argument_of(node, "required"), "value", not is_option)
            yield Input(name, f"{name} " if is_option else "", is_required is True)
        case ast.Call(ast.Name("input")) if not isinstance(parent, ast.Expr):  # else it only waits
            yield Input(_variable(node, module), "<<< ", True)
        case ast.Name() | ast.Attribute() if _READERS.fullmatch(module.full_name(node)):
            yield from _read_through(node, module)


def _read_through(reader: ast.expr, module: Module) -> Iterator[Input]:
    """Yield the input that an object such as ``sys.argv`` provides, by its name if it has one."""
    name = module.full_name(reader)
    parent, grandparent = module.enclosing(reader)[:2]
    match name, parent, grandparent:
        case "os.environ", (
            ast.Subscript(ctx=ast.Store()) | ast.Attribute(attr="setdefault" | "update")
        ), _:
            pass
        case (
            ("os.environ", ast.Subscript(slice=ast.Constant(str(key))), _)
            | ("os.environ", ast.Attribute(attr="get"), ast.Call(args=[ast.Constant(str(key)), *_]))
            | ("os.getenv", ast.Call(args=[ast.Constant(str(key)), *_]), _)
        ):
            if not FOR_THE_MACHINE.fullmatch(key):
                yield Input(key, f"{key}=")
        case "sys.argv", ast.Subscript(slice=ast.Constant(1)) as argument, _:
            yield Input(_variable(argument, module), "", True)
        case _:
            yield Input("", "")  # the code does not show which ones


def _variable(node: ast.expr, module: Module) -> str:
    """Return the variable to which a statement assigns ``node``, or else the text of ``node``."""
    for outer in module.enclosing(node):
        match outer:
            case ast.Assign([ast.Name(name)]):
                return name
    return ast.unparse(node)
