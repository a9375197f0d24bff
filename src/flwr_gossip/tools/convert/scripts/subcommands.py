"""Finds the subcommand of argparse, click or Typer to which an AST node of a script belongs.

``flwr-gossip convert`` uses this to match a script's options and code to its subcommands.
"""

from __future__ import annotations

import ast

from flwr_gossip.tools.convert.source.modules import Module, argument_of

TOP = "^"
"""Stands for the main parser, whose arguments come before a subcommand."""


def subcommand_of(node: ast.AST, module: Module) -> str:
    """Return the subcommand of a parser, its call, a function or its decorator; "" if unknown."""
    match node:
        case ast.Call(ast.Attribute(attr="add_parser"), [ast.Constant(str(name))]):
            return name
        case ast.Call(func) if module.full_name(func) == "argparse.ArgumentParser":
            return "" if argument_of(node, "add_help") else TOP  # subcommands may share a parent
        case ast.Call(func) if module.full_name(func).startswith("click."):
            return subcommand_of(module.enclosing(node)[0], module)
        case ast.Call(ast.Attribute(parser)):
            return subcommand_of(parser, module)
        case ast.Name(name):
            for candidate in reversed(module.nodes):
                match candidate:
                    case ast.Assign([ast.Name(target)], value) if target == name:
                        if (candidate.end_lineno or 0) < node.lineno:
                            return subcommand_of(value, module)
        case ast.FunctionDef(name, decorator_list=[ast.Call(ast.Attribute(attr=kind)) as call, *_]):
            if kind == "command":
                return str(getattr(argument_of(call, "name", 0), "value", name.replace("_", "-")))
            return TOP if kind == "group" else ""
    return ""
