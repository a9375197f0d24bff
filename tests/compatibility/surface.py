"""The public surface of the package, as one line for each item.

Run this file to add today's lines to ``surface.txt``. It never removes one, so a function has a
line for each signature that it has had, and the calls of all of them have to keep working.
"""

from __future__ import annotations

import ast
import dis
import inspect
import re
import sys
import tomllib
from collections.abc import Iterable, Iterator
from contextlib import closing
from http.client import HTTPConnection
from importlib import import_module
from inspect import Parameter, Signature
from itertools import pairwise
from pathlib import Path
from threading import Thread
from typing import Any

from typer.main import get_command

ROOT = Path(__file__).parents[2]
RECORD = Path(__file__).with_suffix(".txt")
PACKAGE = "flwr_gossip"

PUBLIC = {
    "": "*",
    ".clients": "*",
    ".strategies": "*",
    ".strategies.decentralized": "Decentralized",
    ".strategies.results": "TrafficTotal",
    ".strategies.strategy": "Decentralized",
    ".server_free.algorithms": "Algorithm State Tensors Vector",
    ".server_free.errors": "*",
    ".server_free.files": "TemporaryFolder delete_folder",
    ".server_free.forecast": "Forecast SiteForecast",
    ".server_free.messages": "MissingModel",
    ".server_free.orders": "Loss",
    ".server_free.plans": "Plan",
    ".server_free.reachability": "Unreachable",
    ".server_free.runs": "*",
    ".server_free.schedules": "*",
    ".server_free.simulation": "*",
    ".server_free.support.offline_ray": "offline_ray_variables",
    ".server_free.theory": "*",
    ".server_free.topologies": "*",
}
"""Module -> its public names; "*" stands for ``__all__``."""

RETURNED = re.compile(
    r"(Round|Segment|Evaluation|ServerEvaluation|CrossSite|MissingModel|Simulated|End)Row"
    r"|Codec|Layout|Modes|NodeEvaluation|Pass|PrivacySpent|Search|SecureSum|StaleModel"
)
"""Classes that users get but do not import. The names of their members are public."""

FORWARDED = {"quadratics": "Problem", "objective": "_rate"}
"""``**name`` -> the private callable in the same module that gets these arguments."""

CHANGED_DEFAULTS = {("Gossip", "topology", "'ring'"): "'auto'"}
"""The two releases numbered 0.1.0 disagree, so only the later one's default can hold."""


# --- today's surface ----------------------------------------------------------------------------


def surface() -> set[str]:
    """Return the lines of the installed package."""
    from flwr_gossip.tools.cli.app import app

    return {*python_lines(), *command_lines(app), *metric_lines(), *route_lines(), *extras(ROOT)}


def public_names(path: str) -> list[str]:
    return import_module(PACKAGE + path).__all__ if PUBLIC[path] == "*" else PUBLIC[path].split()


def python_lines() -> Iterator[str]:
    for path in PUBLIC:
        module = import_module(PACKAGE + path)
        for name in public_names(path):
            if hasattr(module, name):
                yield from describe(f"{path}.{name}", getattr(module, name))
    for path, module in list(sys.modules.items()):
        for name in filter(RETURNED.fullmatch, dir(module) if path.startswith(PACKAGE) else ()):
            if (cls := getattr(module, name)).__module__ == path:
                yield from (f"returned {name}.{member}" for member in members(cls))


def describe(name: str, thing: Any) -> Iterator[str]:
    """Yield the lines of a constant, a function, or a class with its members."""
    yield from [name + text for text in signatures(thing)] or [name]
    if inspect.isclass(thing):
        for member in members(thing):
            value = getattr(thing, member, None)
            yield from describe(f"{name}.{member}", value if inspect.isroutine(value) else None)
        if issubclass(thing, Exception):
            yield from (f"{name} is a {base.__name__}" for base in thing.__mro__[1:-3])


def members(cls: type) -> set[str]:
    """Return the public members, without the methods that only a library defines."""
    names = set(getattr(cls, "__dataclass_fields__", ()))
    for base in cls.__mro__:
        if base.__module__.startswith(PACKAGE):
            names |= {*vars(base), *inspect.get_annotations(base)}
            if inspect.isfunction(init := vars(base).get("__init__")):
                # In self.a.b = ..., an attribute is loaded last, and b is not one of this class.
                steps = pairwise(dis.get_instructions(init))
                stored = (step for before, step in steps if before.opname != "LOAD_ATTR")
                names |= {step.argval for step in stored if step.opname == "STORE_ATTR"}
    special = {"__call__", "__enter__", "__getitem__", "__iter__", "__len__", "__add__"}
    return {name for name in names if not name.startswith("_") or name in special}


def signatures(thing: Any) -> list[str]:
    """Return the ways to call something, as Python without annotations."""
    if inspect.isclass(thing):
        thing = thing.__init__
    if hasattr(thing, "forms"):  # see OldFields
        current, old = thing.forms
        now = inspect.signature(current).parameters
        fields = [now[old.renamed.get(name, name)].replace(name=name) for name in old.order.split()]
        return [_text(now.values()), _text(fields)]
    if not callable(thing) or not getattr(thing, "__module__", "").startswith(PACKAGE):
        return []
    found = dict(inspect.signature(thing).parameters)
    for name in FORWARDED.keys() & found.keys():
        del found[name]
        target = getattr(inspect.getmodule(thing), FORWARDED[name])
        for one in inspect.signature(target).parameters.values():
            if isinstance(one.default, float):
                found[one.name] = one.replace(kind=Parameter.KEYWORD_ONLY)
    return [_text(found.values())]


