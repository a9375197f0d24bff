"""Parses and edits a project's modules for ``flwr-gossip convert``, without importing them.

Edits change only pieces of the text, so that formatting and comments stay as they are.
"""

from __future__ import annotations

import ast
import os
import re
import warnings
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from platform import python_version

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.tools.convert.packaging.dependency import VENDORED

Node = ast.expr | ast.stmt | ast.keyword | ast.alias

_CANONICAL_NAMES = {
    "flwr_gossip.Gossip": "flwr_gossip.strategies.Gossip",
    "flwr_gossip.Teleportation": "flwr_gossip.strategies.Teleportation",
    "flwr_gossip.serverless": "flwr_gossip.strategies.serverless",
    "flwr_gossip.gossip_mod": "flwr_gossip.clients.gossip_mod",
}


CHOICES = {
    f"flwr_gossip.strategies.{name}": name for name in ("serverless", "Gossip", "Teleportation")
}
"""The full names of the strategies that ``convert`` can write -> their short names."""


def canonical_name(name: str) -> str:
    """Map a top-level name such as ``flwr_gossip.Gossip`` to its full name; keep other names."""
    return _CANONICAL_NAMES.get(name, name)


def _own_starred(prefix: str) -> dict[str, str]:
    """Return name -> full name for the strategies and the mod that ``import *`` brings in."""
    names = {}
    for top, canonical in _CANONICAL_NAMES.items():
        name = top.rpartition(".")[2]
        if prefix + name in (top, canonical):
            names[name] = canonical
    return names


