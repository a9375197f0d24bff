"""Constant propagation over a project's code under one configuration, such as its run config.

``flwr-gossip convert`` uses it to find the branches, strategy and node count that apply by default.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from .modules import Module, argument_of, unpacks
from .project_code import Code, Value
from .project_settings import ProjectSetting, Settings

_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "int": int,
    "float": float,
    "str": str,
    "bool": bool,
    "len": len,
    "min": min,
    "max": max,
    "round": round,
    "list": list,
    "sorted": sorted,
    "range": lambda *limits: range(*limits)[:100_000],
}
_OPERATIONS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: lambda a, b: (a + 0) * (b + 0),  # only numbers, since a repeated text may be huge
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Is: operator.eq,
    ast.IsNot: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.In: lambda a, b: a in b,
    ast.NotIn: lambda a, b: a not in b,
}
_MAX_DEPTH = 40  # of values that depend on each other, well within Python's limit of recursion
_TEXT_METHODS = ("lower", "upper", "strip", "startswith", "endswith", "replace", "split")


@dataclass(frozen=True)
class Known:
    """The value of an expression, and the settings that it comes from."""

    value: Any
    sources: tuple[ProjectSetting, ...] = ()


def _applied(function: Callable[..., Any], arguments: Iterable[Known | None]) -> Known | None:
    """Return a function's result with the sources of all arguments; None if one is unknown."""
    operands = list(arguments)
    parts = [k for k in operands if k]
    if len(parts) < len(operands):
        return None
    sources = tuple(dict.fromkeys(source for k in parts for source in k.sources))
    return Known(function(*(k.value for k in parts)), sources)


def _agreed(alternatives: Iterable[Known | None]) -> Known | None:
    """Return the value that all alternatives are known to have, or None."""
    first, *others = alternatives
    return first if first and all(k and k.value == first.value for k in others) else None


