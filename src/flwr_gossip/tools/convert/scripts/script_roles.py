"""Finds the scripts that start a Flower server or client, and which of them belong together.

``flwr-gossip convert`` chooses the scripts to convert by these heuristics. A script's roles say
what it starts. A family is a set of numbered client scripts, one for each site.
"""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.tools.convert.source.modules import Module, argument_of, importers, sources
from flwr_gossip.tools.convert.source.project_settings import constant_text

from .launches import LaunchGroup
from .script_arguments import SITE, Input, Script, script_modules
from .shell import UNKNOWN
from .subcommands import subcommand_of

_STARTS = {
    "start_server": "server",
    "start_simulation": "simulation",
    "run_simulation": "apps",
    "start_client": "client",
    "start_numpy_client": "client",
}
SIMULATIONS = {"simulation", "apps"}
"""The roles of a script that starts its server together with its clients."""
_NUMBER = re.compile(r"[_-]?(\d+|(?<=[_-])[A-Za-z]\b|(?<=[a-z])[A-Z]\b)")
# The word before a number that counts sites, and not versions or experiments.
_NUMBERED = re.compile(rf"(?i).*({SITE})(s/)?|(.*[/_-])?[a-uw-z]")
_RETIRED = re.compile(r"(?i)_*(archived?|archives|backups?|deprecated|legacy|obsolete|old)_*")

Roles = Mapping[Path, set[str]]
"""Script -> what it starts: "server", "simulation", "apps" or "client"."""
Ports = Callable[[Path], set[str]]


def find_scripts(folder: Path) -> dict[Path, set[str]]:
    """Return the scripts that reach Flower's functions and their roles."""
    texts = sources(folder)
    starts = re.compile("|".join(_STARTS).encode())
    calling = [path for path, text in texts.items() if b"flwr" in text and starts.search(text)]
    roles_by_path, errors = {}, []
    parse = cache(Module)  # a project's scripts share most of their modules
    direct = importers(calling, texts)
    packages = [path for path in direct if path.stem == "__init__"]  # which pass names on
    for path in sorted({*calling, *direct, *importers(packages, texts)}):
        try:
            roles_by_path[path] = roles_of(script_modules([path], folder, parse))
        except PlanError as error:  # a script that cannot run may have a sibling that can
            errors.append(error)
    started = set().union(*roles_by_path.values())
    if errors and not started & SIMULATIONS and started != {"server", "client"}:
        raise errors[0]
    return {path: roles for path, roles in roles_by_path.items() if roles}


def roles_of(
    modules: Sequence[Module],
    entry: tuple[Module, ast.AST] | None = None,
    ignored: Collection[ast.AST] = (),
) -> set[str]:
    """Return what the first module starts when it runs, judged by the names that it reaches.

    With ``entry``, only that piece of a module runs. The ``ignored`` names lead nowhere.
    """
    definitions = [
        (module, node)
        for module in modules
        for node in module.nodes
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    ]
    pending: list[tuple[Module, ast.AST]] = [
        (modules[0], statement)
        for statement in modules[0].tree.body
        if not isinstance(statement, ast.FunctionDef | ast.ClassDef) or statement.decorator_list
    ]
    if entry:
        pending = [entry]
    roles, seen = set(), set()
    for module, statement in pending:  # grows meanwhile
        for node in ast.walk(statement):
            if isinstance(node, ast.Name | ast.Attribute) and node not in ignored:
                full = module.full_name(node)
                name = (full or ast.unparse(node)).rpartition(".")[2]
                if full.startswith("flwr.") and name in _STARTS:
                    roles.add(_STARTS[name])
                elif (module, name) not in seen:
                    seen.add((module, name))
                    named = [pair for pair in definitions if pair[1].name == name]
                    pending += [pair for pair in named if pair[0] is module and not full] or named
    return roles


def with_role_switch(script: Script) -> Script:
    """Mark the input by which a script decides whether it starts the server or a client."""
    inputs = []
    for inp in script.inputs:
        started: dict[str, set[str]] = {}
        for value, code in _branches(inp, script.modules[0]):
            for node in code:
                node_roles = roles_of(script.modules, (script.modules[0], node))
                started.setdefault(value, set()).update(node_roles)
        else_roles = started.pop("", set())
        started |= {str(value): else_roles for value in inp.choices if str(value) not in started}
        roles = {value: min(r) for value, r in started.items() if len(r) == 1}
        if any(value == role != "simulation" for value, role in roles.items()):
            roles |= {
                role: role
                for role in ("server", "client")
                if not (inp.choices or role in roles.values())
            }
        elif len(else_roles) == 1 and else_roles.isdisjoint(roles.values()):
            roles[UNKNOWN if inp.default in (None, *roles) else str(inp.default)] = min(else_roles)
        # An input may also choose only among clients, or among servers.
        is_switch = set(roles.values()) > {"client"}
        inputs.append(replace(inp, roles=tuple(roles.items())) if is_switch else inp)
    return replace(script, inputs=tuple(inputs))


def _branches(inp: Input, module: Module) -> Iterator[tuple[str, Sequence[ast.AST]]]:
    """Yield values of an input with the code that they lead to; "" stands for all other values."""

    def reads(node: ast.expr) -> bool:
        text = re.sub(r"\.(lower|strip)\(\)", "", ast.unparse(node))
        return bool({inp.name, inp.variable} & {text, text.rpartition(".")[2]})

    for node in module.nodes:
        match node:
            case ast.If(ast.Compare(left, [ast.Eq()], [ast.Constant(str(value))])) if reads(left):
                yield value, node.body
                yield "", [other for other in node.orelse if not isinstance(other, ast.If)]
            case ast.Match(subject, cases) if reads(subject):
                for case in cases:
                    yield ast.unparse(case.pattern).strip("'_"), case.body
            case ast.FunctionDef() | ast.Call(ast.Attribute(attr="set_defaults")) if (
                inp.is_subcommand
            ):
                if (name := subcommand_of(node, module)) in inp.choices:
                    yield name, node.keywords if isinstance(node, ast.Call) else node.body


