"""Emulates a separate process for each Flower script, so that several can share one interpreter.

A :class:`Process` stores a script's global state, such as its modules, ``sys.argv``, environment
and working directory, and swaps it in while the script runs, like a context switch. It also
replaces Flower's ``start_server`` and the like, so that the apps of :mod:`.apps` can intercept the
script's call.
"""

from __future__ import annotations

import builtins
import multiprocessing
import os
import re
import signal
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from functools import cache, partial
from importlib.machinery import PathFinder
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from flwr_gossip.clients.user.withheld_errors import withholds_errors
from flwr_gossip.server_free.errors import GossipError, PlanError, causes
from flwr_gossip.server_free.flower_internals.scripts import start_functions
from flwr_gossip.server_free.support.shells import split_command

from .folders import Folders, compiled, is_own
from .randomness import GlobalGenerators

Start = Callable[..., Any]
"""Replaces ``start_server`` and the like; it gets a function's name, and then its arguments."""

_MISUSE = 2  # the exit code of argparse and click for wrong arguments
# They keep one configuration in a process, so each script imports its own copy.
_SINGLETONS = ("hydra", "hydra_plugins", "omegaconf")
# Scripts wrap sys.stdout.buffer to change its encoding. A wrapper that is freed would close it.
_streams: dict[int, Any] = {}


class _Refused(BaseException):
    """Carries an error through a script, which might otherwise swallow it or try again for good."""


@contextmanager
def refusing() -> Iterator[None]:
    """Let an error of ours in the block end the script, and be raised by :meth:`Process.run`."""
    try:
        yield
    except GossipError as error:
        raise _Refused(error) from None


class Process:
    """A script with its own modules, arguments, environment, directory, output and generators.

    The ``command`` has the form ``NAME=value script.py arguments <<< answers to input()``, with the
    script's path relative to the app. ``{env:NAME}`` in it stands for an environment variable of
    this machine. ``directory`` returns the script's working directory.
    ``replacements`` has further attributes, by owner and name, that only this script sees.
    """

    def __init__(
        self,
        folders: Folders,
        command: str,
        directory: Callable[[Path], Path],
        start: Start,
        replacements: Mapping[tuple[Any, str], Any],
    ):
        root = folders.app
        self.folders = folders
        self.generators = GlobalGenerators()
        self.command = command
        words, _, answers = command.partition("<<<")
        # Errors quote self.command, so it keeps its {env:NAME} placeholders.
        argv = [_with_environment(word) for word in split_command(words)]
        self._environment: dict[str, str] = {}
        while argv and (variable := re.fullmatch(r"(\w+)=(.*)", argv[0])):
            self._environment[variable[1]] = variable[2]
            del argv[0]
        self.script = root / (argv or [""])[0].replace("\\", "/")
        if withholds_errors():  # our errors quote it, and its arguments may be the site's secrets
            self.command = command = (argv or [""])[0]
        if not self.script.is_file():
            raise PlanError(
                f"the command {command!r} names no script in {root}. Check it in "
                "[tool.flwr.app.config], the number of nodes, and that .gitignore lets it pass."
            )
        top = self.script.parent
        while (top / "__init__.py").exists() and top != root:
            top = top.parent
        top = root if top == self.script.parent else top
        self._visible_script = folders.visible_path(self.script)
        self._main = _main_module(
            self._visible_script, ".".join(self.script.parent.relative_to(top).parts)
        )
        self._modules = {"__main__": self._main}
        self._directory = str(directory(self.script))
        self._path = [*dict.fromkeys(map(str, [self.script.parent, top, root, root / "src"]))]
        self._is_new = True
        self._attributes: dict[tuple[Any, str], Any] = {
            (sys, "argv"): [str(self._visible_script), *argv[1:]],
            (sys, "stdout"): sys.stdout,
            (sys, "stderr"): sys.stderr,
            (signal, "signal"): partial(_set_handler, signal.signal),
            **{(module, name): partial(start, name) for module, name in start_functions()},
            # set_start_method may be called only once in a process.
            (multiprocessing.context._default_context, "_actual_context"): None,
            **self.generators.replacements(),
            **replacements,
        }
        if answers:
            self._attributes[builtins, "input"] = partial(
                _answer, command, [*map(_with_environment, split_command(answers))]
            )

    def run(self) -> None:
        """Run the script as ``__main__``; the process must be :meth:`active`."""
        with self.explaining():
            try:
                exec(compiled(self.script.read_bytes(), self._visible_script), vars(self._main))
            except _Refused as refused:
                raise refused.args[0] from None
            except SystemExit as ended:
                if ended.code:
                    error = self._error_of(ended)
                    raise error from error.__cause__

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Add the remedy to an error of the script if it may come from a missing file."""
        try:
            yield
        except GossipError:
            raise
        except Exception as error:
            explained = self.folders.explained(error)
            if explained is None:
                raise
            raise explained from error

    def project_modules(self) -> dict[str, ModuleType]:
        """Return the project's modules by name; the process must be :meth:`active`."""
        return {name: sys.modules[name] for name in _project_modules(self.folders)}

    def _error_of(self, ended: SystemExit) -> Exception:
        """Return the error for a script that has exited with a code."""
        # Hydra, like many scripts, prints an exception and then exits.
        cause = ended.__context__
        if isinstance(cause, Exception) and ended.code != _MISUSE:
            return next((e for e in causes(cause) if isinstance(e, GossipError)), cause)
        error = PlanError(
            f"{self.command!r} exited with {ended.code!r}. Correct its arguments in "
            "[tool.flwr.app.config], or use fewer nodes if it has no data for this one."
        )
        if ended.code == _MISUSE:
            return error
        return self.folders.explained(ended) or error

    @contextmanager
    def active(self) -> Iterator[None]:
        """Give the interpreter the script's state for the block."""
        finders: list[Any] = [self.generators, self.folders]
        # A client's finders must come before those of a server's script that is active too.
        is_later = [f is PathFinder or isinstance(f, GlobalGenerators) for f in sys.meta_path]
        index = [*is_later, True].index(True)
        sys.meta_path[index:index] = finders
        self._swap()
        try:
            yield
        finally:
            self._swap()
            for finder in finders:
                sys.meta_path.remove(finder)

    def _swap(self) -> None:
        """Exchange the interpreter's state with the stored one."""
        for stream in (sys.stdout, sys.stderr):
            _streams[id(stream)] = stream
            with suppress(AttributeError, OSError, ValueError):  # a script may put anything there
                stream.flush()
        for (owner, name), value in self._attributes.items():
            self._attributes[owner, name] = getattr(owner, name)
            setattr(owner, name, value)
        modules = self.project_modules()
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
        self.generators.swap()


