"""Reads a project's number of nodes, for the commands that ``flwr-gossip convert`` prints.

It comes from a literal in the code: in a simulation's call, under a name such as ``num_clients``,
or in the strategy's ``min_available_nodes``. A sentence says which, or asks for the number.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from .scripts.script_inputs import COUNT
from .source.modules import argument_of
from .source.project_code import Code

_MINIMUM = re.compile(r"min_(available|fit|train|evaluate)_(clients|nodes)")


def settle_count(code: Code) -> tuple[int | None, str]:
    """Return the number of nodes if the code states it, and a sentence on where it does."""
    simulations = code.calls(r"flwr\.(\w+\.)+(start|run)_simulation")
    for call in simulations:
        number = code.literal(argument_of(call, "num_supernodes", 2))
        number = number or code.literal(argument_of(call, "num_clients"))
        number = length(code, argument_of(call, "clients_ids")) or number
        if type(number) is int:
            return number, f"The run needs {number} nodes ({code.location(call)})."
    counts = dict(_named(code, COUNT))
    fewest, location = max(_named(code, _MINIMUM), default=(0, ""))
    if len(counts) == 1 and min(counts) >= fewest:
        number, location = counts.popitem()
        return number, f"The project has {number} nodes ({location})."
    if fewest and not simulations and not counts:
        text = f"The strategy waits for at least {fewest} nodes ({location})."
        return fewest, f"{text} Use more if the project has more."
    return None, "How many nodes does the project have? Write that in place of N:"


def length(code: Code, node: ast.expr | None) -> int | None:
    """Return the number of items in a list that is written out, or in a ``range`` of literals."""
    match node:
        case ast.List(items) | ast.Tuple(items):
            return None if any(isinstance(item, ast.Starred) for item in items) else len(items)
        case ast.Call(ast.Name("enumerate" | "list"), [inner, *_]):
            return length(code, inner)
        case ast.Call(ast.Name("range"), [_] | [_, _] as arguments):
            limits = [code.literal(argument) for argument in arguments]
            return len(range(*limits)) if all(type(limit) is int for limit in limits) else None
    return None


def _named(code: Code, names: re.Pattern[str]) -> Iterator[tuple[int, str]]:
    """Yield the numbers in the variables and arguments with such names, and their locations."""
    for node in code.live:
        match node:
            case (
                ast.Assign([ast.Name(name)], value)
                | ast.AnnAssign(ast.Name(name), _, ast.expr() as value)
                | ast.keyword(str(name), value)
            ) if names.fullmatch(name):
                number = code.literal(value)
                if type(number) is int and number > 1:  # 1 is often a partitioner of test data
                    yield number, f"{name} in {code.location(value)}"
