"""Finds the processes and threads in which a script starts several clients by itself.

These are the script's children. ``flwr-gossip convert`` writes the name of their target function
into the run config, so that each node runs only one client.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from flwr_gossip.tools.convert.conversion import Conversion
from flwr_gossip.tools.convert.node_count import length
from flwr_gossip.tools.convert.source.modules import Module, argument_of
from flwr_gossip.tools.convert.source.project_code import Code

from .script_roles import roles_of

_CHILD = re.compile(r"(.*\.)?(Process|Thread)")
_POOL = re.compile(r".*\.(submit|i?map|starmap|apply|(map|starmap|apply)_async|spawn)")
_FOR_MANY = re.compile(r"map(_async)?$|spawn$")  # these run their target for many arguments
_LOOPS = (ast.For, ast.ListComp, ast.GeneratorExp, ast.While)
_UNSUPPORTED = (
    "The script starts several clients here, in a way that convert cannot divide among the nodes. "
    "Start each with Process(target=FUNCTION) or Thread(target=FUNCTION) and one named function, "
    'or name a script for one client with --client "SCRIPT {partition-id}".'
)


@dataclass(frozen=True)
class Child:
    """A call that runs ``target`` in a process, thread or pool, and the roles that it starts."""

    module: Module
    call: ast.Call
    target: ast.expr
    roles: set[str]
    location: str

    @property
    def name(self) -> str:
        """The name of the target's function; "" unless the child is a plain process or thread."""
        is_named = isinstance(self.target, ast.Name | ast.Attribute)
        if not is_named or not _CHILD.fullmatch(ast.unparse(self.call.func)):
            return ""
        return (self.module.full_name(self.target) or ast.unparse(self.target)).rpartition(".")[2]

    @property
    def loops(self) -> list[ast.AST]:
        """The loops around the call."""
        return [n for n in self.module.enclosing(self.call) if isinstance(n, _LOOPS)]


@dataclass(frozen=True)
class Parent:
    """A script that starts all clients as its children, and perhaps the server too."""

    clients: tuple[Child, ...]
    servers: tuple[Child, ...]

    @property
    def config(self) -> dict[str, str]:
        """The entries of the run config that name the children's functions."""
        config = {"client-target": self.clients[0].name}
        if self.servers:
            config["server-target"] = self.servers[0].name
        return config

    def report(self, conversion: Conversion) -> None:
        """Add a warning on how the script is divided among the nodes, or an obstacle."""
        locations = [child.location for child in self.clients]
        names = [{c.name for c in group} for group in (self.clients, self.servers) if group]
        is_clear = all(len(group) == 1 and "" not in group for group in names)
        if not is_clear or any("server" in child.roles for child in self.clients):
            conversion.obstacles[_UNSUPPORTED] += locations
            return
        conversion.warnings[
            f"The script starts its clients itself, with {self.clients[0].name}. Each node runs "
            "the script, with its side effects, up to the client with the node's number, and then "
            "only that client. So use as many nodes as the script has clients. The server and all "
            "nodes know the random numbers that the script draws before that."
        ] += locations

    def count(self, code: Code) -> int | None:
        """Return the number of clients, if the source shows it. ``code`` has the same modules."""
        number = 0
        for child in self.clients:
            times = 1
            for loop in child.loops:
                passes = length(code, _items(loop))
                if passes is None:
                    return None
                times *= passes
            number += times
        return number


def as_parent(modules: Sequence[Module], folder: Path) -> Parent | None:
    """Return the script's children if it starts several clients, and none directly."""
    children = list(_children(modules, folder))
    clients = tuple(child for child in children if "client" in child.roles)
    targets = {node for child in clients for node in ast.walk(child.target)}
    if not _are_several(clients) or "client" in roles_of(modules, ignored=targets):
        return None
    return Parent(clients, tuple(child for child in children if child.roles == {"server"}))


def warn_of_optional_children(modules: Sequence[Module], conversion: Conversion) -> None:
    """Add a warning if a script that is taken for one client can also start several."""
    clients = [c for c in _children(modules, conversion.folder) if "client" in c.roles]
    if _are_several(clients):
        conversion.warnings[
            "The script can also start several clients by itself, but a node runs only one. Check "
            "that its command does not lead here."
        ] += [child.location for child in clients]


def warn_of_server_children(modules: Sequence[Module], conversion: Conversion) -> None:
    """Add a warning if a script may start its server in another process."""
    for child in _children(modules, conversion.folder):
        if "server" in child.roles and not ast.unparse(child.call.func).endswith("Thread"):
            conversion.warnings[
                "The script hands its server to a pool or a process, but the app can run it only "
                "in the script's own process. Call that function directly."
            ].append(child.location)


def _are_several(children: Sequence[Child]) -> bool:
    return len(children) > 1 or any(
        child.loops or _FOR_MANY.search(ast.unparse(child.call.func)) for child in children
    )


def _children(modules: Sequence[Module], folder: Path) -> Iterator[Child]:
    for module in modules:
        for call in module.calls:
            function = ast.unparse(call.func)
            target = None
            if _CHILD.fullmatch(function):
                target = argument_of(call, "target", 1)
            elif _POOL.fullmatch(function):
                target = argument_of(call, "fn", 0)
            if target:
                roles = roles_of(modules, (module, target))
                yield Child(module, call, target, roles, module.location(call, folder))


def _items(loop: ast.AST) -> ast.expr | None:
    """Return the expression that has an item for each pass of a loop."""
    match loop:
        case ast.For(iter=items) | ast.ListComp(_, [ast.comprehension(iter=items, ifs=[])]):
            return items
    return None
