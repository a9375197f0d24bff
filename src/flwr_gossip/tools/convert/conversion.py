"""Collects the file changes and advice that ``flwr-gossip convert`` plans, and applies them."""

from __future__ import annotations

from codecs import BOM_UTF8
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text, write_atomic

from .old_flower import missing_fields, moved, renamed_keywords
from .packaging.dependency import (
    ATTRIBUTES,
    COPY,
    conflicts,
    local_source,
    raised_limits,
    with_dependency,
)
from .packaging.project_table import with_project_table
from .source.modules import Node, name_in
from .source.project_code import Code

_MOVED = "This name is updated for the installed Flower, or removed if it is gone and unused."
_COMPLETED = "This result gets the fields that Flower has required since 1.0."
_RENAMED = (
    "This argument of Flower 0.x is updated. Check the strategy's defaults too: fraction_fit and "
    "fraction_eval were 0.1, and are now 1."
)


@dataclass(frozen=True)
class Answer:
    """The values of --server and --client in a line that may answer a question of ``convert``."""

    server: str | None
    clients: Sequence[str]


@dataclass(slots=True)
class Conversion:
    """The changes that make the project in ``folder`` decentralized, and advice for the user.

    ``changes`` has the old and the new text of each file; the old text of a new file is empty.
    ``obstacles`` block the conversion. ``warnings`` are about privacy, results, or something that a
    run will lack, and are always shown. ``notes`` explain the changes in one line each, and only
    the first few are shown. All three map advice to the source locations that it is about.
    """

    folder: Path
    changes: dict[Path, tuple[str, str]] = field(default_factory=dict)
    obstacles: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    notes: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    answers: list[Answer] = field(default_factory=list)  # if obstacles ask for commands
    num_nodes: int | None = None  # if the project expects a certain number
    count_source: str = ""  # a sentence on where that number comes from
    node_configs: list[str] = field(default_factory=list)  # for `simulate --node-config`
    is_loose: bool = False  # True if neither a pyproject.toml nor a script starts the app
    has_own_apps: bool = False  # True if the script gives its apps to run_simulation
    is_secure: bool = False  # True if the project uses secure aggregation
    own_project: str = ""  # pyproject.toml before this package is added and limits are raised
    outdated: list[str] = field(default_factory=list)  # code that fails with the installed Flower
    code: Code | None = None  # before the changes
    strategies: list[str] = field(default_factory=list)  # "serverless" etc., after the changes
    differences: list[str] = field(default_factory=list)  # from the original, in a line each
    warnings: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))

    def name(self, path: Path) -> str:
        """Return the name under which the user sees a file."""
        return name_in(self.folder, path)

    def write(self, path: Path, text: str) -> None:
        """Plan to give a file this text, with "\\n" at the ends of lines. It may be a new file."""
        old = read_text(path).replace("\r\n", "\n") if path.exists() else ""
        if old and path.suffix == ".toml" and path.read_bytes().startswith(BOM_UTF8):
            old = f"\ufeff{old}"
            self.notes["Flower cannot read a byte order mark, so it goes."].append(path.name)
        if text != old or not path.exists():
            self.changes[path] = old, text

    def write_code(self, code: Code) -> None:
        """Plan to write the modules' pending edits, and to update code for an earlier Flower."""
        keywords = dict(renamed_keywords(code))
        updates: list[tuple[Node, str, str]] = [(*pair, _RENAMED) for pair in keywords.items()]
        for node, text in moved(code):
            if keywords.keys().isdisjoint(code.around(node)):  # two edits must not overlap
                updates.append((node, text, _MOVED))
        for target, text, advice in updates:
            module = code.module[target]
            module.replace(*module.span(target), text)
            kind = self.warnings if advice == _RENAMED else self.notes
            kind[advice].append(code.location(target))
        for call, arguments in missing_fields(code):
            module = code.module[call]
            module.add_argument(call, arguments)
            module.add_import("import flwr.common", call)
            self.notes[_COMPLETED].append(code.location(call))
        for module in dict.fromkeys(code.module.values()):
            text = module.edited()
            if text != module.text:
                self.write(module.path, text)

    def text(self, name: str | Path) -> str:
        """Return the text that a file of the project has once the changes are applied."""
        path = name if isinstance(name, Path) else self.folder / name
        return self.changes[path][1] if path in self.changes else read_text(path)

    def write_project(self, text: str, script_dirs: Sequence[Path] = ()) -> None:
        """Plan to give pyproject.toml this text, the project's requirements and this package.

        ``script_dirs`` are the folders of the project's scripts, if it has any.
        """
        file = self.folder / "pyproject.toml"
        try:
            text, notes, warnings = with_project_table(
                text.replace("\r\n", "\n"), self.folder, script_dirs
            )
            files = with_dependency(text)
        except ValueError as error:
            raise PlanError(f"{file}: {' '.join(str(error).split())}; correct this.") from error
        self.own_project = text
        for name, new in files.items():
            self.write(self.folder / name, new)
        if COPY in files:
            attributes = self.folder / ".gitattributes"
            lines = read_text(attributes).splitlines() if attributes.exists() else []
            if ATTRIBUTES not in lines:
                self.write(attributes, "\n".join([*lines, ATTRIBUTES, ""]))
        notes += raised_limits(text, files[file.name])
        for advice in notes:
            self.notes[advice].append(file.name)
        for advice in [*(warnings if file in self.changes else ()), *conflicts(text)]:
            self.warnings[advice].append(file.name)
        if path := local_source(text):
            self.warnings[
                f'flwr-gossip comes from "{path}", which other machines lack. Delete that source '
                "and run this command again to get one that works everywhere."
            ].append(file.name)

    def apply(self) -> None:
        """Write all files, or raise ``PlanError`` and leave them as they were."""
        try:
            with ExitStack() as undo:
                for path, (_, text) in self.changes.items():
                    _write(path.resolve(), text, undo)  # else a file would replace a symbolic link
                undo.pop_all()
        except OSError as error:
            raise PlanError(
                f"{path} cannot be written: {error.strerror}. Nothing was changed."
            ) from error


def _write(path: Path, text: str, undo: ExitStack) -> None:
    """Write a file, keeping its mode and line endings, and register a rollback in ``undo``."""
    for folder in reversed(path.parents):
        if not folder.exists():
            folder.mkdir()
            undo.callback(folder.rmdir)
    if not path.exists():
        write_atomic(path, [text.encode()], mode=0o666)
        undo.callback(path.unlink)
        return
    old = path.read_bytes()
    mode = path.stat().st_mode
    mark = BOM_UTF8 if old.startswith(BOM_UTF8) and path.suffix == ".py" else b""
    text = text.replace("\n", "\r\n") if b"\r\n" in old else text
    write_atomic(path, [mark, text.encode()], mode=mode)
    undo.callback(write_atomic, path, [old], mode=mode)
