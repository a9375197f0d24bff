"""Decides from its source whether a strategy only averages, so that it can do without a server.

``serverless`` has the class, and ``flwr-gossip convert`` has only its syntax tree. Both get the
verdict of :mod:`.strategy_flow`.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any

from .errors import PlanError
from .strategy_flow import INSTEAD, OPTIMIZERS, Flow, Methods, Objection, Resolve

__all__ = ["INSTEAD", "SUPPORTED", "Objection", "base_advice", "check_live", "objections"]

SUPPORTED = ("FedAvg", "FedProx", "FaultTolerantFedAvg", "FedOpt", *OPTIMIZERS)
"""Flower's strategies, of either API, that ``serverless`` runs."""

_ADVICE = {
    r"Bulyan|FedMedian|FedTrimmedAvg|(Multi)?Krum": (
        "compares the models of all nodes, which needs a server. serverless(FedAvg(...), robust=1) "
        "tolerates one false neighbour of each node."
    ),
    r"DifferentialPrivacy\w+|DPFedAvg\w+": (
        "is central differential privacy, which needs a server that sees all updates. Use the "
        "strategy without it, and LocalDpMod in the ClientApp; see docs/privacy.md."
    ),
    r"FedXgb\w+": "combines decision trees, which cannot be averaged. Keep this strategy for them.",
    r"QFedAvg": (
        "weights each update by its loss and its norm, which needs a server. Gossip() gives all "
        "nodes the same weight, whatever their data."
    ),
    r"Strategy": (
        "leaves the aggregation to the project's code, which needs the models of all nodes. If "
        "that code computes their weighted mean, extend FedAvg and let super() compute it."
    ),
}
"""Flower's other strategies, as patterns -> why not, and the nearest thing that we offer."""

_LIBRARY = re.compile(r"(site|dist)-packages|[/\\](lib[/\\]python3\.\d+|Lib)[/\\]")


def base_advice(name: str) -> str:
    """Return "" if ``serverless`` runs Flower's class ``name``, and otherwise what to do."""
    name = name.rpartition(".")[2]
    if name in SUPPORTED:
        return ""
    found = (text for pattern, text in _ADVICE.items() if re.fullmatch(pattern, name))
    return f"{name} {next(found, f'does not aggregate as FedAvg does. {INSTEAD}')}"


def objections(base: str, classes: Sequence[ast.ClassDef], resolve: Resolve) -> list[Objection]:
    """Return the reasons why a project's subclass of a supported strategy needs a server.

    Parameters
    ----------
    base : str
        Flower's class with its module, such as "flwr.serverapp.strategy.FedAvg". Without the
        module, the methods of both APIs count, although Flower calls only those of one.
    classes : sequence of ast.ClassDef
        The project's classes, in the order in which Python searches them for a method.
    resolve : callable
        Returns the project's function that an expression names, or None. The expression is a node
        of one of ``classes``, or of a function that ``resolve`` has returned.
    """
    methods: list[Methods] = [{} for _ in classes]
    for own, kind in zip(methods, classes, strict=True):
        for node in kind.body:
            if isinstance(node, ast.FunctionDef):
                own[node.name] = node
            elif isinstance(node, ast.Assign):
                own[ast.unparse(node.targets[0])] = resolve(node.value) or node
    return Flow(base, classes[0].name, methods, resolve).objections() if classes else []


def check_live(kind: type[Any]) -> None:
    """Raise ``PlanError`` unless objects of the class ``kind`` only average the nodes' models."""
    flowers = [one for one in kind.__mro__ if one.__module__.startswith("flwr.")]
    base = flowers[0]
    if others := [one for one in flowers if not issubclass(base, one)]:
        raise PlanError(
            f"{kind.__name__} extends both {base.__name__} and {others[0].__name__}, so its "
            "aggregation cannot be checked. Extend only one of Flower's strategies."
        )
    if advice := base_advice(base.__name__):
        prefix = "" if kind is base else f"{kind.__name__} extends {base.__name__}. "
        raise PlanError(prefix + advice)
    classes = kind.__mro__[: kind.__mro__.index(base)]
    classes += tuple(one for one in kind.__mro__[len(classes) :] if one not in base.__mro__)
    sources = _Sources({one.__module__.partition(".")[0] for one in classes})
    methods: list[Methods] = [
        {
            name: sources.parse(value, name) or ast.Pass()
            for name, value in vars(one).items()
            # A class that follows Flower's provides only the methods that Flower's lacks.
            if kind.__mro__.index(one) < kind.__mro__.index(base) or not hasattr(base, name)
        }
        for one in classes
    ]
    flow = Flow(f"{base.__module__}.{base.__name__}", kind.__name__, methods, sources.resolve)
    if found := flow.objections():
        raise PlanError(sources.place(found[0].node) + found[0].text)


