"""Finds the files that an app's code names, for the question of ``convert`` about its bundle.

The code may as well write such a file, or read one that must stay private. So a find only leads to
a question, and a needless one does less harm than an app that silently lacks its settings.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import translate
from pathlib import PurePosixPath

from flwr_gossip.tools.convert.source.modules import Module

_FIELD = re.compile(r"\{[^{}]*\}|%[\d.]*[sd]")


def texts_in(module: Module) -> Iterator[str]:
    """Yield a module's strings without its docstrings. Fields of an f-string become ``*``."""
    for node in module.nodes:
        if not isinstance(node, ast.Constant | ast.JoinedStr):
            continue
        if isinstance(module.enclosing(node)[0], ast.Expr | ast.JoinedStr):
            continue
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        values = [part.value if isinstance(part, ast.Constant) else "*" for part in parts]
        yield "".join(value for value in values if isinstance(value, str))


def named_files(texts: Iterable[str], files: Sequence[str]) -> list[str]:
    """Return the files whose name, pattern, suffix or folder is in one of the texts."""
    patterns, folders = set(), set()
    for text in texts:
        path = _FIELD.sub("*", text).replace("\\", "/")
        folders.add(path.rstrip("/*").rpartition("/")[2])
        for word in (path, *re.split(r"[\s=]", path)):  # the text may be a command
            name = word.rpartition("/")[2]
            if re.search(r"\.\w+$|^\w+$", name):
                patterns.add(("*" if name.startswith(".") else "") + name.replace("[", "[[]"))
    is_named = re.compile("|".join(map(translate, patterns))).fullmatch
    paths = map(PurePosixPath, files)
    return [str(p) for p in paths if is_named(p.name) or folders.intersection(p.parent.parts)]
