"""The app that a site has approved with ``join --app``, and how its SuperNode enforces that.

Before each run, :mod:`.decisions` compares the run with the app. The installed copy is then
restored, since all runs share it. That copy starts the ClientApp through :mod:`.guarded_app`.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from importlib.metadata import distributions
from pathlib import Path, PurePosixPath

import msgspec
import tomlkit
from flwr.app import UserConfig

from flwr_gossip.server_free.errors import PlanError, one_line
from flwr_gossip.server_free.files import to_json, write_atomic
from flwr_gossip.server_free.flower_internals import flatten_dict
from flwr_gossip.server_free.flower_internals.admission import (
    ArrivingRun,
    SignedBundle,
    admit_runs,
    check_flower,
    sign,
)
from flwr_gossip.server_free.flower_internals.admission_trial import check_guard
from flwr_gossip.server_free.flower_internals.bundles import files_in, install
from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.tools.convert.packaging.dependency import COPY
from flwr_gossip.tools.supervisor.app_copy import PROJECT, WRAPPER_FILE, App

from .app_content import AppContent, approvable, is_code
from .decisions import PROJECT_DIR, RECORD, SCRIPT_KEYS, judge

_FILE, _TRUSTED = "approval.json", "trusted.yaml"

_WRAPPER = '''"""Added by flwr-gossip join --app."""

from flwr_gossip.tools.deploy.guarded_app import GuardedApp

app = GuardedApp({reference!r}, __file__, {closed!r}, {roots!r})
'''


class Approval(msgspec.Struct, frozen=True):
    """A site's own bundle, and the keys of the run config in which a run may change the text.

    ``has_project_dir`` is True if the node config has that key, which overrides the run config's.
    ``uncovered`` are the folder's Python files that the bundle lacks, and its links to such files
    or to folders.
    """

    folder: str
    bundle: SignedBundle
    allowed: frozenset[str]
    has_project_dir: bool
    uncovered: tuple[str, ...] = ()

    @staticmethod
    def of(folder: Path, allowed: Collection[str], node_config: Collection[str]) -> Approval:
        """Approve the app in a folder; raises ``PlanError`` and ``FlowerVersionError``."""
        check_flower()
        # fab-include may name a deleted copy.
        app = approvable(App.read(folder, {COPY: b""}), folder)
        project = app.project()
        table = project["tool"]["flwr"]["app"]
        config = flatten_dict(table.get("config", {}))
        for key in allowed:
            if key in SCRIPT_KEYS:
                raise PlanError(
                    f"--allow-config has {key!r}, which selects the scripts that run here. Set it "
                    f"in {folder / PROJECT}."
                )
            if key not in config:
                raise PlanError(
                    f"--allow-config has {key!r}, but only takes the keys of "
                    f"[tool.flwr.app.config] in {folder / PROJECT}: "
                    f"{', '.join(config) or 'it has none'}."
                )
        app_id = f"{table['publisher']}/{project['project']['name']}"
        return Approval(
            folder=str(folder),
            bundle=sign(app.bundle(), app_id, project["project"]["version"]),
            allowed=frozenset(allowed),
            has_project_dir=PROJECT_DIR in node_config,
            uncovered=tuple(sorted(set(_importable(folder)) - app.files.keys() - {COPY})),
        )

    @staticmethod
    def read(home: Path) -> Approval:
        """Return the approval in a site's folder."""
        return msgspec.json.decode((home / _FILE).read_bytes(), type=Approval)

    def write(self, home: Path) -> str:
        """Write the SuperNode's files into a site's folder, and return the flag that it needs."""
        write_atomic(home / _FILE, [to_json(self)])
        write_atomic(home / _TRUSTED, [self.bundle.trusted.encode()])
        return f"--trusted-entities={home / _TRUSTED}"

    def describe(self) -> str:
        """Return a line with the digest, which is the same at all sites with this app."""
        digest = AppContent.of(self.bundle.content).digest
        return f"This site runs only the app in {self.folder}, digest {digest}."

    def describe_uncovered(self) -> str:
        """Return a line about the code that Flower does not bundle, or ""."""
        if not self.uncovered:
            return ""
        return (
            "The approval does not cover these files and links, which Flower leaves out of a "
            f"bundle, so the app cannot import them: {format_list(self.uncovered, 20)}. If it "
            "needs one, move or rename that on all machines."
        )

    def test_guard(self) -> None:
        """Raise ``FlowerVersionError`` unless a SuperNode would run this app, and no other."""
        approved = AppContent.of(self.bundle.content)
        foreign = App(files_in(self.bundle.content) | {"flwr_gossip_foreign.py": b""}).bundle()

        def decide(run: ArrivingRun) -> UserConfig | None:
            return (
                None if judge(approved, run, self.allowed, self.has_project_dir).objections else {}
            )

        check_guard(self.bundle, foreign, decide)

    def enforce(self, home: Path, echo: Callable[[str], None]) -> None:
        """Have the SuperNode of this process admit only this app's runs, and explain why."""
        check_flower()  # it may have been upgraded since join began
        self.test_guard()
        approved = AppContent.of(self.bundle.content)
        logged: deque[str] = deque(maxlen=16)  # Flower asks again for each message of a refused run
        installed: Path | None = None

        def restore_copy() -> None:
            nonlocal installed
            folder = install(self.bundle.content)
            _restore(folder, self._installed_files(), echo)
            installed = folder

        def keep_guard() -> None:
            # Flower would reinstall a deleted copy without the guard. OSError ends the SuperNode.
            if installed and not (installed / WRAPPER_FILE).exists():
                restore_copy()

        def decide(run: ArrivingRun) -> UserConfig | None:
            decision = judge(approved, run, self.allowed, self.has_project_dir)
            if not decision.objections:
                try:
                    restore_copy()
                except OSError as error:
                    reason = f"the site's own copy cannot be installed: {one_line(error)}"
                    decision = replace(decision, objections=(reason,))
            if (text := decision.describe(self.folder)) not in logged:
                logged.append(text)
                echo(text)
                try:
                    decision.append_to(home / RECORD, approved.digest)
                except OSError as error:
                    echo(f"This decision is missing from {home / RECORD}: {error.strerror}.")
            return None if decision.objections else decision.changes

        admit_runs(self.bundle, decide, keep_guard)

    def _installed_files(self) -> dict[str, bytes]:
        """Return the app with its guard. The bundle lacks that, since its hash names the folder."""
        app = App(files_in(self.bundle.content))
        project = app.project()
        components = project["tool"]["flwr"]["app"]["components"]
        linked = (os.path.realpath(Path(self.folder, name)) for name in self.uncovered)
        closed = sorted({self.folder, *filter(os.path.isdir, linked)})
        reference = components["clientapp"]
        roots = _source_roots(app.files, Path(self.folder), project["project"]["name"], reference)
        wrapper = _WRAPPER.format(reference=reference, closed=closed, roots=roots)
        components["clientapp"] = f"{Path(WRAPPER_FILE).stem}:app"
        added = {PROJECT: tomlkit.dumps(project), WRAPPER_FILE: wrapper}
        return app.files | {name: text.encode() for name, text in added.items()}