@dataclass
class _Sources:
    """Parses live functions one by one, since a notebook has no source of a whole class."""

    packages: set[str]  # those of the project's classes, which may be installed like libraries
    _trees: dict[FunctionType, ast.FunctionDef] = field(default_factory=dict)
    _functions: dict[ast.AST, FunctionType] = field(default_factory=dict)  # of each node

    def parse(self, value: Any, name: str) -> ast.FunctionDef | None:
        """Return the definition of a function with its decorators, if there is one."""
        function = _undecorated(value, name)
        if function is None or function in self._trees:
            return function and self._trees[function]
        try:
            lines, first = inspect.getsourcelines(function)
            # Unlike textwrap.dedent, this also works with comments and strings in column 0.
            indented = lines[0][0].isspace()
            module = ast.parse("if True:\n" * indented + "".join(lines))
        except (OSError, SyntaxError):
            return None
        tree = next((one for one in ast.walk(module) if isinstance(one, ast.FunctionDef)), None)
        if tree is not None:
            self._trees[function] = ast.increment_lineno(tree, first - 1 - indented)
            self._functions |= dict.fromkeys(ast.walk(tree), function)
        return tree

    def resolve(self, node: ast.expr) -> ast.FunctionDef | None:
        """Return the project's function that ``node`` names."""
        name = ast.unparse(node).rpartition(".")[2]
        function = _undecorated(self._value(node), name)
        if function is None:
            return None
        is_installed = _LIBRARY.search(function.__code__.co_filename)
        is_own = not is_installed or str(function.__module__).partition(".")[0] in self.packages
        return self.parse(function, name) if is_own else None

    def place(self, node: ast.AST) -> str:
        """Return the file and the line of ``node``, as the beginning of a message."""
        function = self._functions.get(node)
        return f"{function.__code__.co_filename}:{vars(node)['lineno']}: " if function else ""

    def _value(self, node: ast.expr) -> Any:
        if isinstance(node, ast.Attribute):
            owner = self._value(node.value)  # no other object, whose class convert could not know
            is_named = isinstance(owner, ModuleType | type)
            return inspect.getattr_static(owner, node.attr, None) if is_named else None
        if not isinstance(node, ast.Name):
            return None
        function = self._functions[node]
        for one in (n for n in ast.walk(self._trees[function]) if isinstance(n, ast.ImportFrom)):
            for alias in one.names:
                if (alias.asname or alias.name) == node.id:
                    path = "." * one.level + (one.module or "")
                    with suppress(ImportError):
                        module = import_module(path, function.__globals__.get("__package__"))
                        return getattr(module, alias.name, None)
        names = function.__globals__ | _closure(function)
        return names.get(node.id, sys.modules.get(node.id))


def _closure(function: FunctionType) -> dict[str, Any]:
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            found[name] = cell.cell_contents
    return found


def _undecorated(value: Any, name: str) -> FunctionType | None:
    """Return the function that was defined as ``name``, also if a decorator has hidden it."""
    if not isinstance(value, FunctionType | staticmethod | classmethod):
        return None
    functions = [inspect.unwrap(value)]  # type: ignore[arg-type]
    for one in functions:  # grows meanwhile
        if not isinstance(one, FunctionType):
            return None
        if one.__code__.co_name == name:
            return one
        inner = [inspect.unwrap(f) for f in _closure(one).values() if isinstance(f, FunctionType)]
        functions += [f for f in inner if f not in functions]
    return functions[0]  # type: ignore[no-any-return]