def _text(parameters: Iterable[Parameter]) -> str:
    public = [one for one in parameters if one.name != "self" and not one.name.startswith("_")]
    text = str(Signature([one.replace(annotation=Parameter.empty) for one in public]))
    return re.sub(r"<function (\w+) at \w+>|<(factory)>", r"\1\2", text)


def command_lines(app: Any) -> Iterator[str]:
    main = get_command(app)
    for name, command in {"": main, **main.commands}.items():
        head = f"command flwr-gossip {name}".strip()
        yield head
        arguments = [one for one in command.params if one.param_type_name == "argument"]
        for one in command.params:
            if one in arguments:
                names = [f"argument {arguments.index(one) + 1}"]
            else:
                names = [o if one.is_flag else f"{o} VALUE" for o in one.opts + one.secondary_opts]
            for text in names:
                yield f"{head} {text}" + ("" if one.required else f" = {one.default}")
                if one.multiple or one.nargs < 0:
                    yield f"{head} {text} repeats"


def _get(address: str, path: str) -> tuple[int, str]:
    with closing(HTTPConnection(address, timeout=120)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def metric_lines() -> Iterator[str]:
    from flwr_gossip.server_free.peers.server.mailbox import Mailbox
    from flwr_gossip.server_free.peers.server.prometheus import PeerMetrics

    metrics = PeerMetrics(Mailbox(), "127.0.0.1:0")
    try:
        yield from scrape(metrics.start())
    finally:
        metrics.stop()


def scrape(address: str) -> Iterator[str]:
    status, text = _get(address, "/metrics")
    yield f"http peer GET /metrics {status}"
    for line in text.splitlines():
        if line.startswith("# TYPE "):
            yield f"prometheus {line.removeprefix('# TYPE ')}"
        elif "{" in line:
            yield f"prometheus {line.split()[0]}"


def route_lines() -> Iterator[str]:
    """Ask the server of ``watch --web`` for each path that its source names."""
    from flwr_gossip.tools.cli import web

    with web.serve_report(lambda: RECORD.parent / "no-run-yet", port=0) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            for path in set(re.findall(r'"(/[\w./-]*)"', inspect.getsource(web))):
                yield f"http watch GET {path} {_get(f'127.0.0.1:{server.server_port}', path)[0]}"
        finally:
            server.shutdown()


def extras(root: Path) -> list[str]:
    project = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["project"]
    return [f"extra {name}" for name in project["optional-dependencies"]]


# --- the comparison -----------------------------------------------------------------------------


def broken(recorded: set[str], today: set[str]) -> list[str]:
    """Return the recorded lines that are gone, or whose calls fail or mean something else."""
    found = []
    for line in sorted(recorded - today):
        name = line.partition("(")[0]
        now = [one for one in today if one.startswith((f"{name}(", f"{name} = "))]
        if not any(_accepts(one, line) for one in now):
            found.append(line)
    return found


def _accepts(new: str, old: str) -> bool:
    if new.startswith("command "):
        return True  # a required option has got a default
    name = old.partition("(")[0].rpartition(".")[2]
    if "(" not in old:  # a class may get a constructor, but an attribute may not become a method
        return name[0].isupper() and _accepts(new, f"{old}()")
    before = _parameters(old)
    now = _parameters(new)
    for key, (position, by_name, default) in before.items():
        if key not in now or position not in (None, now[key][0]) or by_name > now[key][1]:
            return False
        if default and now[key][2] != CHANGED_DEFAULTS.get((name, key, default), default):
            return False
    return all(now[key][2] for key in now.keys() - before.keys())


def _parameters(line: str) -> dict[str, tuple[int | None, bool, str]]:
    """Return name -> position, whether it can be given by name, and default ("" if required)."""
    args = ast.parse(f"def f{line[line.index('(') :]}: ...").body[0].args
    placed = args.posonlyargs + args.args
    defaults = [None] * (len(placed) - len(args.defaults)) + args.defaults + args.kw_defaults
    found = {}
    for i, (one, default) in enumerate(zip(placed + args.kwonlyargs, defaults, strict=True)):
        text = ast.unparse(default) if default else ""
        found[one.arg] = i if one in placed else None, one not in args.posonlyargs, text
    if args.vararg:
        found["*"] = len(placed), False, "()"
    if args.kwarg:
        found["**"] = None, True, "{}"
    return found


def read(path: Path = RECORD) -> set[str]:
    return set(path.read_text("utf-8").splitlines())


def record(today: set[str], path: Path = RECORD) -> None:
    """Add lines to the record. A surface that breaks it is refused, or it would stay for good."""
    if lost := broken(read(path), today):
        raise SystemExit(advice(lost))
    path.write_text("".join(f"{line}\n" for line in sorted(read(path) | today)), "utf-8")


def advice(lost: list[str]) -> str:
    head = "Programs rely on these items, which are gone or have changed. Add an alias in "
    return "\n".join([f"{head}server_free/compat/; do not edit {RECORD.name}.", *lost])


if __name__ == "__main__":
    record(surface())
