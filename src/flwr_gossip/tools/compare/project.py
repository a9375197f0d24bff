"""Copies a project into a scratch folder for the simulated runs (trials) of ``compare``.

The trials run in the copy, so that what they write does not reach the project. A project of scripts
is converted to a Flower app there.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from math import inf
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.runs.reader import CONFIG, METRICS
from flwr_gossip.server_free.simulation.app_folder import app_table
from flwr_gossip.server_free.support.logs import format_list, size_text
from flwr_gossip.tools.cli.network_flags import PRESETS, NetworkFlags
from flwr_gossip.tools.convert.obstacles import uses
from flwr_gossip.tools.convert.packaging.dependency import VENDORED
from flwr_gossip.tools.convert.planning import plan_conversion
from flwr_gossip.tools.convert.scripts.script_project import has_scripts

from .values import Setup

_MAX_COPIED = 1 << 30
"""The limit on copied bytes. The largest files beyond it are linked, as they are usually data."""

_INPUTS = "flwr-gossip-inputs"
_SKIPPED = {".git", "__pycache__", "node_modules", ".mypy_cache", ".ruff_cache", VENDORED}

_LIBRARY = re.compile(
    rb"^\s*(?:from|import) ((?:torch|torchvision|sklearn|scipy|pandas)\b[\w.]*)", re.MULTILINE
)
"""Libraries that are slow to import, and safe to import before a fork on Linux."""


@dataclass(frozen=True)
class ProjectCopy:
    """A copy that is a Flower app.

    Attributes
    ----------
    folder : Path
        The app's folder, which is the working directory of the trials.
    digest : str
        Changes when a file of the project or an input does.
    libraries : list of str
        Modules that the trials will probably import. This guess only saves time.
    has_added_wrapper : bool
        True if only the copy has ``serverless`` around the strategy, as scripts get it.
    notes : list of str
        What the user should know about the copy.
    """

    folder: Path
    setup: Setup
    digest: str
    libraries: list[str]
    has_added_wrapper: bool
    notes: list[str]


@dataclass(frozen=True)
class AppFlags:
    """The flags that say how the project is run."""

    nodes: int
    run_config: Sequence[str]
    node_config: Sequence[str]
    server: str | None
    clients: Sequence[str]


def copy_project(
    project: Path, scratch: Path, flags: AppFlags, network: NetworkFlags, results: Path
) -> ProjectCopy:
    """Copy a project into ``scratch``, without the folder ``results``; make scripts an app."""
    if not project.is_dir():
        raise PlanError(f"APP_DIR is {str(project)!r}, which is no folder.")
    if not any(project.glob("*.py")) and not any(project.glob("*/*.py")) and not _is_app(project):
        raise PlanError(f"{project} has no Flower app and no scripts; give the project's folder.")
    source = project.resolve()
    root = scratch / (source.name or "app")
    files = sorted(_files(source, results.resolve()))
    notes = _copy(source, files, root) + _link_siblings(source, scratch)
    folder, has_added_wrapper = root, False
    if not _is_app(root) or flags.server or flags.clients:
        folder, has_added_wrapper, note = _make_app(root, project, flags)
        notes += note
    notes += _commands(folder, flags)
    inputs = _Inputs(folder)
    setup = Setup(
        nodes=flags.nodes,
        run_config=[inputs.add(t) if t.endswith(".toml") else t for t in flags.run_config],
        node_config=list(flags.node_config),
        network={name: inputs.add(value) for name, value in asdict(network).items()},
    )
    code = [(source / file).read_bytes() for file in files if _is_code(source / file)]
    libraries = {name.decode() for text in code for name in _LIBRARY.findall(text)}
    stamps = [(str(file), *_stamp(source / file)) for file in files if not _is_code(source / file)]
    described = repr((code, stamps, inputs.contents, flags.server, flags.clients))
    digest = hashlib.sha256(described.encode()).hexdigest()
    return ProjectCopy(folder, setup, digest, sorted(libraries), has_added_wrapper, notes)


class _Inputs:
    """Copies the files that flags name into the app, so that all machines of a cluster get them."""

    def __init__(self, app: Path) -> None:
        self._app = app
        self.contents: list[bytes] = []

    def add(self, value: Any) -> Any:
        """Return the value of a flag for the trials."""
        if value == inf:
            return "inf"  # JSON has no such number
        is_file = isinstance(value, Path) or (isinstance(value, str) and value not in PRESETS)
        if not is_file or not Path(value).expanduser().is_file():
            return value
        file = Path(value).expanduser()
        name = Path(_INPUTS, str(len(self.contents)), file.name)
        (self._app / name).parent.mkdir(parents=True)
        shutil.copyfile(file, self._app / name)
        self.contents.append(hashlib.sha256(file.read_bytes()).digest())
        return name.as_posix()


def _is_app(folder: Path) -> bool:
    with suppress(PlanError):
        return "components" in app_table(folder)
    return False


def _files(source: Path, results: Path) -> Iterator[Path]:
    """Yield the project's files, links and empty folders, without environments and runs."""
    for parent, folders, names in os.walk(source):
        folder = Path(parent)
        is_left_out = "pyvenv.cfg" in names or "conda-meta" in folders or folder == results
        if folder != source and (is_left_out or {CONFIG, METRICS} <= set(names)):
            folders.clear()
            continue
        folders[:] = [name for name in folders if name not in _SKIPPED]
        links = [name for name in folders if (folder / name).is_symlink()]
        files = [name for name in names if (folder / name).is_file()]
        yield from ((folder / name).relative_to(source) for name in [*files, *links])
        if folder != source and not (names or folders):
            yield folder.relative_to(source)


