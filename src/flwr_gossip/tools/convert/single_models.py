"""Finds code in a strategy or server that seems to read a single node's model from a reply.

Without a server, such code can use little more than the models' weighted mean. This is a guess from
names in the source, so ``flwr-gossip convert`` only warns. A run observes what the code really
does.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable

from .source.project_code import Code

ADVICE = (
    "This code seems to handle the models of single nodes. Their weighted mean, shapes and len() "
    "work; any other use, such as a median, stops the run at that line."
)

_BEFORE_REPLIES = r"__init__|_get_initial_parameters|initialize_parameters|configure_\w+"
_ARRAY_KEYS = ("'arrays'", "self.arrayrecord_key")
_NOT_A_REPLY = r"(self|super\(\))(\.\w+)*|\w*ins"


def single_model_uses(code: Code, classes: Iterable[ast.ClassDef]) -> list[ast.AST]:
    """Return the first such read in each method of these classes, and in each function it uses."""
    functions = [
        node
        for kind in classes
        for node in kind.body
        if isinstance(node, ast.FunctionDef) and not re.fullmatch(_BEFORE_REPLIES, node.name)
    ]
    first_uses: list[ast.AST] = []
    for function in functions:  # grows meanwhile
        nodes = [node for node in ast.walk(function) if isinstance(node, ast.expr)]
        for helper in map(code.function, nodes):
            if helper and helper not in functions:
                functions.append(helper)
        uses = [node for node in nodes if _is_model_of_a_reply(code, node)]
        if uses:
            first_uses.append(min(uses, key=lambda node: node.lineno))
    return first_uses


def _is_model_of_a_reply(code: Code, node: ast.expr) -> bool:
    match node:
        case ast.Attribute(owner, "parameters", ast.Load()):
            is_called = getattr(code.around(node)[0], "func", None) is node  # model.parameters()
            return not is_called and not re.fullmatch(_NOT_A_REPLY, ast.unparse(owner))
        case ast.Attribute(attr="array_records"):
            return True
        case ast.Attribute(owner, "to_numpy_ndarrays" | "to_torch_state_dict"):
            return ".content[" in ast.unparse(owner)
        case ast.Subscript(ast.Attribute(attr="content"), key, ast.Load()):
            return ast.unparse(key) in _ARRAY_KEYS
        case ast.Call(ast.Attribute(ast.Attribute(attr="content"), "get"), [key, *_]):
            return ast.unparse(key) in _ARRAY_KEYS
    return False
