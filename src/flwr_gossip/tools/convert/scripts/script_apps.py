"""The part of ``flwr-gossip convert`` that writes a Flower app around a project's scripts.

Such scripts call ``start_server``, ``start_client`` or a simulation directly. This module picks the
server's and the clients' commands for the app's run config. If they are unclear, it adds a question
to the obstacles, which block the conversion.

A script's *roles* say what it starts. A *run* is a group of server and client *launches* in a
document or a *program*, such as a shell script. A *family* is one client script, or numbered ones,
one per site.
"""

from __future__ import annotations

import ast
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.shells import for_shell, keep_backslashes, split_command
from flwr_gossip.tools.convert.app_edits import app_modules, change_apps
from flwr_gossip.tools.convert.conversion import Conversion
from flwr_gossip.tools.convert.node_count import Count, minimum, settle_count
from flwr_gossip.tools.convert.obstacles import SCRIPTS, judge
from flwr_gossip.tools.convert.outside_values import warn_of_environment
from flwr_gossip.tools.convert.source.configured_code import ConfiguredCode
from flwr_gossip.tools.convert.source.modules import Module, name_in, project_files, sources
from flwr_gossip.tools.convert.source.project_code import Code
from flwr_gossip.tools.convert.source.project_settings import strategy_files

from .commands import Command, as_flags, command_of, script_settings
from .launches import Launch, LaunchGroup, find_runs
from .script_arguments import Script, read_script, script_modules
from .script_children import Parent, as_parent, warn_of_optional_children, warn_of_server_children
from .script_commands import (
    Decision,
    Read,
    client_commands,
    shown_count,
    single_command,
    stated_count,
    suggestion,
)
from .script_project import APP, plan_project
from .script_roles import (
    SIMULATIONS,
    Roles,
    at_same_port,
    families,
    find_scripts,
    fixed_ports,
    likeliest_servers,
    main_family,
    own_clients,
    with_role_switch,
)
from .shell import Invocation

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
_MAX_SERVERS = 6  # whose clients are looked at before the user has chosen one


def plan_scripts(folder: Path, server: str | None, clients: Sequence[str]) -> Conversion:
    """Return the app for the scripts in ``folder``; raise ``PlanError`` if there are none.

    ``server`` and ``clients`` are commands that the user has given in place of the inferred ones.
    """
    conversion = Conversion(folder)
    config, modules = _plan_commands(conversion, server, clients)
    if not config:
        return conversion
    file = folder / f"{APP}.py"
    if not file.exists():
        conversion.write(file, _OWN_APPS_TEXT if conversion.has_own_apps else _APP_TEXT)
    text = conversion.text(file)
    if "Scripts(" not in text or (".own_apps(" in text) != conversion.has_own_apps:
        conversion.obstacles["The app needs this file name. Rename the file."].append(file.name)
    plan_project(conversion, config, modules)
    return conversion


def plan_stored(folder: Path, config: Mapping[str, Any]) -> Conversion:
    """Return a plan for the commands in the run config of converted scripts."""
    server = f"python {config.get('server-command', '')}"
    commands = str(config.get("client-command", "")).split(" ; ")
    scratch = Conversion(folder)
    with suppress(PlanError):  # the run itself says what is wrong with a command
        _plan_commands(scratch, server, [f"python {c}" for c in commands if c])
    return scratch


@dataclass(frozen=True)
class _Project:
    """The scripts of a project, and how its own files start them."""

    folder: Path
    roles: Roles
    runs: Sequence[LaunchGroup]
    read: Read

    def name(self, path: Path) -> str:
        return name_in(self.folder, path)

    def ports(self, path: Path) -> set[str]:
        return fixed_ports(self.read(path))


@dataclass(frozen=True)
class _UserCommand:
    """A value of --server or --client. A script's name alone leaves its arguments to convert."""

    path: Path
    text: str
    call: Invocation
    is_only_name: bool
    is_module: bool  # True for `python -m`