def _with_environment(word: str) -> str:
    """Replace ``{env:NAME}``, which keeps a secret out of the run config that all sites get."""

    def value(match: re.Match[str]) -> str:
        if match[1] not in os.environ:
            raise PlanError(
                f"the script's command has {match[0]}, but {match[1]} is not set on this machine. "
                "Export it before you start the simulation, the SuperLink or the SuperNode."
            )
        return os.environ[match[1]]

    return re.sub(r"(?<!\$)\{env:(\w+)\}", value, word)


def _main_module(file: Path, package: str) -> ModuleType:
    module = ModuleType("__main__")
    module.__file__ = str(file)
    module.__package__ = package or None
    return module


def _answer(command: str, answers: list[str], prompt: object = "") -> str:
    if not answers:
        shown = "..." if withholds_errors() else repr(prompt)
        raise PlanError(f"{command!r} has no answer left for input({shown}); add one.")
    return answers.pop(0)


def _set_handler(set_handler: Callable[..., Any], *arguments: Any) -> Any:
    with suppress(ValueError):  # only the main thread may, and a script often has another
        return set_handler(*arguments)


@cache
def _libraries(folders: Folders) -> set[str]:
    """Return the names of the modules that are known not to belong to the project."""
    return set()


def _project_modules(folders: Folders) -> Iterator[str]:
    libraries = _libraries(folders)
    for name in set(sys.modules) - libraries:
        # Read __dict__, since a lazy module would load itself on other attributes.
        namespace = getattr(sys.modules.get(name), "__dict__", {})
        file = str(namespace.get("__file__") or next(iter(namespace.get("__path__", ())), ""))
        if _is_of_project(file, folders) or name.partition(".")[0] in ("__main__", *_SINGLETONS):
            yield name
        else:
            libraries.add(name)


def _is_of_project(file: str, folders: Folders) -> bool:
    # A shortcut for the thousands of modules of libraries, since pathlib is slow.
    if folders.app.name not in file and folders.visible_root.name not in file:
        return False
    path = Path(file)
    return path.is_absolute() and is_own(folders.source_path(path), folders.app)


@contextmanager
def copied(function: Any) -> Iterator[Any]:
    """Return ``function`` for a block in which it works on copies of the script's variables.

    Flower's simulation sends each call a copy of the closures and of the script's globals. Without
    that, one client would go on with the optimizer or the counters of another.
    """
    memo: dict[int, Any] = {}
    seen: dict[Any, Any] = {}

    def copy(value: Any) -> Any:
        visit(value)
        with suppress(Exception):  # modules and open files are shared
            # gossip_mod puts its own observers among an app's mods, and reads them afterwards.
            if not getattr(value, "__module__", "").startswith("flwr_gossip."):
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
    inner = (_names(const) for const in code.co_consts if isinstance(const, CodeType))
    return set(code.co_names).union(*inner)
