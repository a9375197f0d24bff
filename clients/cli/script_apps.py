"""The part of ``flwr-gossip convert`` that writes an app around a project's scripts."""

from __future__ import annotations

import ast
import os
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from ...server_free.errors import PlanError
from ...server_free.files import read_text
from .conversion import Conversion
from .modules import Module, importers, project_files, read_modules
from .script_arguments import infer_commands
from .script_project import APP, plan_project
from .verdict import judge

_APP_TEXT = '''\
"""Runs this project's scripts as a Flower app. Their commands are in pyproject.toml."""

from flwr_gossip.clients import Scripts, gossip_mod
from flwr_gossip.strategies import serverless


def wrap(strategy):
    return serverless(strategy)  # `return strategy` gives the run with a server


scripts = Scripts(__file__)
server_app = scripts.server_app(wrap)
client_app = scripts.client_app(mods=[gossip_mod])
'''
_STARTS = {
    "start_server": "server",
    "start_simulation": "simulation",
    "start_client": "client",
    "start_numpy_client": "client",
}
_USUAL_NAMES = ("server", "main", "client")
_NUMBER = r"[_-]?(\d+|(?<=[_-])[A-Za-z]\b|(?<=[a-z])[A-Z]\b)"

_RESTARTS = (
    "`flwr-gossip simulate` keeps each client for the whole run. With `flwr run`, a node runs this "
    "script again in each new process (on a SuperNode, for each message), so the client loses what "
    "it keeps between rounds, such as an optimizer's state. Addresses and certificates in the "
    "scripts are not used."
)
_SIDE_EFFECTS = (
    "The number of nodes must equal num_clients. With `flwr run`, each node also runs this script "
    "up to start_simulation, including what it writes or uploads before that."
)


def plan_scripts(folder: Path, server: str | None, clients: Sequence[str]) -> Conversion:
    """Return the app for the scripts in ``folder``; raise ``PlanError`` if there are none.

    ``server`` and ``clients`` are commands that the user has given in place of the inferred ones.
    """
    conversion = Conversion(folder)
    scripts = _find_scripts(folder)
    servers = [path for path, roles in scripts.items() if roles - {"client"}]
    if not server and not servers:
        if not scripts:
            raise PlanError(f"{folder} has no Flower project; give the folder of a Flower app.")
        text = "No script starts a server for this client. Name one with --server SCRIPT."
        conversion.obstacles[text] += [_name(path, folder) for path in scripts]
        return conversion
    main = _script_of(server, folder) if server else servers[0]
    place = _name(main, folder)
    config = {"server-command": " ".join(_commands(main, server, "--server", conversion))}
    paths = [_script_of(command, folder) for command in clients]
    is_pair = bool(clients) or "simulation" not in scripts.get(main, ())
    if is_pair:
        paths = paths or _clients_of(main, scripts, conversion)
        commands = [
            command
            for path, given in zip(paths, clients or [""] * len(paths), strict=True)
            for command in _commands(path, given, "--client", conversion, is_alone=not paths[1:])
        ]
        config["client-command"] = " ; ".join(commands)
        conversion.notes[_RESTARTS] += dict.fromkeys(_name(path, folder) for path in paths)
    else:
        commands = []
        conversion.notes[_SIDE_EFFECTS].append(place)
    modules = _modules([main, *paths], folder)
    on_server = _modules([main], folder)
    judge(modules, conversion)
    if not server and servers[1:]:
        others = ", ".join(_name(path, folder) for path in servers[1:])
        advice = conversion.obstacles or conversion.notes  # an obstacle hides the notes
        advice[f"This script is used; --server chooses another: {others}."].append(place)
    conversion.num_nodes = len(commands) if commands[1:] else _num_nodes(on_server)
    if is_pair and not conversion.num_nodes:
        conversion.num_nodes = 2  # what Flower's strategies wait for by default
    config["working-dir"] = _working_directory([main, *paths], modules, folder)
    file = folder / f"{APP}.py"
    if file.exists() and "Scripts(" not in read_text(file):
        conversion.obstacles["The app needs this file name. Rename the file."].append(file.name)
    elif not file.exists():
        conversion.write(file, _APP_TEXT)
    plan_project(conversion, config, modules)
    return conversion


def _name(path: Path, folder: Path) -> str:
    return path.relative_to(folder).as_posix()


def _modules(scripts: Sequence[Path], folder: Path) -> list[Module]:
    parents = [one for path in scripts for one in path.parents if one.is_relative_to(folder)]
    return read_modules(list(scripts), [*dict.fromkeys(parents), folder / "src"])


def _find_scripts(folder: Path) -> dict[Path, set[str]]:
    """Return the scripts that reach Flower's functions and their roles, the likeliest first."""
    texts = {path: path.read_bytes() for path in project_files(folder, "*.py")}
    starts = re.compile("|".join(_STARTS).encode())
    calling = [path for path, text in texts.items() if b"flwr" in text and starts.search(text)]
    found, errors = {}, []
    for path in sorted({*calling, *importers(calling, texts)}):
        try:
            found[path] = _roles(_modules([path], folder))
        except PlanError as error:  # a script that cannot run may have a sibling that can
            errors.append(error)
    if errors and not any(roles - {"client"} for roles in found.values()):
        raise errors[0]
    order = sorted(found, key=lambda p: (len(p.parts), p.stem.lower() not in _USUAL_NAMES, p))
    order.sort(key=lambda path: found[path] >= {"server", "client"})  # launchers of both come last
    return {path: found[path] for path in order if found[path]}