def _plan_commands(
    conversion: Conversion, server: str | None, clients: Sequence[str]
) -> tuple[dict[str, str], list[Module]]:
    """Return the app's run config and modules, or nothing if there is no server to start."""
    folder = conversion.folder
    roles = find_scripts(folder)
    if not server and not roles:
        raise PlanError(_no_project(folder))

    @cache
    def read(path: Path) -> Script:
        script = read_script(path, folder)
        return with_role_switch(script) if roles.get(path, set()) > {"client"} else script

    def is_client(launch: Launch) -> bool:
        script_roles = roles[launch.script]
        if not script_roles > {"client"}:
            return "client" in script_roles
        command = command_of(launch, read(launch.script))
        if command and command.role:
            return command.role == "client"
        return any(re.fullmatch(r"(-*|.*=)client", word) for word in launch.call.words)

    project = _Project(folder, roles, find_runs(folder, [*roles], is_client), read)
    named_server = _user_command(server, folder) if server else None
    named_clients = [_user_command(command, folder) for command in clients]
    main = named_server.path if named_server else _choose_server(project, named_clients, conversion)
    if main is None:
        return {}, []
    script = read(main)
    if named_server and not named_server.is_only_name:
        for_server = Decision((_parsed(named_server, script),), text=named_server.text)
    else:
        launches = _server_launches(project, main, named_clients)
        for_server = single_command(script, launches, "--server")
    _report(for_server, script.name, conversion)
    settings = script_settings(for_server.commands[0], folder)
    config = {"server-command": for_server.joined}
    for_clients = Decision()
    simulations = SIMULATIONS.intersection(roles.get(main, ()))
    is_pair = bool(clients) or not simulations
    is_pair |= for_server.commands[0].role == "server"
    if is_pair:
        for_clients, entries = _plan_clients(project, for_server, named_clients, conversion)
        config |= entries
    else:
        conversion.notes[_SIDE_EFFECTS].append(script.name)
        conversion.has_own_apps = "simulation" not in simulations
    if "server-target" not in config:
        warn_of_server_children(script, conversion)
    commands = [*for_server.commands, *for_clients.commands]
    paths = [c.script.path for c in commands]
    files = [*paths, *strategy_files(settings, [main.parent, folder])]
    shows_apps = "ServerApp(" in script.text and "ClientApp(" in script.text
    if conversion.has_own_apps and not shows_apps:
        files += app_modules(sources(folder))  # the script may change sys.path to import them
    modules = script_modules(files, folder)
    code = judge(modules, conversion, settings, is_app=conversion.has_own_apps)
    configured = ConfiguredCode(code, settings)
    if conversion.has_own_apps:
        change_apps(code, conversion, script.name, script.name)
        for call in code.calls(SCRIPTS):
            conversion.warnings[_STILL_A_SERVER].append(conversion.name(code.module[call].path))
    else:
        conversion.write_code(configured)
    variables = re.findall(r"(\w+)=", f"{for_server.joined} {for_clients.joined}")
    warn_of_environment(configured, conversion, variables)
    others = [project.name(path) for path, r in roles.items() if r - {"client"} and path != main]
    if others and not server:
        advice = conversion.obstacles or conversion.notes  # an obstacle hides the notes
        text = f"This script is used; --server chooses another: {', '.join(others)}."
        advice[text].append(script.name)
    if len(for_clients.commands) > 1:
        conversion.num_nodes = len(for_clients.commands)
    else:
        counts = [for_clients.count, stated_count(for_server.commands[0])]
        stated = [count for count in counts if count]
        default = 2 if is_pair else 8  # Flower's strategies wait for two by default
        conversion.num_nodes, conversion.count_source = settle_count(configured, stated, default)
    directory = _shown_directory([_with_launch(c, project) for c in commands], folder)
    if directory is None and any(c and c.is_module for c in (named_server, *named_clients)):
        directory = "."  # the module's name starts from there
    elif directory is None:
        directory = _working_directory(paths, modules, folder)
    config["working-dir"] = directory
    return config, modules


