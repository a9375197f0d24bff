"""The part of ``flwr-gossip convert`` that writes a Flower app around a project's scripts.

Such scripts call ``start_server``, ``start_client`` or a simulation directly. The app's run config
has their commands, which ``script_questions.py`` settles or asks for.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.shells import split_command
from flwr_gossip.tools.convert.app_edits import change_apps
from flwr_gossip.tools.convert.conversion import Conversion
from flwr_gossip.tools.convert.node_count import settle_count
from flwr_gossip.tools.convert.obstacles import SCRIPTS, judge
from flwr_gossip.tools.convert.outside_values import warn_of_environment
from flwr_gossip.tools.convert.source.modules import Module, project_files, sources

from .script_children import Parent, as_parent, warn_of_optional_children, warn_of_server_children
from .script_directory import settle_directory
from .script_inputs import inputs_of
from .script_project import APP, SECRETS, plan_project
from .script_questions import Command, parse_command, settle_commands
from .script_roles import find_scripts, roles_of, script_modules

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
_OWN_APPS_TEXT = '''\
"""Runs the apps that this project's script gives to Flower. Its command is in pyproject.toml."""

from flwr_gossip.clients import Scripts

server_app, client_app = Scripts(__file__).own_apps()

__all__ = ["client_app", "server_app"]  # `flwr run` looks for the names here
'''
_STILL_A_SERVER = (
    "start_server and start_simulation do not use the converted app, so this script still sends "
    "all models to a server if it calls them."
)
_ON_SUPERNODES = (
    "On a SuperNode, this script's process lasts for the whole run, so other runs wait for it, and "
    "the code after start_client does not run. Addresses and certificates in the scripts are not "
    "used."
)
_SIDE_EFFECTS = (
    "The number of nodes must equal the script's. With `flwr run`, each node also runs this script "
    "up to its call of Flower, including what it writes or uploads before that."
)
_SAME_DATA = (
    "All nodes run the same command, `{}`. They train on the same data, unless the script draws it "
    "at random or each machine has its own files."
)
_DEFAULTS = (
    "The server runs without arguments, so with the script's defaults. To change that, give "
    '--server "SCRIPT ARGUMENTS".'
)


def plan_scripts(folder: Path, server: str | None, clients: Sequence[str]) -> Conversion:
    """Return the app for the scripts in ``folder``; raise ``PlanError`` if there are none.

    ``server`` and ``clients`` are the commands that the user has given, if any.
    """
    roles = find_scripts(folder)
    if not server and not roles:
        raise PlanError(_no_project(folder))
    conversion = Conversion(folder)
    commands = settle_commands(conversion, roles, server, clients)
    if not commands:
        return conversion
    config = _plan_commands(conversion, commands[0], commands[1:])
    file = folder / f"{APP}.py"
    if not file.exists():
        conversion.write(file, _OWN_APPS_TEXT if conversion.has_own_apps else _APP_TEXT)
    text = conversion.text(file)
    if "Scripts(" not in text or (".own_apps(" in text) != conversion.has_own_apps:
        conversion.obstacles["The app needs this file name. Rename the file."].append(file.name)
    plan_project(conversion, config)
    return conversion


def plan_stored(folder: Path, config: Mapping[str, Any]) -> Conversion:
    """Return the changes for scripts that are converted already, whose commands stay."""
    texts = [config.get("server-command", ""), *str(config.get("client-command", "")).split(" ; ")]
    conversion = Conversion(folder)
    with suppress(PlanError, ValueError):  # the run itself says what is wrong with a command
        server, *clients = [parse_command(f"python {text}", folder) for text in texts if text]
        _plan_commands(conversion, server, clients)
    if not conversion.has_own_apps:  # such apps are checked and edited again, like any others
        conversion = Conversion(
            folder,
            num_nodes=conversion.num_nodes,
            count_source=conversion.count_source,
            code=conversion.code,
        )
    plan_project(conversion, {})
    return conversion


def _plan_commands(
    conversion: Conversion, server: Command, clients: Sequence[Command]
) -> dict[str, str]:
    """Check and edit the code that these commands run, and return the app's run config."""
    folder = conversion.folder
    name = conversion.name(server.path)
    # Scripts may share modules, and the analysis needs a single syntax tree for each.
    parse = cache(Module)
    scripts = {c.path: script_modules(c.path, folder, parse) for c in (server, *clients)}
    modules = list(dict.fromkeys(module for script in scripts.values() for module in script))
    config = {"server-command": server.text}
    for command in (server, *clients):
        # Any value may be a secret, whatever its option is called.
        words = split_command(command.text)
        if not all(re.fullmatch(r".*\.py|-[\w-]+|.*\{.*\}.*|<<<|;", word) for word in words):
            conversion.warnings[SECRETS].append(conversion.name(command.path))
    if server.is_only_name and inputs_of(scripts[server.path]):
        conversion.warnings[_DEFAULTS].append(name)
    parent = as_parent(scripts[clients[0].path], folder) if len(clients) == 1 else None
    if clients:
        config["client-command"] = " ; ".join(client.text for client in clients)
        config |= _plan_clients(conversion, clients, scripts, parent)
    else:
        conversion.notes[_SIDE_EFFECTS].append(name)
        conversion.has_own_apps = "simulation" not in roles_of(scripts[server.path])
    if "server-target" not in config:
        warn_of_server_children(scripts[server.path], conversion)

    code = judge(modules, conversion, is_app=conversion.has_own_apps)
    if conversion.has_own_apps:
        change_apps(code, conversion, name, name)
        for call in code.calls(SCRIPTS):
            conversion.warnings[_STILL_A_SERVER].append(conversion.name(code.module[call].path))
    else:
        conversion.write_code(code)
    warn_of_environment(code, conversion, re.findall(r"(\w+)=", " ".join(config.values())))

    conversion.num_nodes, conversion.count_source = settle_count(code)
    count = parent.count(code) if parent else len(config.get("client-command", "").split(" ; "))
    if count and count > 1:
        conversion.num_nodes = count
        conversion.count_source = f"The scripts start {count} clients."
    return config | {"working-dir": settle_directory(conversion, [server, *clients], scripts)}


def _plan_clients(
    conversion: Conversion,
    clients: Sequence[Command],
    scripts: Mapping[Path, Sequence[Module]],
    parent: Parent | None,
) -> dict[str, str]:
    """Add the advice on the clients' scripts, and return the names of their children, if any."""
    names = [conversion.name(client.path) for client in clients]
    conversion.warnings[_ON_SUPERNODES] += names
    if parent:
        parent.report(conversion)
        return parent.config
    for path in dict.fromkeys(client.path for client in clients):
        warn_of_optional_children(scripts[path], conversion)
    text = clients[0].text
    if len(clients) == 1 and not re.search(r"\{(?!num-partitions)[\w+-]+\}| ; ", text):
        conversion.warnings[_SAME_DATA.format(text)] += names
    return {}


def _no_project(folder: Path) -> str:
    notebooks = [p for p in project_files(folder, "*.ipynb") if b"flwr" in p.read_bytes()]
    importing = re.compile(rb"(?m)^\s*(import|from) flwr\b")
    users = [path for path, text in sources(folder).items() if importing.search(text)]
    if users and not notebooks:
        return (
            f"{folder} has no Flower project that convert can start. {users[0]} imports flwr, but "
            "no code makes a ServerApp or calls Flower's own start_server or start_simulation. If "
            "the project has a copy of such a function, import Flower's instead."
        )
    if not notebooks:
        return f"{folder} has no Flower project; give the folder of a Flower app."
    return (
        f"{notebooks[0]} is a notebook, and convert changes only .py files. Export it as a script, "
        "or write ClientApp(..., mods=[gossip_mod]) and serverless(strategy) in it yourself; see "
        "docs/convert.md."
    )
