"""Lets a script that runs as a Flower app load code from the app, and data from ``project-dir``.

``flwr run`` installs a bundle of the project's code on each machine. The data stay where they are.

Scripts find them by relative paths, by paths that start from ``__file__``, and by Hydra's
``config_path``. An empty ``project-dir`` means the app's own folder. A SuperNode's node config
overrides the run's value, and its folder needs no code.

If the bundle has a JSON, YAML or TOML file that is missing or different in ``project-dir``,
``__file__`` stays in the bundle, and a warning names the file.
"""

from __future__ import annotations

import filecmp
import linecache
import os
import sys
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import Any

from flwr.app import Context

from flwr_gossip.server_free.errors import PlanError, causes
from flwr_gossip.server_free.support.shells import for_shell
from flwr_gossip.server_free.support.tracebacks import with_location

_KEY = "project-dir"
_CONFIGURATION = (".json", ".jsonl", ".toml", ".yaml", ".yml")  # Flower may bundle them
_ENTRY = for_shell('project-dir="FOLDER"')
_REMEDY = (
    f"the project's folder: at each site with --node-config {_ENTRY}, and for the server's script "
    f"or Flower's simulation with --run-config {_ENTRY}."
)


@dataclass(frozen=True)
class Folders:
    """The folders of a script. The object is also a finder for ``sys.meta_path``.

    Attributes
    ----------
    app : Path
        The folder with the code.
    project : Path
        The folder from which working directories start.
    visible_root : Path
        The folder in which ``__file__`` lies, either ``app`` or ``project``.
    is_bundle : bool
        Whether Flower has installed the app.
    warning : str
        The reason why a script may not find its files, if one is known.
    """

    app: Path
    project: Path
    visible_root: Path
    is_bundle: bool = False
    warning: str = ""

    @staticmethod
    def of(app: Path, context: Context) -> Folders:
        """Return the folders that a context names; raise ``PlanError`` for a wrong project-dir."""
        metadata, table = _tables(app)
        # Flower names an unpacked bundle after these three fields, and its hash.
        name = f"{table.get('publisher')}.{metadata.get('name')}.{metadata.get('version')}"
        is_bundle = app.stem == name
        is_per_node = _KEY in context.node_config
        value = str((context.node_config if is_per_node else context.run_config).get(_KEY, ""))
        project = Path(value).expanduser()
        # Earlier conversions wrote the path of the project, which may have been copied since.
        is_written = not is_per_node and value == table.get("config", {}).get(_KEY)
        if not is_bundle and is_written and project.is_absolute():
            return Folders(app, app, app)
        if is_bundle and not is_per_node and not (project.is_absolute() and project.is_dir()):
            # A relative path would start wherever the SuperLink or the SuperNode was started.
            state = f"{value!r}, which is no absolute path of a folder here" if value else "empty"
            text = f"project-dir is {state}, so the scripts see only the files of the bundle."
            return Folders(app, app, app, True, f"{text} If they need others, give {_REMEDY}")
        project = (project if value and is_bundle else app / project).resolve()
        if not project.is_dir():
            raise PlanError(f"project-dir is {value!r}, but {project} is no directory.")
        differing = next(_differing(app, project, table), None) if is_bundle else None
        if differing is None:
            return Folders(app, project, project, is_bundle)
        text = (
            f"the bundle has {differing}, which is missing or different in {project}. So paths "
            "that start from __file__ lead into the bundle, and relative ones into project-dir."
        )
        return Folders(app, project, app, True, text)

    def visible_path(self, path: Path) -> Path:
        """Return the path under which a script sees a file of the app."""
        return self.visible_root / path.relative_to(self.app)

    def source_path(self, path: Path) -> Path:
        """Map a path under ``visible_root`` to the app's file or folder, if the app has it."""
        if self.visible_root == self.app or path.is_relative_to(self.app):
            return path
        normal = Path(os.path.abspath(path))
        if not normal.is_relative_to(self.visible_root):
            return path
        source = self.app / normal.relative_to(self.visible_root)
        return source if source.exists() else path

    def explained(self, error: BaseException) -> PlanError | None:
        """Return an error with the remedy if files may be missing from a bundle, else None."""
        if not self.is_bundle or isinstance(error, ImportError | SyntaxError):
            return None
        is_missing = any(isinstance(cause, FileNotFoundError) for cause in causes(error))
        if self.project == self.app:
            # Libraries report a missing file with any exception, such as "Dataset not found".
            advice = "Give" if is_missing else "If that is the cause, give"
            advice = f"The bundle has no data. {advice} {_REMEDY}"
        elif is_missing:
            advice = f"project-dir is {self.project}. Put the file there, or give {_REMEDY}"
        else:
            return None
        return PlanError(f"{with_location(error).rstrip('.')}. {advice}")

    def no_directory(self, directory: Path) -> PlanError:
        """Return the error for a working directory that does not exist."""
        advice = f"Check working-dir, and give {_REMEDY}"
        if not self.is_bundle:
            advice = "Check project-dir and working-dir."
        return PlanError(f"{directory} is no directory. {advice}")

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: Any = None
    ) -> ModuleSpec | None:
        """Return the spec of a module of the app, with its paths under ``visible_root``."""
        if self.visible_root == self.app:
            return None
        # A script may have extended sys.path from its __file__, where the code need not be.
        entries = [self.source_path(Path(entry)) for entry in (sys.path if path is None else path)]
        if not any(entry.is_relative_to(self.app) for entry in entries):
            return None
        spec = PathFinder.find_spec(name, [str(entry) for entry in entries])
        if spec is None:
            return None
        if spec.origin is None:  # a package without __init__.py
            sources = [Path(location) for location in spec.submodule_search_locations or ()]
            visible = [self.visible_path(p) if p.is_relative_to(self.app) else p for p in sources]
            spec.submodule_search_locations = [str(location) for location in visible]
            return spec if visible != sources else None
        origin = Path(spec.origin)
        if origin.suffix != ".py" or not is_own(origin, self.app):
            return None
        file = str(self.visible_path(origin))
        return spec_from_file_location(name, file, loader=_Loader(name, file, self))


