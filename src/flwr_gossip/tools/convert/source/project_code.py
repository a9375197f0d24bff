"""Static analysis of a project's modules for ``flwr-gossip convert``.

It finds the reachable ("live") code, and follows imports, assignments and calls to the classes that
an expression may stand for.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import product
from pathlib import Path
from typing import Any

from .modules import CHOICES, Module, argument_of, canonical_name

Value = str | ast.AST | Module
"""The full name of something from a library, a module, class or function of the project, or an
expression that cannot be followed further. An object counts as its class."""

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_SCOPES = (*_DEFINITIONS, ast.Lambda, ast.Module)
_TRANSPARENT = r"functools\.partial|flwr_gossip\.strategies\.serverless"


class Code:
    """The modules of a project. If ``is_imported``, none of them runs as ``__main__``.

    Attributes
    ----------
    module : dict of ast.AST to Module
        The module of each node.
    live : list of ast.AST
        The nodes that may run, without functions and classes that nothing mentions.
    """

    def __init__(self, modules: Sequence[Module], folder: Path, is_imported: bool) -> None:
        self.module = {node: module for module in modules for node in module.nodes}
        self._folder = folder
        self._roots = folder, folder / "src"
        self._files = {module.path.resolve(): module for module in modules}
        self._bindings: dict[tuple[ast.AST, str], list[ast.AST]] = defaultdict(list)
        for node in self.module:
            match node:
                case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                    self._bindings[self._scopes(node)[0], name].append(node)
                case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                    self._bindings[self._scopes(node)[0], name].append(node)
        self.live = self._find_live(modules, is_imported)
        self._calls = [node for node in self.live if isinstance(node, ast.Call)]

    def around(self, node: ast.AST) -> list[ast.AST]:
        """Return the nodes around ``node``, from the innermost one to the module."""
        return self.module[node].enclosing(node)

    def location(self, node: ast.AST) -> str:
        """Return the file and the line of a node."""
        return self.module[node].location(node, self._folder)

    def full_name(self, node: ast.AST) -> str:
        """Return the full name of an imported object, "" for everything else."""
        return self.module[node].full_name(node)

    def literal(self, node: ast.AST | None) -> Any:
        """Return the value of a constant, or of a variable that has only that one; else None."""
        is_plain = isinstance(node, ast.Constant | ast.Name | ast.Attribute)
        match self.values(node) if node and is_plain else []:
            case [ast.Constant(value)]:
                return value
        return None

    def calls(self, pattern: str) -> list[ast.Call]:
        """Return the live calls of a library's functions or classes, and of their subclasses."""
        matches = re.compile(pattern).fullmatch
        return [call for call, names in self._called.items() if any(map(matches, names))]

    @cached_property
    def _called(self) -> dict[ast.Call, list[str]]:
        """Each live call -> the full names that its function may have or extend."""
        return {
            call: [
                name
                for value in self.values(call.func)
                for name in self.ancestry(value)
                if isinstance(name, str)
            ]
            for call in self._calls
        }

    def base(self, value: Value, pattern: str) -> str:
        """Return the matching full name that ``value`` has or extends; "" if there is none."""
        names = (v for v in self.ancestry(value) if isinstance(v, str))
        return next((name for name in names if re.fullmatch(pattern, name)), "")

    def ancestry(self, value: Value) -> list[Value]:
        """Return a class and all that may be its bases."""
        return list(dict.fromkeys(cls for lineage in self.lineages(value) for cls in lineage))

    def lineages(self, value: Value, below: Sequence[Value] = ()) -> list[list[Value]]:
        """Return a class and its bases in method resolution order, for each choice of bases."""
        bases = value.bases if isinstance(value, ast.ClassDef) and value not in below else ()
        options = [
            [line for v in self.values(base) for line in self.lineages(v, [*below, value])]
            for base in bases
        ]
        lines = (sum(choice, [value]) for choice in product(*options))
        return [[cls for i, cls in enumerate(line) if cls not in line[i + 1 :]] for line in lines]

    def function(self, node: ast.AST) -> ast.FunctionDef | None:
        """Return the project's function that an expression names."""
        values = self.values(node) if isinstance(node, ast.Name | ast.Attribute) else []
        return next((v for v in values if isinstance(v, ast.FunctionDef)), None)

    def values(self, node: ast.AST, seen: set[ast.AST] | None = None) -> list[Value]:
        """Return all that an expression may stand for, through variables, choices and factories."""
        seen = set() if seen is None else seen
        if node in seen:
            return []
        seen.add(node)
        parts: Sequence[ast.AST] = []
        resolved: list[Value] = []
        match node:
            case ast.Name():
                resolved += self._variable(self.module[node], node.id, node, seen)
            case ast.Call(ast.Name("type"), [inner]) | ast.Attribute(inner, "__class__"):
                parts = [inner]
            case ast.Attribute():
                for owner in self.values(node.value, seen):
                    resolved += self._member(owner, node, seen)
            case ast.IfExp():
                parts = [node.body, node.orelse]
            case ast.BoolOp(values=parts) | ast.Dict(values=parts) | ast.List(elts=parts):
                pass
            case ast.Subscript(value=inner) | ast.Lambda(body=inner):
                parts = [inner]
            case ast.Call(func=ast.Attribute(value=table, attr="get")):
                parts = [table, *node.args[1:]]
            case ast.Call():
                for called in self.values(node.func, seen):
                    if isinstance(called, ast.FunctionDef):
                        parts = [*parts, *self._results(called)]
                    elif called in CHOICES and (strategy := argument_of(node, "strategy")):
                        parts = [*parts, strategy]
                    elif self.base(called, _TRANSPARENT):
                        parts = [*parts, *node.args[:1]]
                    else:
                        resolved.append(called)
        return resolved + [value for part in parts for value in self.values(part, seen)] or [node]

    def _results(self, function: ast.FunctionDef) -> list[ast.expr]:
        returns = [node for node in ast.walk(function) if isinstance(node, ast.Return)]
        return [node.value for node in returns if node.value and self._scopes(node)[0] is function]

    def _scopes(self, node: ast.AST) -> list[ast.AST]:
        return [outer for outer in self.around(node) if isinstance(outer, _SCOPES)]

    def _member(self, owner: Value, node: ast.Attribute, seen: set[ast.AST]) -> list[Value]:
        if isinstance(owner, str):
            return self._imported(self.module[node], f"{owner}.{node.attr}", seen)
        if isinstance(owner, Module):
            inner = f".{node.attr}" if owner.path.name == "__init__.py" else ""
            values = list(self._variable(owner, node.attr, None, seen))
            return values or (self._imported(owner, inner, seen) if inner else [node])
        bound = self._bindings.get((owner, node.attr), [])
        return [b for b in bound if isinstance(b, _DEFINITIONS)] or [node]

    def _imported(self, module: Module, name: str, seen: set[ast.AST]) -> list[Value]:
        """Return what a module means by a full name."""
        for path in module.file_of(name, self._roots):
            if path.resolve() in self._files:
                return [self._files[path.resolve()]]
        outer, dot, last = name.rpartition(".")
        if not dot:  # a library, and not a name in the module's own package
            return [name]
        for path in module.file_of(outer if outer.strip(".") else f"{outer}.", self._roots):
            other = self._files.get(path.resolve())
            if other and other.tree not in seen:
                return list(self._variable(other, last, None, seen | {other.tree}))
        return [canonical_name(name)]

    def _variable(
        self, module: Module, name: str, use: ast.AST | None, seen: set[ast.AST]
    ) -> Iterator[Value]:
        """Yield the values of a variable at the node ``use``, or after its module has run."""
        bound = self._reaching(module, name, use)
        for binding in bound:
            assigned = self._assigned(binding)
            yield from self.values(assigned, seen) if assigned else [binding]
        if bound and self._has_run(self._statement(bound[-1]), self._context(module, use)):
            return  # it hides an import too
        if name in module.names:
            yield from self._imported(module, module.names[name], seen)
        for prefix in module.starred if not bound and name not in module.names else ():
            imported = self._imported(module, prefix + name, seen)
            is_flowers = prefix.startswith("flwr.") and name[0].isupper()
            yield from (v for v in imported if v != prefix + name or is_flowers)

    def _reaching(self, module: Module, name: str, use: ast.AST | None) -> list[ast.AST]:
        """Return the reaching definitions of a name at the node ``use``, the latest first."""
        around = self._context(module, use)
        scopes = [n for n in around if isinstance(n, _SCOPES)]
        # The names in a class are visible neither in its methods nor in its list of bases.
        scopes = [
            s
            for s in scopes
            if not isinstance(s, ast.ClassDef)
            or (s is scopes[0] and set(s.bases).isdisjoint(around))
        ]
        scope = next((s for s in scopes if (s, name) in self._bindings), None)
        bound = self._bindings[scope, name] if scope else []
        if use and scope is scopes[0]:
            above = [b for b in bound if b.lineno <= use.lineno]  # type: ignore[attr-defined]
            bound = [
                b for b in above if self._statement(b) not in around[:-1] or isinstance(b, ast.arg)
            ]
        reaching = []
        for binding in reversed(bound):
            statement = self._statement(binding)
            is_declaration = isinstance(statement, ast.AnnAssign) and not statement.value
            if is_declaration:
                continue
            reaching.append(binding)
            if self._has_run(statement, around):
                break  # it hides the earlier bindings
        return reaching

    def _context(self, module: Module, use: ast.AST | None) -> list[ast.AST]:
        return [use, *self.around(use)] if use else [module.tree]

    def _assigned(self, target: ast.AST) -> ast.expr | None:
        """Return the expression that a plain assignment gives to its target."""
        parent = self.around(target)[0]
        return parent.value if isinstance(parent, ast.Assign | ast.AnnAssign) else None

    def _has_run(self, statement: ast.stmt, around: Sequence[ast.AST]) -> bool:
        """Return whether a statement has always run before the code within the nodes ``around``."""
        parent = self.around(statement)[0]
        blocks = [getattr(parent, name, []) for name in ("body", "orelse")]
        return any(
            statement in block and (isinstance(parent, ast.Module) or set(block) & set(around))
            for block in blocks
        )

    def _statement(self, node: ast.AST) -> ast.stmt:
        return next(n for n in (node, *self.around(node)) if isinstance(n, ast.stmt))

    def _find_live(self, modules: Sequence[Module], is_imported: bool) -> list[ast.AST]:
        waiting: list[ast.stmt] = []
        unmentioned: dict[str, list[ast.stmt]] = defaultdict(list)
        for node in (node for module in modules for node in module.tree.body):
            # Code that makes its own app may be started from anywhere, such as a notebook.
            is_entry = not is_imported and self.module[node].makes_app(node)
            if isinstance(node, _DEFINITIONS) and not node.decorator_list and not is_entry:
                unmentioned[node.name].append(node)
            elif not (is_imported and ast.unparse(node).startswith("if __name__ == '__main__'")):
                waiting.append(node)
        live: set[ast.AST] = set()
        for statement in waiting:  # grows meanwhile
            for inner in ast.walk(statement):
                live.add(inner)
                match inner:
                    case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Constant(str(name)):
                        imported = self.module[inner].names.get(name, name).rpartition(".")[2]
                        waiting += unmentioned.pop(name, []) + unmentioned.pop(imported, [])
        return [node for node in self.module if node in live]


def is_none(node: Value | None) -> bool:
    """Return whether an argument is missing or None."""
    return node is None or (isinstance(node, ast.Constant) and node.value is None)