def likeliest_servers(
    roles: Roles, runs: Sequence[LaunchGroup], clients: Sequence[Path], ports: Ports
) -> list[Path]:
    """Return the project's main server, or several that are equally likely.

    ``clients`` are the scripts that the user has named.
    """
    launched = {launch.script for run in runs for launch in run.servers}
    with_clients = {launch.script for run in runs for launch in run.servers if run.clients}
    # Shell scripts get run, so they are less often out of date than documents.
    programs = [run for run in runs if run.is_program and run.clients]
    in_programs = {launch.script for run in programs for launch in run.servers}

    with_named = {
        launch.script
        for run in programs
        if any(client.script in clients for client in run.clients)
        for launch in run.servers
    }
    wanted_ports = {port for client in clients for port in ports(client)}

    def rank(path: Path) -> list[int]:
        script_roles = roles[path]
        is_shown = path in with_clients
        return [
            bool(clients) and "server" in script_roles,
            path in with_named,
            sum(_nearness(path, client) for client in clients),
            bool(wanted_ports and wanted_ports & ports(path)),
            -sum(bool(_RETIRED.fullmatch(name)) for name in path.parts),
            # A script with both roles may be a mere launcher of the other scripts.
            is_shown or not script_roles >= {"server", "client"},
            is_shown or bool(script_roles & SIMULATIONS or own_clients(path, roles)),
            path in in_programs,
            path in launched,
            -len(path.parts),
            "apps" in script_roles,
            {"main": 2, "server": 1}.get(path.stem.lower(), 0),
            roles.get(_twin(path)) == {"client"},
        ]

    return _best([path for path, r in roles.items() if r - {"client"}], rank)


def own_clients(server: Path, roles: Roles) -> list[Path]:
    """Return the clients nearest to a server, except the clients of other servers."""
    servers = [path for path, r in roles.items() if "server" in r and "client" not in r]
    clients = [
        path
        for path, r in roles.items()
        if r == {"client"}
        and all(_nearness(path, other) <= _nearness(path, server) for other in servers)
    ]
    clients = _best(clients, lambda path: (_nearness(path, server), path.parent == server.parent))
    taken = {_twin(other) for other in servers if other != server}
    return [path for path in clients if path not in taken] or clients


def fixed_ports(script: Script) -> set[str]:
    """Return the ports that a script's own calls of Flower spell out."""
    module = script.modules[0]
    calls = [c for c in module.calls if module.full_name(c.func).split(".")[-1] in _STARTS]
    addresses = [constant_text(argument_of(call, "server_address", 0)) for call in calls]
    return {address.rpartition(":")[2] for address in addresses if ":" in address}


def at_same_port(server: Path, clients: Sequence[Path], ports: Ports) -> list[Path]:
    """Leave out the clients that connect to another port, if some connect to the server's."""
    if not any(ports(client) & ports(server) for client in clients):
        return list(clients)
    return [c for c in clients if not ports(c) or ports(c) & ports(server)]


def families(clients: Sequence[Path], folder: Path) -> list[list[Path]]:
    """Group the scripts whose paths differ only in the number of a site."""
    groups: dict[str, list[Path]] = {}
    for path in sorted(clients, key=lambda path: (len(str(path)), path)):
        name = path.relative_to(folder).as_posix()
        groups.setdefault(_NUMBER.sub("", name), []).append(path)
    checked = []
    for group in groups.values():
        names = [path.relative_to(folder).as_posix() for path in group]
        checked += [group] if _counts_sites(names) else [[path] for path in group]
    return checked


def main_family(server: Path, groups: Sequence[list[Path]]) -> list[Path]:
    """Return the only family, or the family that is named after the server; else []."""
    if len(groups) == 1:
        return groups[0]
    for stem in (_twin(server).stem, "client"):
        # Next to client.py, client2.py may be a second site or a second attempt.
        named = [g for g in groups if stem in (g[0].stem, _NUMBER.sub("", g[0].stem))]
        if len(named) == 1:
            return named[0]
    return []


def _best(paths: Sequence[Path], rank: Callable[[Path], Sequence[int]]) -> list[Path]:
    ranks = {path: tuple(rank(path)) for path in paths}
    highest = max(ranks.values(), default=())
    return [path for path in paths if ranks[path] == highest]


def _counts_sites(names: Sequence[str]) -> bool:
    """Return True if each number in these paths is the same in all, or identifies a site."""
    numbers = [list(_NUMBER.finditer(name)) for name in names]
    if len(set(map(len, numbers))) > 1:
        return False
    varying = [col for col in zip(*numbers, strict=True) if len({n[1] for n in col}) > 1]
    is_unique = all(len({number[1] for number in col}) == len(names) for col in varying)
    return is_unique and all(_NUMBERED.fullmatch(names[0][: col[0].start()]) for col in varying)


def _twin(server: Path) -> Path:
    """Return the path of the client script that is named after a server script."""
    return server.with_name(server.name.replace("server", "client").replace("Server", "Client"))


def _nearness(first: Path, second: Path) -> int:
    return len(Path(os.path.commonpath([first.parent, second.parent])).parts)