class ConfiguredCode(Code):
    """The code of a project without the branches that ``settings`` rule out.

    An expression such as ``cfg.a.b``, ``args.b`` or ``config["a"]["b"]`` is taken for the setting
    whose key it ends with, so a result is likely but not certain.
    """

    def __init__(self, code: Code, settings: Settings) -> None:
        vars(self).update(vars(code))  # the analysis of the modules is costly, and never changes
        vars(self).pop("_called", None)  # this depends on the settings
        self.plain: Code = getattr(code, "plain", code)  # without any settings
        self.settings = settings
        returns = (node for node in self.module if isinstance(node, ast.Return))
        self._returning = {outer for node in returns for outer in self.around(node)}
        self._by_key = {_key(key): setting for key, setting in settings.items()}
        self._known: dict[ast.AST, Known | None] = {}
        self._depth = 0

    def constant_value(self, node: ast.AST | None) -> Known | None:
        """Return the value of an expression, or None if the source does not show it."""
        if node is None:
            return None
        if node not in self._known and self._depth < _MAX_DEPTH:
            self._known[node] = None  # for an expression that depends on itself
            self._depth += 1
            try:
                self._known[node] = self._evaluate(node)
            except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError):
                return None
            finally:
                self._depth -= 1
        return self._known.get(node)

    def is_skipped(self, node: ast.AST) -> bool:
        """Return True if the settings rule out the branch that contains this node."""
        inner = node
        for outer in self.around(node):
            taken = self._taken(outer) if inner in _alternatives(outer) else None
            if taken is not None and inner not in taken:
                return True
            for block in (getattr(outer, "body", None), getattr(outer, "orelse", None)):
                is_inside = isinstance(block, list) and inner in block
                if is_inside and self._leaves(block[: block.index(inner)]):  # type: ignore[index, union-attr]
                    return True
            inner = outer
        return False

    def values(self, node: ast.AST, seen: set[ast.AST] | None = None) -> list[Value]:
        """Return all that an expression may stand for with these settings."""
        if self.is_skipped(node):
            return []
        entry = self._entry(node)
        if entry is not None:
            return self.values(entry, seen)
        match node:
            case ast.Call(function, [config, *_]):
                module = self.module[node]
                is_hydras = module.full_name(function).startswith("hydra.utils.")
                target = self._setting([*self._path(config), "_target_"]) if is_hydras else None
                if target:
                    return self._imported(module, str(target.value), set())
        return super().values(node, seen)

    def alternatives(self) -> Iterator[tuple[str, Any]]:
        """Yield the keys of settings that conditions depend on, each with another value."""
        keys = {id(setting): key for key, setting in self.settings.items()}
        for node in self.live:
            subject: ast.expr
            match node:
                case ast.Compare(subject, _, parts) | ast.Match(subject, parts):
                    compared = [getattr(part, "pattern", part) for part in parts]
                    nodes = [n for part in compared for n in ast.walk(part)]
                case ast.Subscript(table, subject) | ast.Call(
                    ast.Attribute(table, "get"), [subject, *_]
                ):
                    nodes = list(getattr(self._definition(table), "keys", ()))
                case ast.If(subject) | ast.IfExp(subject):
                    nodes = []
                case _:
                    continue
            constant = self.constant_value(subject)
            for setting in constant.sources if constant else ():
                others = [n.value for n in nodes if isinstance(n, ast.Constant)]
                if isinstance(setting.value, bool):
                    others = [not setting.value]
                yield from ((keys[id(setting)], v) for v in others if v != setting.value)

    def _has_run(self, statement: ast.stmt, around: Sequence[ast.AST]) -> bool:
        if super()._has_run(statement, around):
            return True
        parents = [n for n in self.around(statement) if not isinstance(n, ast.match_case)]
        is_decided = isinstance(parents[0], ast.If | ast.Match) and self._taken(parents[0])
        return bool(is_decided) and self._has_run(parents[0], around)  # type: ignore[arg-type]

    def _taken(self, node: ast.AST) -> list[Any] | None:
        """Return the part of a conditional that runs, or None if that is unknown."""
        if isinstance(node, ast.If | ast.IfExp):
            test = self.constant_value(node.test)
            if test is None:
                return None
            part = node.body if test.value else node.orelse
            return part if isinstance(part, list) else [part]
        subject = self.constant_value(node.subject) if isinstance(node, ast.Match) else None
        if subject is None or not isinstance(node, ast.Match):
            return None
        for case in node.cases:
            patterns = getattr(case.pattern, "patterns", [case.pattern])
            constants = [
                self.constant_value(p.value) if isinstance(p, ast.MatchValue) else None
                for p in patterns
            ]
            if ast.unparse(case.pattern) == "_" and not case.guard:
                return [case]
            if case.guard or not all(constants):
                return None
            if any(c and c.value == subject.value for c in constants):
                return [case]
        return []

    def _leaves(self, block: Sequence[ast.AST]) -> bool:
        """Return True if these statements certainly end their function."""
        for statement in block:
            if isinstance(statement, ast.Return | ast.Raise):
                return True
            if isinstance(statement, ast.match_case) and self._leaves(statement.body):
                return True
            if statement in self._returning and self._leaves(self._taken(statement) or ()):
                return True
        return False

    def _evaluate(self, node: ast.AST) -> Known | None:
        match node:
            case ast.Constant(value):
                return Known(value)
            case ast.List(items) | ast.Tuple(items) | ast.Set(items):
                return _applied(lambda *values: list(values), map(self.constant_value, items))
            case ast.UnaryOp(ast.Not(), operand):
                return _applied(operator.not_, map(self.constant_value, [operand]))
            case ast.BinOp(left, operation, right) | ast.Compare(left, [operation], [right]):
                return _applied(
                    _OPERATIONS[type(operation)], map(self.constant_value, [left, right])
                )
            case ast.BoolOp(operation, parts):
                return self._short_circuit(parts, stops_at=isinstance(operation, ast.Or))
            case ast.IfExp():
                return _agreed(
                    map(self.constant_value, self._taken(node) or [node.body, node.orelse])
                )
            case ast.ListComp(_, [ast.comprehension(iter=items, ifs=[])]):
                unknown = object()  # only the length of the list is known
                return _applied(
                    lambda values: [unknown] * len(values), map(self.constant_value, [items])
                )
            case ast.Call(ast.Name("len"), [inner]) if isinstance(
                self._definition(inner), ast.Dict
            ):
                return Known(len(vars(self._definition(inner))["keys"]))
            case ast.Call(ast.Name(name), arguments, []) if name in _FUNCTIONS:
                return _applied(_FUNCTIONS[name], map(self.constant_value, arguments))
            case ast.Call(ast.Name("cast"), [_, inner]):
                return self.constant_value(inner)
            case ast.Call(ast.Attribute(text, name), arguments) if name in _TEXT_METHODS:
                return _applied(getattr(str, name), map(self.constant_value, [text, *arguments]))
            case ast.Call(function) if self.full_name(function) == "dataclasses.field":
                return self.constant_value(_field_default(node))
            case ast.Call(ast.Name() as function, [ast.Constant(str(key)), default]) if (
                _reads_environment(self.function(function)) and not self._setting([key])
            ):
                return self.constant_value(default)
            case ast.Call(ast.Name() as function):
                return self._returned(function) or self._looked_up(node)
            case ast.Name() | ast.Attribute():
                definitions = self._definitions(node)
                if definitions:
                    return _agreed(map(self.constant_value, definitions))
        return self._looked_up(node)

    def _returned(self, name: ast.Name) -> Known | None:
        """Return the result of a project's function that converts a setting, as to a bool."""
        function = self.function(name)
        if not function or function.decorator_list or not isinstance(function.body[-1], ast.Return):
            return None
        # A loop or a call for its effect may change a value in ways that are not followed.
        effects = (ast.For, ast.While, ast.Expr)
        body = function.body[bool(ast.get_docstring(function)) :]
        if any(isinstance(n, effects) for statement in body for n in ast.walk(statement)):
            return None
        results = [r for r in self._results(function) if not self.is_skipped(r)]
        constant = _agreed(map(self.constant_value, results))
        return constant if constant and constant.sources else None

    def _looked_up(self, node: ast.AST) -> Known | None:
        """Return the value of an expression that reads a dictionary or the configuration."""
        entry = self._entry(node)
        if entry is not None:
            return self.constant_value(entry)
        path = self._path(node)
        setting = self._setting(path) if path[1:] or self._is_parameter(node) else None
        if setting:
            return Known(setting.value, (setting,))
        is_complete = path[-2:-1] in (["run_config"], ["environ"], ["getenv"])
        if isinstance(node, ast.Call) and is_complete:  # the key is missing, so the default holds
            return self.constant_value(node.args[1]) if node.args[1:] else Known(None)
        return None

    def _is_parameter(self, node: ast.AST) -> bool:
        """Return True for a parameter of a command of click or Typer."""
        functions = [n for n in self.around(node) if isinstance(n, ast.FunctionDef)]
        names = [argument.arg for f in functions for argument in f.args.args]
        setting = self._by_key.get(getattr(node, "id", ""))
        return bool(setting and setting.name.startswith("-") and vars(node)["id"] in names)

    def _short_circuit(self, parts: Sequence[ast.expr], stops_at: bool) -> Known | None:
        sources: tuple[ProjectSetting, ...] = ()
        for part in parts:
            constant = self.constant_value(part)
            if constant is None:
                return None
            sources += constant.sources
            if bool(constant.value) == stops_at or part is parts[-1]:
                return Known(constant.value, sources)
        return None

    def _definitions(self, node: ast.Name | ast.Attribute) -> list[ast.expr | None]:
        """Return the expressions that a variable may have got. None stands for an unknown one."""
        module = self.module[node]
        if isinstance(node, ast.Name):
            bound = self._reaching(module, node.id, node)
            if bound:
                return [value for binding in bound for value in self._bound_values(binding)]
        full = module.full_name(node)
        names = [full] if full else [prefix + ast.unparse(node) for prefix in module.starred]
        for name in names:
            outer, _, last = name.rpartition(".")
            for owner in self._imported(module, outer or ".", set()):
                if isinstance(owner, Module):
                    return [self._assigned(b) for b in self._reaching(owner, last, None)]
        if isinstance(node, ast.Name):
            return []
        owners = [v for v in self.values(node.value) if isinstance(v, ast.ClassDef)]
        is_own = ast.unparse(node.value) == "self"
        if is_own:
            owners = [n for n in self.around(node) if isinstance(n, ast.ClassDef)][:1]
        elif self._setting(self._path(node)):
            return []  # the object was probably filled from the configuration
        targets = [b for owner in owners for b in self._bindings.get((owner, node.attr), [])]
        for member in (inner for owner in owners for inner in ast.walk(owner)):
            is_stored = isinstance(member, ast.Attribute) and isinstance(member.ctx, ast.Store)
            if is_stored and ast.unparse(member) == f"self.{node.attr}":
                targets.append(member)
        # The caller of a dataclass may give it other values than its defaults.
        calls = [call for owner in owners for call in self._calls_of(owner)]
        passed = [kw.value for call in calls for kw in call.keywords if kw.arg == node.attr]
        return [*passed] or [self._assigned(target) for target in targets]

    def _bound_values(self, binding: ast.AST) -> list[ast.expr | None]:
        """Return the expressions that an assignment or the calls of a function give a name."""
        if not isinstance(binding, ast.arg):
            return [self._assigned(binding)]
        arguments, function, owner = self.around(binding)[:3]
        if not isinstance(function, ast.FunctionDef) or not isinstance(arguments, ast.arguments):
            return [None]
        is_method = isinstance(owner, ast.ClassDef)
        positional = arguments.args[is_method:]
        defaults = dict(zip(arguments.args[::-1], arguments.defaults[::-1], strict=False))
        default = (
            defaults | dict(zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True))
        ).get(binding)
        position = positional.index(binding) if binding in positional else None
        passed = []
        for call in self._calls_of(owner if function.name == "__init__" else function):
            if function.decorator_list and not is_method:  # the decorator passes the arguments
                continue
            argument = argument_of(call, binding.arg, position)
            passed.append(argument or (None if unpacks(call) else default))
        return passed

    def _calls_of(self, definition: ast.AST) -> list[ast.Call]:
        name = getattr(definition, "name", "")
        return [
            node
            for node in self._calls
            if name in (getattr(node.func, "id", None), getattr(node.func, "attr", None))
            and not self.is_skipped(node)
        ]

    def _definition(self, node: ast.expr) -> ast.expr:
        """Return the only expression that a variable stands for, or else ``node``."""
        for _ in range(5):
            definitions = self._definitions(node) if isinstance(node, ast.Name) else []
            if len(definitions) != 1 or definitions[0] is None:
                break
            node = definitions[0]
        return node

    def _entry(self, node: ast.AST) -> ast.expr | None:
        """Return the expression in a dictionary of the code that ``node`` reads."""
        match node:
            case ast.Subscript(table, key) | ast.Call(ast.Attribute(table, "get"), [key, *_]):
                literal = self._definition(table)
                constant = self.constant_value(key)
                if isinstance(literal, ast.Dict) and constant:
                    for name, value in zip(literal.keys, literal.values, strict=True):
                        if isinstance(name, ast.Constant) and name.value == constant.value:
                            return value
        return None

    def _path(self, node: ast.AST, depth: int = 0) -> list[str]:
        """Return the names and keys in an expression such as ``a.b["c"].get("d")``."""
        match node:
            case ast.Subscript(owner, ast.Constant(key)) | ast.Call(
                ast.Attribute(owner, "get"), [ast.Constant(key), *_]
            ):
                return [*self._path(owner, depth), str(key)]
            case ast.Call(function, [ast.Constant(key), *_]) if "getenv" in ast.unparse(function):
                return ["getenv", str(key)]
            case ast.Attribute(owner, name):
                return [*self._path(owner, depth), name]
            case ast.Name(name):
                definition = self._definition(node)
                is_part = isinstance(definition, ast.Attribute | ast.Subscript) and depth < 5
                return self._path(definition, depth + 1) if is_part else [name]
        return ["?"]

    def _setting(self, path: Sequence[str]) -> ProjectSetting | None:
        keys = (_key(".".join(path[start:])) for start in range(len(path)))
        return next((self._by_key[key] for key in keys if key in self._by_key), None)


def _alternatives(node: ast.AST) -> list[Any]:
    """Return the parts of a conditional that depend on its test."""
    match node:
        case ast.If(_, body, orelse):
            return [*body, *orelse]
        case ast.IfExp(_, first, second):
            return [first, second]
        case ast.Match(_, cases):
            return cases
    return []


def _field_default(call: ast.Call) -> ast.expr | None:
    """Return the expression that gives a field of a dataclass its default."""
    for keyword in call.keywords:
        match keyword:
            case ast.keyword("default", value) | ast.keyword(
                "default_factory", ast.Lambda(body=value)
            ):
                return value
    return None


def _reads_environment(function: ast.FunctionDef | None) -> bool:
    """Return True for a function such as ``env_int(name, default)``."""
    if function is None or len(function.args.args) != 2:
        return False
    name, default = (a.arg for a in function.args.args)
    reading = rf"\b(getenv|environ\.get)\({name}\b"
    return "default" in default and bool(re.search(reading, ast.unparse(function)))


def _key(name: str) -> str:
    return name.replace("-", "_")