def _roles(modules: Sequence[Module]) -> set[str]:
    """Return what the first module starts when it runs, judged by the names that it reaches."""
    definitions = [
        (module, node)
        for module in modules
        for node in module.nodes
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
    ]
    waiting = [
        (modules[0], statement)
        for statement in ast.parse(modules[0].text).body
        if not isinstance(statement, ast.FunctionDef | ast.ClassDef) or statement.decorator_list
    ]
    roles, seen = set(), set()
    for module, statement in waiting:  # grows meanwhile
        for node in ast.walk(statement):
            if isinstance(node, ast.Name | ast.Attribute):
                full = module.full_name(node)
                name = (full or ast.unparse(node)).rpartition(".")[2]
                if full.startswith("flwr.") and name in _STARTS:
                    roles.add(_STARTS[name])
                elif (module, name) not in seen:
                    seen.add((module, name))
                    named = [pair for pair in definitions if pair[1].name == name]
                    waiting += [pair for pair in named if pair[0] is module and not full] or named
    return roles


def _clients_of(main: Path, scripts: dict[Path, set[str]], conversion: Conversion) -> list[Path]:
    """Return the one script that all nodes run, or a script for each."""

    def nearness(path: Path) -> int:
        return len(Path(os.path.commonpath([main.parent, path.parent])).parts)

    folder = conversion.folder
    found = [path for path, roles in scripts.items() if roles == {"client"}]
    found = [path for path in found if nearness(path) == max(map(nearness, found))]
    found = [path for path in found if path.parent == main.parent] or found
    twins = {path: path.with_name(path.name.replace("server", "client")) for path in scripts}
    found = [
        p for p in found if all(twin != p or s in (main, p) for s, twin in twins.items())
    ] or found
    families: dict[str, list[Path]] = {}
    for path in sorted(found, key=lambda path: (len(str(path)), path)):
        families.setdefault(re.sub(_NUMBER, "", _name(path, folder)), []).append(path)
    named = [one for one in families.values() if twins.get(main) in one or one[0].stem == "client"]
    if len(families) == 1 or named:
        chosen = (named or [*families.values()])[0]
        if others := ", ".join(_name(path, folder) for path in found if path not in chosen):
            conversion.notes[f"Not used, unless --client names them: {others}."].append("clients")
        return chosen
    text = (
        f"{'Several scripts could start' if found else 'No script starts only'} a client for this "
        'server. Name it with --client "SCRIPT ARGUMENTS", or give that flag once for each node. '
        "If the same script starts both, give --server its arguments too."
    )
    conversion.obstacles[text] += [_name(path, folder) for path in (main, *found)]
    return []


def _script_of(command: str, folder: Path) -> Path:
    name = next((word for word in shlex.split(command) if word.endswith(".py")), "")
    if not (folder / name).is_file() or ".." in Path(name).parts or Path(name).is_absolute():
        raise PlanError(f"{command!r} names no script in {folder}; write its path from there.")
    return folder / name


def _commands(
    path: Path, given: str | None, flag: str, conversion: Conversion, is_alone: bool = False
) -> list[str]:
    """Return the commands for a script. If the user has given only its name, they are inferred."""
    if given and shlex.split(given)[1:]:
        return [re.sub(r"^python3? ", "", given)]
    place = _name(path, conversion.folder)
    modules = _modules([path], conversion.folder)
    commands, reason, unknown = infer_commands(place, modules, is_client=is_alone)
    if unknown:
        hint = " {partition-id} stands for a node's number, from 0." if flag == "--client" else ""
        text = f'The script needs {", ".join(unknown)}. Fill in {flag} "{commands[0]}".{hint}'
        conversion.obstacles[text].append(place)
    elif flag == "--client":
        who = "Each node runs" if is_alone else "One node runs"
        text = f"{who} `{' ; '.join(commands)}`{reason and ': '}{reason}. --client changes that."
        conversion.notes[text].append(place)
    return commands


def _num_nodes(modules: Sequence[Module]) -> int | None:
    """Return the number of clients that the server expects, if it is a constant."""
    nodes = [node for module in modules for node in module.nodes]
    values = {ast.unparse(n.targets[0]): n.value for n in nodes if isinstance(n, ast.Assign)}
    for name in ("num_clients", "min_available_clients"):
        for node in nodes:
            if isinstance(node, ast.keyword) and node.arg == name:
                with suppress(ValueError):
                    return int(ast.unparse(values.get(ast.unparse(node.value), node.value)))
    return None


def _working_directory(scripts: list[Path], modules: Sequence[Module], folder: Path) -> str:
    """Return the folder in which most of the code's relative paths exist; "" for each script's."""
    constants = (n.value for module in modules for n in module.nodes if isinstance(n, ast.Constant))
    paths = {
        text.rpartition("/")[0].rstrip(".") or text
        for text in constants
        if isinstance(text, str) and re.fullmatch(r"[\w.][\w./-]{2,99}", text)
    }
    common = Path(os.path.commonpath([script.parent for script in scripts]))
    candidates = [common, scripts[-1].parent, *common.parents]
    inside = [one for one in candidates if one.is_relative_to(folder)]
    best = max(inside, key=lambda one: sum((one / path).exists() for path in paths))
    return "" if best == scripts[-1].parent != common else _name(best, folder)
