"""Plans the edits with which ``flwr-gossip convert`` makes a Flower project decentralized.

The project is parsed, never imported. The changes are small edits of its text, so that formatting
and comments stay as they are.

``app_edits.py`` has the changes to a ServerApp and a ClientApp, and ``choice.py`` those for
``--strategy``. A project that scripts start also gets an app around them (``scripts/``).

- If the components in pyproject.toml do not exist, it converts the scripts that start a server, or
  else the project's only ServerApp and ClientApp.
- If pyproject.toml lies inside the package that its components import, it stops and says where to
  move the file.
- If the project has its own copy of the package ``flwr``, it stops, since the app would not use the
  copy's changes.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import tomlkit

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.support.shells import for_shell

from .app_edits import change_apps
from .choice import choose
from .components import component_files, defined_apps, is_stale, settle_components, why_stale
from .conversion import Conversion
from .node_count import settle_count
from .obstacles import judge
from .outside_values import settle_node_config, warn_of_environment
from .packaging.bundle import include_only_code
from .packaging.dependency import table_at, table_in
from .scripts.script_apps import plan_scripts, plan_stored
from .scripts.script_project import APP
from .scripts.script_roles import find_scripts
from .source.modules import importers, project_files, read_modules, sources

_IN_SRC = (
    "`flwr run` does not look in src/, and does not install the app itself. Install the app on "
    "each machine, or move its package next to pyproject.toml. `simulate` needs neither."
)
_NOT_STARTED = (
    "No pyproject.toml names this app. Run it as before, with flwr-gossip installed. For "
    "`simulate`, write a script that calls run_simulation, and convert again."
)
_STANDALONE = (
    "Scripts that belong to no app also start a server. To convert those instead, give {}."
)
_INSTEAD = (
    "The project also has scripts that start a server. To convert those instead, give {}. They "
    "then replace the components in [tool.flwr.app]."
)
_TOO_FEW = (
    "Secure aggregation does not support {} nodes, since the sum would reveal each node's update. "
    "Divide the data for three or more."
)


def plan_conversion(
    folder: Path,
    server: str | None = None,
    clients: Sequence[str] = (),
    strategy: str | None = None,
) -> Conversion:
    """Return the changes for the project at or below ``folder`` without making them.

    ``strategy`` is "serverless", "Gossip" or "Teleportation". By default a converted project keeps
    its strategy, and other projects get "serverless".
    """
    conversion = _plan_project(folder, server, clients)
    if not conversion.obstacles:
        choose(conversion, strategy)
    count = conversion.num_nodes
    if conversion.is_secure and count and count < SMALLEST_GROUP:
        conversion.warnings[_TOO_FEW.format(count)].append("number of nodes")
        conversion.num_nodes = SMALLEST_GROUP
    return conversion


def _plan_project(folder: Path, server: str | None, clients: Sequence[str]) -> Conversion:
    file = folder / "pyproject.toml"
    if not _app_table(file):
        files = [f for f in project_files(folder, file.name) if b"flwr" in f.read_bytes()]
        apps = [f for f in files if _app_table(f)]
        if not apps:
            # Many scripts also define an app, but start their strategy without it. Changing only
            # that app would leave their run as it was.
            is_script = server or clients or _server_scripts(folder)
            loose = None if is_script else _plan_loose_apps(folder)
            return loose or plan_scripts(folder, server, clients)
        return _plan_below(folder, apps, server, clients)
    return _plan_stated(file, server, clients)


def _plan_below(
    folder: Path, apps: Sequence[Path], server: str | None, clients: Sequence[str]
) -> Conversion:
    """Return the changes for the only app below ``folder``, or for scripts outside the apps."""
    scripts = _server_scripts(folder)
    standalone = [s for s in scripts if not any(s.is_relative_to(app.parent) for app in apps)]
    if standalone and (server or clients):
        return plan_scripts(folder, server, clients)
    offer = _offer(_STANDALONE, standalone, folder)
    if len(apps) > 1:
        names = ", ".join(for_shell(str(app.parent)) for app in apps)
        text = f"{folder} has {len(apps)} apps; give the folder of one: {names}"
        raise PlanError(f"{text}. {offer}" if offer else text)
    conversion = _plan_stated(apps[0], server, clients)
    if offer:
        advice = conversion.obstacles or conversion.notes  # an obstacle hides the notes
        advice[offer].append(str(folder))
    return conversion


def _offer(text: str, scripts: Sequence[Path], folder: Path) -> str:
    """Return a text with the flags that choose these scripts; "" if there are none."""
    names = [for_shell(path.relative_to(folder).as_posix()) for path in scripts]
    return text.format(" or ".join(f"--server {name}" for name in names)) if names else ""


def _plan_stated(file: Path, server: str | None, clients: Sequence[str]) -> Conversion:
    """Return the changes for the project whose pyproject.toml has an app."""
    app = _app_table(file)
    components = app.get("components") or {}
    if components.get("serverapp") == f"{APP}:server_app":
        if server or clients:
            return plan_scripts(file.parent, server, clients)
        config = app.get("config")
        return plan_stored(file.parent, config if isinstance(config, dict) else {})
    if not is_stale(file.parent, components.get("serverapp")):
        return _plan_app_or_scripts(file, components, server, clients)
    stale = f"`flwr run` cannot start this app: {why_stale(file.parent, components, 'serverapp')}"
    if server or clients or _server_scripts(file.parent):
        conversion = plan_scripts(file.parent, server, clients)
        advice = f"{stale} So the project's scripts become the app."
        for reference in defined_apps(file.parent, "ServerApp")[:1]:
            advice += f' To convert {reference} instead, first write serverapp = "{reference}".'
        conversion.warnings[advice].append(file.name)
        return conversion
    modules = component_files(file.parent, components.get("serverapp"))
    loose = None
    if modules or not defined_apps(file.parent, "ServerApp"):  # a function may make the app
        loose = _plan_loose_apps(file.parent, excluded=modules[0] if modules else None)
    if loose:
        loose.warnings[stale].append(file.name)
    return loose or _plan_app(file, components)


def _plan_app_or_scripts(
    file: Path, components: dict[str, Any], server: str | None, clients: Sequence[str]
) -> Conversion:
    """Return the changes for an app. If it is refused, a flag may put scripts in its place."""
    conversion = _plan_app(file, components)
    if conversion.is_secure and conversion.obstacles:
        return conversion  # scripts in its place would run without secure aggregation
    if server or clients:
        if not conversion.obstacles:
            raise PlanError(f"--server and --client are for scripts, but {file} has an app.")
        conversion = plan_scripts(file.parent, server, clients)
        former = " and ".join(map(str, components.values()))
        conversion.warnings[f"The scripts replace {former} as the app."].append(file.name)
    elif conversion.obstacles:
        offer = _offer(_INSTEAD, _server_scripts(file.parent), file.parent)
        if offer:
            conversion.obstacles[offer].append(file.name)
    return conversion


def _plan_app(file: Path, declared: dict[str, Any]) -> Conversion:
    """Return the changes for the app whose components a pyproject.toml states."""
    folder = file.parent
    conversion = Conversion(folder)
    components = settle_components(file, declared)
    document: Any = tomlkit.parse(read_text(file))
    paths = []
    for key, reference in components.items():
        if reference != declared.get(key):
            table_at(document, "tool", "flwr", "app", "components")[key] = reference
            advice = (
                f"{why_stale(folder, declared, key)} {reference} is the only one, so it is used."
            )
            conversion.warnings[advice].append(file.name)
        elif is_stale(folder, reference):
            advice = f"`flwr run` cannot start this app: {why_stale(folder, declared, key)}"
            conversion.warnings[advice].append(file.name)
        files = component_files(folder, reference)
        paths += files
        if files[0].is_relative_to(folder / "src") and not reference.startswith("src."):
            conversion.warnings[_IN_SRC].append(reference)
    modules = read_modules(paths, (folder, folder / "src"))
    code = judge(modules, conversion, is_imported=True, is_app=True)
    warn_of_environment(code, conversion)
    conversion.node_configs = settle_node_config(code, conversion)
    conversion.num_nodes, conversion.count_source = settle_count(code)
    change_apps(code, conversion, components["serverapp"], components["clientapp"])
    include_only_code(document)
    conversion.write_project(tomlkit.dumps(document))
    return conversion


def _app_table(file: Path) -> Any:
    """Return [tool.flwr.app] of a pyproject.toml; it is empty if the file declares no app."""
    try:
        content = tomllib.loads(read_text(file)) if file.exists() else {}
    except tomllib.TOMLDecodeError as error:
        raise PlanError(f"{file} is not TOML: {error}") from error
    app = table_in(content, "tool", "flwr", "app")
    # Before scripts are converted, the file may have only the answer on their working directory.
    return {} if set(app) == {"config"} and "working-dir" in table_in(app, "config") else app


def _server_scripts(folder: Path) -> list[Path]:
    with suppress(PlanError):  # a script with a syntax error starts nothing
        return [path for path, roles in find_scripts(folder).items() if roles - {"client"}]
    return []


def _plan_loose_apps(folder: Path, excluded: Path | None = None) -> Conversion | None:
    """Return the changes for "loose" apps, which neither a pyproject.toml nor a script starts."""
    texts = sources(folder)
    makes_app = re.compile(rb"(Server|Client)App\(")
    paths = [path for path, text in texts.items() if makes_app.search(text) and b"flwr" in text]
    if not any(b"ServerApp(" in texts[path] for path in paths):
        return None
    roots = (folder, folder / "src")
    modules = {module.path: module for module in read_modules(paths, roots)}
    if not any(
        module.makes_app(module.tree) for path, module in modules.items() if path != excluded
    ):
        return None
    # The scripts that import an app may pass it the strategy.
    for path in importers(paths, texts):
        with suppress(PlanError):  # a script that cannot run chooses nothing
            modules = {module.path: module for module in read_modules([path], roots)} | modules
    conversion = Conversion(folder, is_loose=True)
    code = judge(list(modules.values()), conversion, is_app=True)
    change_apps(code, conversion, ".", ".")
    conversion.notes[_NOT_STARTED] += map(conversion.name, paths)
    return conversion