def _plan_clients(
    project: _Project,
    for_server: Decision,
    provided: Sequence[_UserCommand],
    conversion: Conversion,
) -> tuple[Decision, dict[str, str]]:
    """Return the commands of a server's clients and their entries in the run config; add advice."""
    server = for_server.commands[0]
    main = server.script.path
    parent, decision = _decide_parent(project, for_server, provided)
    if parent:
        parent.report(conversion)
        command = decision.commands[0]
        count = parent.count(_configured(command, project.folder))
        decision = replace(decision, count=count or stated_count(command))
    else:
        min_nodes = minimum(_configured(server, project.folder))
        decision = _decide_clients(project, for_server, provided, min_nodes)
        for path in dict.fromkeys(c.script.path for c in decision.commands):
            warn_of_optional_children(project.read(path), conversion)
    used = [c.script.path for c in decision.commands] or own_clients(main, project.roles)
    locations = [project.name(path) for path in used or [main]]
    _report(decision, ", ".join(dict.fromkeys(locations)), conversion)
    conversion.warnings[_ON_SUPERNODES] += locations
    return decision, {"client-command": decision.joined, **(parent.config if parent else {})}


def _configured(command: Command, folder: Path) -> ConfiguredCode:
    """Return a script's code as this command runs it."""
    code = Code(command.script.modules, folder, is_imported=False)
    return ConfiguredCode(code, script_settings(command, folder))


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


def _report(decision: Decision, location: str, conversion: Conversion) -> None:
    if decision.question:
        conversion.obstacles[decision.question].append(location)
    elif decision.note:
        # These are the first notes, so they are always shown: a wrong command changes the results.
        conversion.notes[decision.note].append(location)


def _choose_server(
    project: _Project, clients: Sequence[_UserCommand], conversion: Conversion
) -> Path | None:
    """Return the server's script, or add an obstacle."""
    named = [client.path for client in clients]
    servers = likeliest_servers(project.roles, project.runs, named, project.ports)
    if len(servers) == 1:
        return servers[0]
    if not servers:
        text = "No script starts a server for this client. Name one with --server SCRIPT."
        conversion.obstacles[text] += map(project.name, project.roles)
        return None
    flags = "".join(f"\n  --server {for_shell(project.name(path))}" for path in servers)
    text = f"Several scripts start a server, and none is clearly the main one. Choose one:{flags}"
    others = [p for p, r in project.roles.items() if r - {"client"} and p not in servers]
    if others:
        text += f"\nLess likely: {', '.join(map(project.name, others))}."
    conversion.obstacles[text] += map(project.name, servers)
    for path in [] if clients else [*servers, *others][:_MAX_SERVERS]:
        question = _question_that_chooses(project, path)
        if question:
            text = f"For this server, give only --client, which also chooses it. {question}"
            conversion.obstacles[text].append(project.name(path))
    return None


def _question_that_chooses(project: _Project, server: Path) -> str:
    """Return the question about a server's clients, if its answer would also choose the server."""
    clients = at_same_port(server, own_clients(server, project.roles), project.ports)
    if not clients or SIMULATIONS & project.roles[server]:
        return ""
    for client in clients:
        if likeliest_servers(project.roles, project.runs, [client], project.ports) != [server]:
            return ""
    launches = _server_launches(project, server, [])
    for_server = single_command(project.read(server), launches, "--server")
    if for_server.question or _decide_parent(project, for_server, [])[0]:
        return ""
    return _decide_clients(project, for_server, [], None).question


def _server_launches(
    project: _Project, main: Path, clients: Sequence[_UserCommand]
) -> list[Launch]:
    """Return a server's launches, preferably from programs that also start several clients.

    A program, such as a shell script, has a server command that fits its clients' commands.
    """
    programs = [run for run in project.runs if run.is_program and run.clients[1:]]
    named = {client.path for client in clients}
    with_named = [run for run in programs if named & {c.script for c in run.clients}]
    launches = [s for run in with_named or programs for s in run.servers if s.script == main]
    return launches or [s for run in project.runs for s in run.servers if s.script == main]


def _decide_parent(
    project: _Project, for_server: Decision, provided: Sequence[_UserCommand]
) -> tuple[Parent | None, Decision]:
    """Return the script that starts all clients by itself, and its command; or else None."""
    server = for_server.commands[0].script
    paths = [c.path for c in provided] or own_clients(server.path, project.roles) or [server.path]
    script = project.read(paths[0])
    parent = as_parent(script, project.folder) if len(paths) == 1 else None
    if parent is None:
        return None, Decision()
    if provided and not provided[0].is_only_name:
        return parent, Decision((_parsed(provided[0], script),), text=provided[0].text)
    if script is server:
        return parent, replace(for_server, note="", question="")
    launches = [c for run in project.runs for c in run.clients if c.script == script.path]
    return parent, single_command(script, launches, "--client")