class Module:
    """A parsed module, and edits of its text.

    ``text``, if given, replaces the file's content. Raises ``PlanError`` if the file cannot be read
    or has a syntax error.

    Attributes
    ----------
    text : str
        The text before the edits, with "\\n" at the ends of lines.
    nodes : list of ast.AST
        All nodes of the syntax tree by line; ``calls`` has those that call something.
    names : dict of str to str
        Imported name -> its full name, such as "FedAvg" -> "flwr.serverapp.strategy.FedAvg".
        Relative imports keep their leading dots.
    starred : list of str
        The modules of ``from ... import *``, each with a dot at its end.
    """

    def __init__(self, path: Path, text: str | None = None) -> None:
        self.path = path
        self.text = re.sub("\r\n?", "\n", read_text(path) if text is None else text)
        try:
            self.tree = _parse(self.text)
        except SyntaxError as error:
            raise PlanError(
                f"{path}:{error.lineno}: {error.msg}; correct this first. If the project needs a "
                f"later Python than {python_version()}, run this command with that one."
            ) from error
        self.nodes = sorted(ast.walk(self.tree), key=lambda node: getattr(node, "lineno", 0))
        self._around: dict[ast.AST, list[ast.AST]] = {}
        for outer in ast.walk(self.tree):
            around = [outer, *self.enclosing(outer)]
            self._around |= dict.fromkeys(ast.iter_child_nodes(outer), around)
        self.calls = [node for node in self.nodes if isinstance(node, ast.Call)]
        self._imports = [n for n in self.nodes if isinstance(n, ast.Import | ast.ImportFrom)]
        self.names: dict[str, str] = {}
        self.starred: list[str] = []
        for node in self._imports:
            prefix = ""
            if isinstance(node, ast.ImportFrom):
                prefix = f"{'.' * node.level}{node.module + '.' if node.module else ''}"
                if node.names[0].name == "*":
                    self.starred.append(prefix)
                    self.names |= _own_starred(prefix)
            for alias in node.names:
                whole = bool(prefix or alias.asname)  # `import a.b` binds only `a`
                self.names[_bound(alias)] = f"{prefix}{alias.name}" if whole else _bound(alias)
        self._files: dict[tuple[object, ...], list[Path]] = {}
        self._edits: list[tuple[int, int, str]] = []

    def full_name(self, node: ast.AST) -> str:
        """Return the full name of an imported object, "" for everything else."""
        if isinstance(node, ast.Attribute):
            owner = self.full_name(node.value)
            return canonical_name(f"{owner}.{node.attr}") if owner else ""
        return canonical_name(self.names.get(node.id, "")) if isinstance(node, ast.Name) else ""

    def makes_app(self, node: ast.AST) -> bool:
        """Return whether the code in ``node`` calls ``ServerApp``."""
        calls = (n for n in ast.walk(node) if isinstance(n, ast.Call))
        return any(self.full_name(call.func).endswith(".ServerApp") for call in calls)

    def mentioned_names(self) -> set[str | None]:
        """Return the names of all variables, definitions and imports."""
        return {getattr(node, "id", None) or getattr(node, "name", None) for node in self.nodes}

    def may_define(self, name: str) -> bool:
        """Return False if the module certainly has no attribute of this name."""
        bound = {*self.mentioned_names(), *self.names}
        return bool(self.starred or {name, "__getattr__", "globals"} & bound)

    def file_of(self, name: str, roots: Sequence[Path]) -> list[Path]:
        """Return the file of an imported module, as a list that may be empty."""
        key = name, *roots
        if key not in self._files:  # it is asked at each use of a name, and the disk is slow
            self._files[key] = self._find(name, roots)
        return self._files[key]

    def _find(self, name: str, roots: Sequence[Path]) -> list[Path]:
        inner = name.lstrip(".")
        if level := len(name) - len(inner):
            return find_module(inner or "__init__", self.path.parents[level - 1 : level])
        if name.partition(".")[0] == "flwr":  # the installed one runs, even beside a copy
            return []
        # Scripts import their neighbours, and apps that change sys.path do so too.
        return (find_module(name, roots) or find_module(name, [self.path.parent]))[:1]

    def imported_files(self, roots: Sequence[Path]) -> list[Path]:
        """Return the files under ``roots`` that this module imports."""
        names = []
        for node in self._imports:
            base = ""
            if isinstance(node, ast.ImportFrom):
                base = f"{'.' * node.level}{node.module or ''}"
                names.append(base)
            dot = "." if base.strip(".") else ""
            names += [f"{base}{dot}{alias.name}" for alias in node.names]
        return [path for name in names for path in self.file_of(name, roots)]

    def enclosing(self, node: ast.AST) -> list[ast.AST]:
        """Return the nodes around ``node``, from the innermost one to the module."""
        return self._around.get(node, [])

    def location(self, node: ast.AST, folder: Path) -> str:
        """Return the file and the line of a node, for a user in ``folder``."""
        return f"{name_in(folder, self.path)}:{getattr(node, 'lineno', 1)}"

    def replace(self, start: int, end: int, text: str) -> None:
        """Replace the text between two positions; see :meth:`span`."""
        if (start, end, text) not in self._edits or start == end:
            self._edits.append((start, end, text))

    def wrap(self, node: ast.expr, prefix: str, suffix: str) -> None:
        """Put text around an expression."""
        start, end = self.span(node)
        self.replace(start, start, prefix)
        self.replace(end, end, suffix)

    def add_argument(self, call: ast.Call, text: str) -> None:
        """Append an argument, on a separate line if the previous argument is on one too."""
        items: list[Node] = [*call.args, *call.keywords]
        end = self.span(call)[1] - 1
        if items:
            last = max(items, key=self.span)
            end = len(self.text[:end].rstrip())
            tail = re.sub("#.*", "", self.text[self.span(last)[1] : end])
            if ")" not in tail:  # else the last argument is in brackets
                end = self.span(last)[1]
                text = f",{self.space_before(last)}{text}"
            else:
                end = self.span(call)[1] - 1
                text = f"{'' if ',' in tail else ','} {text}"
        self.replace(end, end, text)

    def remove_item(self, items: Sequence[Node], item: Node) -> None:
        """Remove one of several items with commas between them, such as the elements of a list."""
        index = items.index(item)
        start, end = self.span(item)
        if index:
            self.replace(self.span(items[index - 1])[1], end, "")
        else:
            self.replace(start, self.span(items[1])[0], "")

    def remove_statement(self, node: ast.stmt) -> None:
        """Remove a statement with its lines, or put ``pass`` there if it shares them."""
        start, end = self.span(node)
        prefix = self.text[:start].rpartition("\n")[2]
        suffix = self.text[end:].partition("\n")[0]
        is_only = getattr(self.enclosing(node)[0], "body", None) == [node]
        if is_only or prefix.strip() or suffix.partition("#")[0].strip():
            self.replace(start, end, "pass")
        else:
            self.replace(start - len(prefix), min(end + len(suffix) + 1, len(self.text)), "")

    def space_before(self, node: Node) -> str:
        """Return the line break and the indentation if ``node`` begins a line, else a space."""
        indentation = self.text[: self.span(node)[0]].rpartition("\n")[2]
        return " " if indentation.strip() else f"\n{indentation}"

    def add_import(self, line: str, near: ast.AST) -> None:
        """Add an import before ``near``, next to the imports from Flower if there are any."""
        statement = [near, *self.enclosing(near)][-2]
        first = getattr(statement, "lineno", 0)
        above = [n for n in self.tree.body if (n.end_lineno or 0) < first]
        imports = [node for node in above if node in self._imports]
        flowers = [node for node in imports if re.match(r"\w+ flwr\b", ast.unparse(node))]
        if line in map(ast.unparse, imports):
            return
        # Without any import, it follows the docstring, if there is one.
        preceding = flowers or imports or self.tree.body[: bool(ast.get_docstring(self.tree))]
        lines = self.text.split("\n")[: preceding[-1].end_lineno if preceding else 0]
        offset = sum(len(text) + 1 for text in lines)
        if (offset, offset, f"{line}\n") not in self._edits:
            self._edits.insert(0, (offset, offset, f"{line}\n"))

    def import_fedavg(self, package: str, near: ast.AST) -> str:
        """Import FedAvg from Flower's "server" or "serverapp", and return its name here."""
        source = f"flwr.{package}.strategy"
        if self.names.get("FedAvg") == f"{source}.FedAvg" or "FedAvg" not in self.text:
            self.add_import(f"from {source} import FedAvg", near)
            return "FedAvg"
        self.add_import(f"from {source} import FedAvg as DefaultFedAvg", near)
        return "DefaultFedAvg"

    def edited(self) -> str:
        """Return the text with all edits; raise ``PlanError`` if it is no Python any more."""
        text = self.text
        for start, end, new in sorted(self._edits, key=lambda edit: edit[:2])[::-1]:
            text = text[:start] + new + text[end:]
        try:
            _parse(text)
        except SyntaxError as error:
            raise PlanError(
                f"{self.path}:{error.lineno}: this command cannot change such code. Write it in a "
                "simpler way first, or change it as in docs/convert.md."
            ) from error
        return text

    def span(self, node: Node) -> tuple[int, int]:
        """Return the positions in the text at which ``node`` starts and ends."""
        lines = self.text.split("\n")

        def position(line: int, column: int) -> int:  # ast counts columns in bytes
            line_start = sum(len(text) + 1 for text in lines[: line - 1])
            return line_start + len(lines[line - 1].encode()[:column].decode())

        last_line, last_column = node.end_lineno or 0, node.end_col_offset or 0
        return position(node.lineno, node.col_offset), position(last_line, last_column)


