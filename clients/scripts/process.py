"""Lets scripts that were written for a process of their own take turns in one process."""

from __future__ import annotations

import builtins
import os
import re
import shlex
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from ...server_free.errors import PlanError
from ...server_free.flower_internals import start_functions

# Module -> its functions that read, set and seed its global generator.
_GENERATORS = {
    "random": ("getstate", "setstate", "seed"),
    "numpy.random": ("get_state", "set_state", "seed"),
    "torch": ("get_rng_state", "set_rng_state", "manual_seed"),
}
# They keep one configuration in a process, so each script imports its own copy.
_SINGLETONS = ("hydra", "hydra_plugins", "omegaconf")


class Process:
    """A script with its own modules, arguments, environment, directory and random generators.

    The ``command`` has the form ``NAME=value script.py arguments <<< answers to input()``, with the
    script's path relative to ``root``. ``directory`` returns the script's working directory.
    ``start`` is called in place of Flower's ``start_*`` functions, with the function's name and its
    arguments.
    """

    def __init__(
        self, root: Path, command: str, directory: Callable[[Path], Path], start: Callable[..., Any]
    ):
        self.root = root
        self.command = command
        words, _, answers = command.partition("<<<")
        argv = shlex.split(words)
        self._environment: dict[str, str] = {}
        while argv and (variable := re.fullmatch(r"(\w+)=(.*)", argv[0])):
            self._environment[variable[1]] = variable[2]
            del argv[0]
        self.script = root / (argv or [""])[0]
        if not self.script.is_file():
            raise PlanError(
                f"the command {command!r} names no script in {root}. Check it in "
                "[tool.flwr.app.config], the number of nodes, and that .gitignore lets it pass."
            )
        top = self.script.parent
        while (top / "__init__.py").exists() and top != root:
            top = top.parent
        top = root if top == self.script.parent else top
        self._main = ModuleType("__main__")
        self._main.__file__ = str(self.script)
        self._main.__package__ = ".".join(self.script.parent.relative_to(top).parts) or None
        self._modules = {"__main__": self._main}
        self._directory = str(directory(self.script))
        self._random: dict[str, Any] = {}
        self._path = [*dict.fromkeys(map(str, [self.script.parent, top, root, root / "src"]))]
        self._is_new = True
        self._attributes: dict[tuple[Any, str], Any] = {
            (sys, "argv"): [str(self.script), *argv[1:]],
            (signal, "signal"): partial(_set_handler, signal.signal),
            **{(module, name): partial(start, name) for module, name in start_functions()},
        }
        if answers:
            left = shlex.split(answers)
            self._attributes[builtins, "input"] = lambda prompt="": left.pop(0)
        # Its generator can only be seeded and kept apart once it is imported.
        near = [*self.script.parent.glob("*.py"), *self.script.parent.glob("*/*.py")]
        if any(re.search(rb"(?m)^(import|from) torch\b", file.read_bytes()) for file in near):
            with suppress(ImportError):
                import_module("torch")

    def run(self) -> None:
        """Run the script as ``__main__``; the process must be :meth:`active`."""
        try:
            exec(compile(self.script.read_bytes(), self.script, "exec"), vars(self._main))
        except SystemExit as error:
            if error.code:
                raise PlanError(
                    f"{self.command!r} exited with {error.code!r}. Correct its arguments in "
                    "[tool.flwr.app.config], or use fewer nodes if it has no data for this one."
                ) from None

    @contextmanager
    def active(self) -> Iterator[None]:
        """Give the interpreter the script's state for the block."""
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def _swap(self) -> None:
        """Exchange the interpreter's state with the stored one."""
        for (owner, name), value in self._attributes.items():
            self._attributes[owner, name] = getattr(owner, name)
            setattr(owner, name, value)
        modules = {name: sys.modules[name] for name in _project_modules(self.root)}
        sys.modules.update(self._modules)
        for name in modules.keys() - self._modules.keys():
            del sys.modules[name]
        self._modules = modules
        path = list(sys.path)
        environment = dict(os.environ)
        if self._is_new:
            # Only add: Flower's simulation imports Ray in another thread, which extends both.
            sys.path[:0] = self._path
        else:
            sys.path[:] = self._path
            for name in environment.keys() - self._environment.keys():
                del os.environ[name]
        os.environ.update(self._environment.items() - environment.items())
        self._is_new = False
        self._path = path
        self._environment = environment
        directory = os.getcwd()
        os.chdir(self._directory)
        self._directory = directory
        for name, (read, write, _) in _generators():
            state = read()
            if name in self._random:
                write(self._random[name])
            self._random[name] = state


def _set_handler(set_handler: Callable[..., Any], *arguments: Any) -> Any:
    with suppress(ValueError):  # only the main thread may, and a script often has another
        return set_handler(*arguments)


def seed_generators(seed: int | None) -> None:
    """Seed the global random generators; with None, as in a new process."""
    for _, (_, _, seed_one) in _generators():
        seed_one(int.from_bytes(os.urandom(4)) if seed is None else seed % 2**32)


def _generators() -> Iterator[tuple[str, list[Any]]]:
    import_module("numpy.random")
    for name, functions in _GENERATORS.items():
        if name in sys.modules:
            yield name, [getattr(sys.modules[name], function) for function in functions]


@cache
def _libraries(root: Path) -> set[str]:
    """Return the names of the modules that are known not to belong to the project."""
    return set()


def _project_modules(root: Path) -> Iterator[str]:
    for name in set(sys.modules) - _libraries(root):
        found = getattr(sys.modules.get(name), "__dict__", {})  # a lazy module would load itself
        file = Path(found.get("__file__") or next(iter(found.get("__path__", ())), ""))
        is_own = file.is_relative_to(root) and "site-packages" not in file.relative_to(root).parts
        if is_own or name.partition(".")[0] in ("__main__", *_SINGLETONS):
            yield name
        else:
            _libraries(root).add(name)


@contextmanager
def copied(function: Any) -> Iterator[Any]:
    """Return ``function`` for a block in which it works on copies of the script's variables.

    ``start_simulation`` sends each call a copy of the closures and of the script's globals. Without
    that, one client would go on with the optimizer or the counters of another.
    """
    memo: dict[int, Any] = {}
    seen: dict[Any, Any] = {}

    def copy(value: Any) -> Any:
        visit(value)
        with suppress(Exception):  # modules and open files are shared
            return deepcopy(value, memo)
        return value

    def replace(key: Any, value: Any, write: Callable[[Any], None]) -> None:
        if key not in seen:
            seen[key] = value
            restore.callback(write, value)
            write(copy(value))

    def visit(value: Any) -> None:
        if id(value) in seen:
            return
        seen[id(value)] = value
        if isinstance(value, FunctionType):
            for cell in value.__closure__ or ():
                with suppress(ValueError):  # the variable has no value yet
                    replace(id(cell), cell.cell_contents, partial(setattr, cell, "cell_contents"))
            variables = value.__globals__
            if variables.get("__name__") == "__main__":
                for name in _names(value.__code__) & variables.keys():
                    replace(name, variables[name], partial(variables.__setitem__, name))
        elif isinstance(value, partial | MethodType):
            visit(value.func if isinstance(value, partial) else value.__func__)
        elif not isinstance(value, type):
            visit(type(value))
        elif value.__module__ == "__main__":
            for member in (*value.__bases__, *vars(value).values()):
                visit(member)

    with ExitStack() as restore:
        yield copy(function)


def _names(code: CodeType) -> set[str]:
    inner = (_names(one) for one in code.co_consts if isinstance(one, CodeType))
    return set(code.co_names).union(*inner)