def _decide_clients(
    project: _Project,
    for_server: Decision,
    provided: Sequence[_UserCommand],
    min_nodes: Count | None,
) -> Decision:
    """Return the commands of the clients of a server, or the question about them."""
    server = for_server.commands[0]
    main = server.script.path
    if provided[1:] or (provided and not provided[0].is_only_name):
        return _as_given(project, provided)
    nearby = [provided[0].path] if provided else own_clients(main, project.roles)
    candidates = at_same_port(main, nearby, project.ports)
    if not candidates and any(inp.roles for inp in project.read(main).inputs):
        candidates = [main]
    runs = []
    for run in project.runs:
        scripts = {launch.script for launch in run.clients}
        servers = {launch.script for launch in run.servers}
        is_shown_with_main = main in servers and not provided
        is_trusted = run.is_program or scripts == {main}
        if scripts and (scripts <= set(candidates) or (is_shown_with_main and is_trusted)):
            runs.append(run)
    # The runs of other servers count only if the project shows no run of this server.
    fitting = [run for run in runs if main in [s.script for s in run.servers] or not run.servers]
    # A program for each experiment may start the same server with other arguments and clients.
    same = [run for run in fitting if run.is_program and _starts(run, server)]
    is_users_choice = bool(for_server.text)
    runs = same if same and is_users_choice else fitting or runs
    groups = families(candidates, project.folder)
    launched = {launch.script for run in runs for launch in run.clients}
    family = main_family(main, [g for g in groups if launched & set(g)] or groups)
    if len(family) == 1 and not provided and not main_family(main, groups):
        # An example that starts one client does not prove that its siblings are not sites too.
        siblings = [p for p in candidates if p.name == family[0].name and p != family[0]]
        family = [] if siblings else family
    decision = client_commands(family, runs, project.read, min_nodes)
    if not decision.commands and not decision.question:
        return Decision(question=_which_clients(project, groups))
    used = {c.script.path for c in decision.commands} or set(family)
    unused = ", ".join(project.name(path) for path in nearby if path not in used)
    if decision.question and not family:
        others = [
            Command(project.read(path)).completed() for path in candidates if path not in launched
        ]
        if others[1:]:
            text = f"If each of the other scripts is a site:\n  {as_flags('--client', others)}"
            return replace(decision, question=f"{decision.question}\n{text}")
    if unused and decision.question and family:
        return replace(decision, question=f"{decision.question}\nOther client scripts: {unused}.")
    if unused:
        return replace(decision, note=f"{decision.note} Not used: {unused}.")
    return decision


def _starts(run: LaunchGroup, server: Command) -> bool:
    """Return True if a run starts the server with the arguments of this command."""
    launches = [s for s in run.servers if s.script == server.script.path]
    commands = [command_of(launch, server.script) for launch in launches]
    return any(c and c.meaning == server.meaning for c in commands)


def _as_given(project: _Project, provided: Sequence[_UserCommand]) -> Decision:
    commands = [_parsed(c, project.read(c.path)) for c in provided]
    texts = [c.text for c in provided]
    for index, client in enumerate(provided):
        if client.is_only_name:
            commands[index] = commands[index].completed()
            texts[index] = str(commands[index])
            if commands[index].unknown:
                needs = ", ".join(commands[index].unknown)
                flag = as_flags("--client", [commands[index]])
                return Decision(question=f"The script needs {needs}. Fill in {flag}.")
    text = " ; ".join(texts)
    is_same = not provided[1:] and not re.search(r"\{(?!num-partitions)[\w+-]+\}| ; ", text)
    note = f"All nodes run the same command, `{text}`." if is_same else ""
    count = shown_count(text, project.runs, project.read) or stated_count(commands[0])
    if " ; " in text:
        count = Count(len(text.split(" ; ")), "the commands of --client")
    return Decision(tuple(commands), note, count=count, text=text)