def _is_code(file: Path) -> bool:
    return file.suffix == ".py" and file.is_file()


def _stamp(file: Path) -> tuple[int, int]:
    stat = file.stat()
    return stat.st_size, stat.st_mtime_ns


def _copy(source: Path, files: Sequence[Path], root: Path) -> list[str]:
    """Copy the files, and return a note if some are only linked."""
    root.mkdir()
    total = 0
    linked = []
    for file in sorted(files, key=lambda file: (source / file).stat().st_size):
        original, copy = source / file, root / file
        copy.parent.mkdir(parents=True, exist_ok=True)
        total += original.stat().st_size
        if original.is_dir() and not original.is_symlink():
            copy.mkdir()
        elif (original.is_dir() or total > _MAX_COPIED) and _link(copy, original):
            linked.append(str(file))
        elif original.is_dir():
            shutil.copytree(original, copy)
        else:
            shutil.copy(original, copy)
    if not linked:
        return []
    return [
        f"The trials run in a copy of the project, but share its linked folders and its files "
        f"beyond {size_text(_MAX_COPIED)}, which the app could change: {format_list(linked)}."
    ]


def _link_siblings(source: Path, scratch: Path) -> list[str]:
    """Let paths such as ../data lead where they do from the project; return a note if some fail."""
    missing = []
    with suppress(OSError):
        for sibling in source.parent.iterdir():
            if sibling != source and not _link(scratch / sibling.name, sibling):
                missing.append(f"../{sibling.name}")
    if not missing:
        return []
    return [
        f"The trials run in a copy of the project, which cannot link to {format_list(missing)}. If "
        "the app needs that, move it into the project, or turn on the Developer Mode of Windows."
    ]


def _link(link: Path, target: Path) -> bool:
    """Try to create a link. Most users of Windows may only link folders, with junctions."""
    try:
        link.symlink_to(target, os.path.isdir(target))
    except OSError:
        if sys.platform == "win32" and os.path.isdir(target):
            from _winapi import CreateJunction

            with suppress(OSError):
                CreateJunction(str(target), str(link))
    return os.path.lexists(link)


def _make_app(root: Path, project: Path, flags: AppFlags) -> tuple[Path, bool, list[str]]:
    """Find the only app below ``root``, or convert its scripts.

    Returns the app's folder, whether its strategy was wrapped here, and notes.
    """
    try:
        conversion = plan_conversion(root, flags.server, flags.clients)
    except PlanError as error:
        raise PlanError(str(error).replace(str(root), str(project))) from None
    folder = conversion.folder
    if _is_app(folder) and not (flags.server or flags.clients):
        return folder, False, []
    if conversion.obstacles:
        reasons = (f"{', '.join(at)}: {text}" for text, at in conversion.obstacles.items())
        text = "\n".join(reasons).replace(str(root), str(project))
        raise PlanError(f"the project cannot run without a server as it is.\n{text}")
    if conversion.is_loose:
        raise PlanError(
            f"no pyproject.toml names the app in {project}. Add one, with serverapp and clientapp "
            "in [tool.flwr.app.components]."
        )
    conversion.apply()
    is_added = not (conversion.code and uses(conversion.code, r"flwr_gossip\.strategies\..*"))
    if conversion.num_nodes in (None, flags.nodes) or flags.server or flags.clients:
        return folder, is_added, []
    return (
        folder,
        is_added,
        [
            f"The project seems to be written for {conversion.num_nodes} nodes. If the scripts "
            f"divide their data by that number, give their commands for {flags.nodes} with "
            "--server and --client."
        ],
    )


def _commands(folder: Path, flags: AppFlags) -> list[str]:
    """Return a note with the commands of scripts, unless --run-config may replace them."""
    table = app_table(folder)
    if not has_scripts(table) or flags.run_config:
        return []
    config = table.get("config", {})
    commands = [config[key] for key in ("server-command", "client-command") if config.get(key)]
    return [f"The scripts run as: {' and '.join(map(str, commands))}"]