def argument_of(call: ast.Call, name: str, position: int | None = None) -> ast.expr | None:
    """Return the argument of a call that has this name or position, if it is given."""
    matches = [kw.value for kw in call.keywords if kw.arg == name]
    if position is not None:
        matches += [arg for arg in call.args[position:][:1] if not isinstance(arg, ast.Starred)]
    return matches[0] if matches else None


def arguments_of(call: ast.Call) -> list[ast.expr]:
    """Return the values of all arguments of a call."""
    return [*call.args, *(kw.value for kw in call.keywords)]


def unpacks(call: ast.Call) -> bool:
    """Return True if ``*`` or ``**`` may pass arguments that the call does not show."""
    is_starred = any(isinstance(arg, ast.Starred) for arg in call.args)
    return is_starred or any(kw.arg is None for kw in call.keywords)


def name_in(folder: Path, path: Path) -> str:
    """Return the name under which the user of a project sees a file."""
    return (path.relative_to(folder) if path.is_relative_to(folder) else path).as_posix()


def read_modules(
    paths: Iterable[Path], roots: Sequence[Path], parse: Callable[[Path], Module] = Module
) -> list[Module]:
    """Return the modules in these files, and all that they import from under ``roots``."""
    waiting = list(paths)
    modules: dict[Path, Module] = {}
    for path in waiting:  # grows meanwhile
        if path not in modules:
            modules[path] = parse(path)
            waiting += modules[path].imported_files(roots)
    return list(modules.values())


def importers(paths: Sequence[Path], texts: dict[Path, bytes]) -> list[Path]:
    """Return the files among ``texts`` that seem to import one of ``paths``."""
    names = [path.parent.name if path.stem == "__init__" else path.stem for path in paths]
    stems = "|".join(map(re.escape, names))
    importing = re.compile(rf"(?m)^\s*(from|import) .*\b({stems})\b".encode())
    return [path for path, text in texts.items() if paths and importing.search(text)]


def project_files(folder: Path, pattern: str) -> list[Path]:
    """Return the matching files at any depth, except in hidden folders and libraries."""
    paths = []
    for parent, folders, names in os.walk(folder):
        if "pyvenv.cfg" in names or "conda-meta" in folders or is_flower(Path(parent)):
            folders.clear()
            continue
        skipped = ("site-packages", "node_modules", VENDORED)
        folders[:] = [name for name in folders if name[0] != "." and name not in skipped]
        paths += [Path(parent, name) for name in names if Path(name).match(pattern)]
    return sorted(paths)


def sources(folder: Path) -> dict[Path, bytes]:
    """Return the content of each of the project's Python files."""
    return {path: path.read_bytes() for path in project_files(folder, "*.py")}


def is_flower(folder: Path) -> bool:
    """Return True for a copy of Flower's own package."""
    parts = ("__init__.py", "client", "server", "common")
    return folder.name == "flwr" and all((folder / part).exists() for part in parts)


def _parse(text: str) -> ast.Module:
    with warnings.catch_warnings(action="ignore"):  # such as those about escapes in strings
        return ast.parse(text)


def find_module(name: str, roots: Sequence[Path]) -> list[Path]:
    """Return the file of a module with dots in its name, as a list that may be empty."""
    inner = name.replace(".", "/")
    paths = [root / file for root in roots for file in (f"{inner}.py", f"{inner}/__init__.py")]
    return [path for path in paths if name and path.is_file()]


def _bound(alias: ast.alias) -> str:
    """Return the name that an import defines."""
    return alias.asname or alias.name.partition(".")[0]