def _which_clients(project: _Project, groups: Sequence[list[Path]]) -> str:
    """Return the question which scripts are the clients, with the candidates."""
    text = (
        f"{'Several scripts could start' if groups else 'No script starts only'} a client for this "
        'server. Name it with --client "SCRIPT ARGUMENTS", or give that flag once for each node.'
    )
    if not groups:
        others = [project.name(path) for path, r in project.roles.items() if r == {"client"}]
        if others:
            return f"{text} These seem to belong to other servers: {', '.join(others)}."
        return f"{text} If the same script starts both, give --server its arguments too."
    lines = []
    for group in groups:
        scripts = [project.read(path) for path in group]
        commands = [Command(script).completed() for script in scripts]
        lines.append(as_flags("--client", commands if group[1:] else [suggestion(scripts[0])]))
    if all(len(group) == 1 for group in groups):
        everyone = [Command(project.read(group[0])).completed() for group in groups]
        lines.append(f"or, if each script is a site: {as_flags('--client', everyone)}")
    return text + " Candidates:" + "".join(f"\n  {line}" for line in lines)


def _user_command(command: str, folder: Path) -> _UserCommand:
    """Parse a value of --server or --client, and drop the interpreter before the script."""
    path = command.replace("\\", "/")
    if os.path.isfile(folder / path):  # a path alone may have spaces without inner quotes
        command = shlex.quote(path)
    command = keep_backslashes(command)
    interpreter = r"((poetry|uv) run +)?(py(thon[\d.]*)?(\.exe)? +(-3[\d.]* +)?(-u +)?)?"
    text = re.sub(rf"^((?:\w+=\S* +)*){interpreter}", r"\1", command)
    text, num_modules = re.subn(
        r"^((?:\w+=\S* +)*)-m +([\w.]+)",
        lambda match: f"{match[1]}{match[2].replace('.', '/')}.py",
        text,
    )
    try:
        words = split_command(text.partition(" ; ")[0].partition("<<<")[0])
    except ValueError as error:
        raise PlanError(f"{command!r} is no command: {error}.") from error
    name = next((word for word in words if word.endswith(".py")), "")
    script = Path(name.replace("\\", "/"))
    if not (folder / script).is_file() or ".." in script.parts or script.anchor:
        raise PlanError(
            f"{command!r} names no script in {folder}; write its path from there, in quotes of "
            "its own if it has spaces."
        )
    text = text.replace(name, name.replace("\\", "/"))  # the app may be deployed on Linux
    index = words.index(name)
    environment = tuple(word.partition("=")[::2] for word in words[:index])
    call = Invocation(tuple(words[index + 1 :]), environment)
    is_only_name = len(split_command(command)) == 1
    return _UserCommand(folder / script, text, call, is_only_name, is_module=num_modules > 0)


def _parsed(provided: _UserCommand, script: Script) -> Command:
    command = command_of(Launch(provided.path, provided.call, "", None), script)
    return Command(script, command.arguments if command else ())


def _with_launch(command: Command, project: _Project) -> Command:
    """Fill in a missing ``launch`` from the script's other launches, if they share a directory."""
    launches = {
        launch.directory: launch
        for run in project.runs
        for launch in (*run.servers, *run.clients)
        if launch.script == command.script.path and launch.directory
    }
    if command.launch or len(launches) != 1:
        return command
    (launch,) = launches.values()
    return replace(command, launch=launch)


def _shown_directory(commands: Sequence[Command], folder: Path) -> str | None:
    """Return the working directory of the project's own commands; "" for each script's folder."""
    root = folder.resolve()
    launched = [(c.script.name, c.launch.directory) for c in commands if c.launch]
    if not commands[-1].launch or any(d is None for _, d in launched):
        return None
    directories = {d for _, d in launched if d}
    is_at_home = all((root / name).parent == directory for name, directory in launched)
    if is_at_home and len({c.script.path.parent for c in commands}) > 1:
        return ""
    directory = directories.pop()
    is_usable = not directories and directory.is_relative_to(root)
    return directory.relative_to(root).as_posix() if is_usable else None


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
    inside = [c for c in candidates if c.is_relative_to(folder)]
    best = max(inside, key=lambda c: sum((c / path).exists() for path in paths))
    return "" if best == scripts[-1].parent != common else best.relative_to(folder).as_posix()
