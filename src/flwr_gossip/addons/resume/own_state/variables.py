"""Finds the variables to checkpoint: where the user's ServerApp code can keep state between rounds.

These are the attributes of the strategy and of the project's objects in it, and for each function
of the project its closure, its defaults and the globals that it names. Nothing here decides what
changes: that is observed in each round.
"""

from __future__ import annotations

import logging
import re
import threading
from argparse import Namespace
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from flwr.app import Context
from flwr.serverapp import Grid

from flwr_gossip.server_free.support.tracebacks import is_of_project
from flwr_gossip.strategies.seams import PLANNER

from .values import Unstorable, attributes_of, has_state_dict, is_plain

_MAX_SCOPES = 3000

_STATELESS = (type, ModuleType, logging.Logger, re.Pattern, range, property, Enum)
_FUNCTIONS = (FunctionType, MethodType, partial)
_LOCKS = (type(threading.Lock()), type(threading.RLock()))
_STATELESS_NAMES = {"device", "dtype", "ufunc", "builtin_function_or_method", "function", "method"}


@dataclass(frozen=True, slots=True)
class Scope:
    """Variables that belong together, such as the attributes of one object."""

    name: str
    read: Callable[[], Mapping[str, Any]]
    write: Callable[[str, Any], None]
    module: int = 0
    """The id of a module's globals, of which several functions may name a part."""


@dataclass(frozen=True, slots=True)
class Variables:
    """The scopes that were found from some roots."""

    scopes: tuple[Scope, ...]
    owners: dict[int, object]
    """The objects whose state is in these scopes, by id."""
    left_out: str
    """The first scope beyond ``_MAX_SCOPES``, if there is one."""

    @property
    def has_code(self) -> bool:
        """True if a function or strategy was found that is neither Flower's nor this package's."""
        objects = [*self.owners.values(), *filter(callable, self.values().values())]
        packages = {str(getattr(o, "__module__", "")).partition(".")[0] for o in objects}
        return not packages <= {"flwr", "flwr_gossip"}

    def values(self) -> dict[str, Any]:
        """Return the current values of the variables, by their full names."""
        return {
            f"{scope.name}.{name}" if scope.name else name: value
            for scope in self.scopes
            for name, value in scope.read().items()
            if not _is_of_run(value)
        }

    def write(self, full_name: str, value: Any) -> None:
        """Set a variable; raises ``Unstorable`` if there is no such scope any more."""
        prefix, _, name = full_name.rpartition(".")
        scope = next((s for s in self.scopes if s.name == prefix), None)
        if scope is None:
            raise Unstorable("the app no longer has it")
        scope.write(name, value)

    def has_no_state(self, value: object) -> bool:
        """Return whether a value needs no storing while its variable keeps it."""
        kind = type(value)
        if kind in (list, tuple, dict):  # a scope has only the functions among its entries
            return False
        if id(value) in self.owners or issubclass(kind, _STATELESS + _LOCKS):
            return True
        package = kind.__module__.partition(".")[0]
        is_library = package in ("builtins", "numpy", "torch")
        return package in ("typing", "dataclasses") or (
            is_library and kind.__name__ in _STATELESS_NAMES
        )


def find_variables(strategy: object | None, arguments: Mapping[str, Any]) -> Variables:
    """Return the variables that are reachable from a strategy and its ``start`` arguments."""
    scopes: dict[str, Scope] = {}
    owners: dict[int, object] = {}
    first = [Scope("", lambda: arguments, _refuse)]
    for name, root in (("strategy", strategy), (PLANNER, arguments.get(PLANNER))):
        if root is not None:
            owners[id(root)] = root
            first += _of_instance(name, root)
    waiting = deque(first)
    while waiting and len(scopes) < _MAX_SCOPES:
        scope = waiting.popleft()
        name = scope.name
        while name in scopes and not (scope.module and scope.module == scopes[name].module):
            name += "'"  # as for two closures of one function
        read = partial(_both, scopes[name].read, scope.read) if name in scopes else scope.read
        scopes[name] = replace(scope, name=name, read=read)
        for key, value in scope.read().items():
            inner = [] if id(value) in owners else _scopes_of(f"{name}.{key}".lstrip("."), value)
            if inner:
                owners[id(value)] = value
                waiting += inner
    return Variables(tuple(scopes.values()), owners, waiting[0].name if waiting else "")


def _both(*reads: Callable[[], Mapping[str, Any]]) -> dict[str, Any]:
    return {name: value for read in reads for name, value in read().items()}


def _is_of_run(value: object) -> bool:
    """Return True for a grid or an object of this package, which each run has anew."""
    kind = type(value)
    is_ours = kind.__module__.startswith("flwr_gossip.") or hasattr(kind, "records_itself")
    # These stand for the numbers of a model, which the project may keep.
    is_model = ".bridge.arrays." in kind.__module__
    is_generator = kind.__module__.endswith(".client_seeds")  # of simulated clients
    return issubclass(kind, Grid) or (is_ours and not is_model and not is_generator)