class _Loader(SourceFileLoader):
    """Loads a module's source from the app, but gives it the path that the script should see."""

    def __init__(self, name: str, path: str, folders: Folders) -> None:
        super().__init__(name, path)
        self._folders = folders
        self.source_file = folders.source_path(Path(path))

    def get_data(self, path: str) -> bytes:
        return self._folders.source_path(Path(path)).read_bytes()

    def get_code(self, fullname: str) -> CodeType:
        # Cached bytecode in project-dir may be that of another version.
        return compiled(self.get_data(self.path), Path(self.path))


def compiled(source: bytes, visible_path: Path) -> CodeType:
    """Return the code of a module. Tracebacks show ``source``, whatever the file has."""
    code = compile(source, visible_path, "exec", dont_inherit=True)
    lines = decode_source(source).splitlines(keepends=True)
    linecache.cache[str(visible_path)] = (len(source), None, lines, str(visible_path))
    return code


def is_own(file: Path, app: Path) -> bool:
    """Return True for a file of the project, and not of an environment in its folder."""
    return file.is_relative_to(app) and "site-packages" not in file.relative_to(app).parts


def _tables(app: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return [project] and [tool.flwr.app]; scripts may also run without a pyproject.toml."""
    file = app / "pyproject.toml"
    document = tomllib.loads(file.read_text("utf-8-sig")) if file.is_file() else {}
    return document.get("project", {}), document.get("tool", {}).get("flwr", {}).get("app", {})


def _differing(app: Path, project: Path, table: dict[str, Any]) -> Iterator[Path]:
    """Yield the bundle's configuration files of which the project has no copy."""
    for pattern in table.get("fab-include", ["*"]):
        for match in app.rglob(pattern.strip("/!") or "*"):
            for file in match.rglob("*") if match.is_dir() else [match]:
                name = file.relative_to(app)
                is_hidden = any(part.startswith(".") for part in name.parts)  # as Hydra's output
                if file.suffix not in _CONFIGURATION or is_hidden or name == Path("pyproject.toml"):
                    continue
                if not (project / name).is_file() or not filecmp.cmp(file, project / name, False):
                    yield name