def _restore(folder: Path, files: Mapping[str, bytes], echo: Callable[[str], None]) -> None:
    """Give an installed app these ``files``, and no other code; raises ``OSError``.

    Edited files and added modules are moved aside. The app's other files stay.
    """
    parents = {str(parent) for name in files for parent in PurePosixPath(name).parents}
    backup = Path(f"{folder.parent}.{time.time_ns()}.kept")
    moved_names = []
    for directory, folders, names in os.walk(folder):
        for path in (Path(directory, name) for name in (*folders, *names)):
            name = path.relative_to(folder).as_posix()
            if path.name == "__pycache__" and not path.is_symlink() and path.is_dir():
                shutil.rmtree(path)  # Python would trust bytecode with the right size and time
            elif name in (PROJECT, WRAPPER_FILE):
                # Flower's version or an earlier one of ours needs no backup. It is replaced
                # atomically, so that a full disk cannot leave the app without its guard.
                if _is_foreign(path, files[name], is_parent=False):
                    write_atomic(path, [files[name]])
            elif _is_foreign(path, files.get(name), name in parents):
                (backup / name).parent.mkdir(parents=True, exist_ok=True)
                path.rename(backup / name)
                moved_names.append(name)
    for name, content in files.items():
        if not (folder / name).exists():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            write_atomic(folder / name, [content])
    if moved_names:
        echo(
            f"Restored the installed app. Edited or added, and now in {backup}: "
            f"{format_list(moved_names, 20)}."
        )


def _is_foreign(path: Path, content: bytes | None, is_parent: bool) -> bool:
    """Return whether a path is not as approved, or adds code; ``content`` is the approved one."""
    if content is not None:
        return path.is_symlink() or not path.is_file() or path.read_bytes() != content
    if is_parent:
        return path.is_symlink() or not path.is_dir()
    if path.is_symlink() and path.is_dir():
        return path.name == "__pycache__" or any(is_code(child.name) for child in path.iterdir())
    return is_code(path.name) and not path.is_dir()


def _source_roots(files: Collection[str], folder: Path, project: str, reference: str) -> list[str]:
    """Return the app's subfolders, such as ``src``, from which its modules are imported.

    Flower puts only the top of an app on the path, and would take these modules from whichever
    version the site has installed. Not every ``src`` counts: it may be a package, whose modules
    would then hide libraries of the same names.
    """
    bundled = _module_paths(files)
    installed = (str(file) for own in distributions(name=project) for file in own.files or ())
    wanted = {reference.partition(":")[0].replace(".", "/"), *_module_paths(installed)}
    roots = set()
    for module in wanted - bundled:
        if matches := [path for path in sorted(bundled) if path.endswith(f"/{module}")]:
            roots.add(min(matches, key=len).removesuffix(f"/{module}"))
    # An editable install or PYTHONPATH may lead into the site's folder, which is closed.
    on_path = {os.path.realpath(entry) for entry in sys.path}
    parents = {str(parent) for name in files for parent in Path(name).parents[:-1]}
    roots.update(parent for parent in parents if os.path.realpath(folder / parent) in on_path)
    return sorted(roots)


def _module_paths(files: Iterable[str]) -> set[str]:
    """Return the modules among these files, as "a/b" for both a/b.py and a/b/__init__.py."""
    sources = (name for name in files if name.endswith(".py"))
    return {name.removesuffix(".py").removesuffix("/__init__") for name in sources}


def _importable(folder: Path) -> Iterator[str]:
    """Yield the modules and the links to folders below ``folder``, skipping environments."""
    for parent, folders, files in os.walk(folder):
        directory = Path(parent)
        folders[:] = [name for name in folders if not _is_skipped(directory / name)]
        links = (name for name in folders if (directory / name).is_symlink())
        for name in (*links, *filter(is_code, files)):
            yield (directory / name).relative_to(folder).as_posix()


def _is_skipped(folder: Path) -> bool:
    is_environment = any(os.path.exists(folder / mark) for mark in ("pyvenv.cfg", "conda-meta"))
    return is_environment or folder.name in (".git", "__pycache__")