def _scopes_of(name: str, value: Any) -> list[Scope]:
    """Return the scopes that hold an object's state; none for a value or a library's object."""
    kind = type(value)
    if _is_of_run(value):
        return []
    if kind is FunctionType:
        return list(_of_function(value))
    if kind is MethodType:
        return [_fixed(name, {"self": value.__self__, "function": value.__func__})]
    if kind is BuiltinMethodType and not isinstance(value.__self__, ModuleType | None):
        return [_fixed(name, {"self": value.__self__})]  # as for history.append
    if kind in (staticmethod, classmethod):
        return [_fixed(name, {"function": value.__func__})]
    if kind is partial:
        return [_of_partial(name, value)]
    if issubclass(kind, type):
        return [_of_class(value)] if is_of_project(value) and not issubclass(value, Enum) else []
    if kind in (list, tuple, dict):  # as for callbacks, or a strategy's keyword arguments
        items = value.items() if kind is dict else enumerate(value)
        functions = {f"[{key!r}]": item for key, item in items if type(item) in _FUNCTIONS}
        return [_fixed(name, functions)] if functions else []
    if kind is Context:
        return [_fixed(name, {"state": value.state})]
    is_own = is_of_project(kind) and is_plain(value)
    if (is_own or kind is Namespace or _is_strategy(kind)) and not has_state_dict(value):
        return _of_instance(name, value)
    return []


def _is_strategy(kind: type) -> bool:
    """Return True for a strategy of either API of Flower, such as one inside a wrapper."""
    bases = kind.__mro__
    return any(b.__name__ == "Strategy" and b.__module__.startswith("flwr.") for b in bases)


def _of_instance(name: str, value: object) -> list[Scope]:
    classes = {kind.__name__: kind for kind in type(value).__mro__ if is_of_project(kind)}

    def read() -> dict[str, Any]:
        attrs = attributes_of(value)
        return {key: attrs[key] for key in attrs if key not in getattr(type(value), "_of_run", ())}

    instance_scope = Scope(name, read, partial(object.__setattr__, value))
    return [instance_scope, _fixed(f"{name}.__class__", classes)]


def _of_partial(name: str, function: Any) -> Scope:
    positions = [f"args[{index}]" for index in range(len(function.args))]

    def read() -> dict[str, Any]:
        arguments = dict(zip(positions, function.args, strict=True))
        return {"function": function.func, **arguments, **function.keywords}

    def write(key: str, value: Any) -> None:
        values = read() | {key: value}
        args = tuple(values[position] for position in positions)
        keywords = {keyword: values[keyword] for keyword in function.keywords}
        function.__setstate__((function.func, args, keywords, vars(function)))

    return Scope(name, read, write)


def _of_class(kind: type) -> Scope:
    def read() -> dict[str, Any]:
        return {
            name: value
            for name, value in vars(kind).items()
            if (type(value) is FunctionType or not name.startswith(("__", "_abc_")))
            and not type(value).__name__.endswith(("_descriptor", "_tuplegetter"))
        }

    return Scope(kind.__qualname__, read, partial(setattr, kind))


def _of_function(function: FunctionType) -> Iterator[Scope]:
    code = function.__code__
    name = function.__qualname__.replace(".<locals>", "")
    if not is_of_project(function):  # a library's decorator may have one of the project inside
        if "__wrapped__" in vars(function):
            yield _fixed(f"{name}()", {"function": vars(function)["__wrapped__"]})
        return
    cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))

    def read_cells() -> dict[str, Any]:
        contents = {}
        for variable, cell in cells.items():
            with suppress(ValueError):  # it has no value yet
                contents[variable] = cell.cell_contents
        return contents

    def write_cell(variable: str, value: Any) -> None:
        cells[variable].cell_contents = value

    yield Scope(name, read_cells, write_cell)
    yield Scope(f"{name}.__dict__", lambda: vars(function), partial(setattr, function))
    yield _of_defaults(f"{name}()", function)
    names = sorted(set(_names_in(code)))
    yield _of_module(function.__globals__, names)
    for referenced in [*map(function.__globals__.get, names), *read_cells().values()]:
        if isinstance(referenced, ModuleType) and is_of_project(referenced):
            yield _of_module(vars(referenced), names)


def _of_defaults(name: str, function: FunctionType) -> Scope:
    code, keywords = function.__code__, function.__kwdefaults__ or {}
    arguments = code.co_varnames[: code.co_argcount][::-1]

    def positional() -> dict[str, Any]:
        return dict(zip(arguments, reversed(function.__defaults__ or ()), strict=False))

    def write(key: str, value: Any) -> None:
        if key in keywords:
            keywords[key] = value
        elif key in positional():
            function.__defaults__ = tuple(reversed((positional() | {key: value}).values()))

    return Scope(name, lambda: positional() | keywords, write)


def _of_module(namespace: dict[str, Any], names: Iterable[str]) -> Scope:
    global_names = [name for name in names if not name.startswith("__")]

    def read() -> dict[str, Any]:
        return {name: namespace[name] for name in global_names if name in namespace}

    return Scope(str(namespace.get("__name__")), read, namespace.__setitem__, id(namespace))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _fixed(name: str, values: Mapping[str, Any]) -> Scope:
    """Return variables that always have the same objects, which can only change in place."""
    return Scope(name, lambda: values, _refuse)


def _refuse(name: str, value: object) -> None:
    raise Unstorable("it cannot be assigned")
