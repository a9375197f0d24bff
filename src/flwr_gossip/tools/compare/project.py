"""Copies a project into a scratch folder for the simulated runs (trials) of ``compare``.

The trials run in the copy, so that what they write does not reach the project. A project of scripts
is converted to a Flower app there.
"""

from __future__ import annotations

import hashlib
import re
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from math import inf
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.runs.ignore_files import GITIGNORE
from flwr_gossip.server_free.simulation.app_folder import app_table
from flwr_gossip.server_free.support.versions import flower_version, plugin_version
from flwr_gossip.tools.cli.network_flags import PRESETS, NetworkFlags
from flwr_gossip.tools.convert.obstacles import uses
from flwr_gossip.tools.convert.planning import plan_conversion

from .copying import copy_with_surroundings, files_of, place_of
from .values import REPORT, Setup

_INPUTS = "flwr-gossip-inputs"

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
    stamps : dict of str to str
        Texts that change with the project's files and the flags, by their names.
    libraries : list of str
        Modules that the trials will probably import. This guess only saves time.
    has_added_wrapper : bool
        True if only the copy has ``serverless`` around the strategy, as scripts get it.
    notes : list of str
        What the user should know about the copy.
    """

    folder: Path
    setup: Setup
    stamps: dict[str, str]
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
    source, scratch, results = project.resolve(), scratch.resolve(), results.resolve()
    root = place_of(source, scratch)
    files = sorted(files_of(source, [results, scratch]))
    # First, or a file that changes meanwhile would get the runs of its old content.
    stamps = _stamps_of(source, files)
    copy_with_surroundings(source, files, scratch, results)
    notes: list[str] = []
    folder, has_added_wrapper = root, False
    if not _is_app(root) or flags.server or flags.clients:
        folder, has_added_wrapper, notes = _make_app(root, project, flags)
    inputs = _Inputs(folder)
    setup = Setup(
        nodes=flags.nodes,
        run_config=[inputs.add(t) if t.endswith(".toml") else t for t in flags.run_config],
        node_config=list(flags.node_config),
        network={name: inputs.add(value) for name, value in asdict(network).items()},
    )
    code = [file.read_bytes() for file in files if _is_code(file)]
    libraries = {name.decode() for text in code for name in _LIBRARY.findall(text)}
    described = repr((setup, inputs.contents, flags.server, flags.clients))
    stamps["the flags"] = _hash(described.encode())
    stamps["the installed versions"] = f"{plugin_version()} {flower_version()}"
    return ProjectCopy(folder, setup, stamps, sorted(libraries), has_added_wrapper, notes)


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


def _is_code(file: Path) -> bool:
    return file.suffix == ".py" and file.is_file()


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def _stamps_of(source: Path, files: Sequence[Path]) -> dict[str, str]:
    """Return a stamp for each file. Even one that looks like an output may be read by the app."""
    stamps = {}
    for file in files:
        if file.name == GITIGNORE or file == source / REPORT:
            continue  # our runs and `flwr-gossip report` write these
        name = ascii(str(file.relative_to(source)))[1:-1]  # JSON cannot hold every file name
        if _is_code(file):
            stamps[name] = _hash(file.read_bytes())
        elif file.is_symlink() or not file.is_dir():
            stat = file.stat()
            stamps[name] = f"{stat.st_size} {stat.st_mtime_ns}"
    return stamps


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
    note = (
        f"The project seems to be written for {conversion.num_nodes} nodes. If the scripts divide "
        f"their data by that number, give their commands for {flags.nodes} with --server and "
        "--client."
    )
    return folder, is_added, [note]
