"""Makes a child process, such as a peer or a Ray worker, import the same modules as its parent.

Flower puts the app's folder first in ``sys.path`` after it has imported ``logging``, ``numpy`` and
many others, so an app may have files with those names. In a new process that merely got our
``sys.path``, these files would shadow the real modules.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from pkgutil import iter_modules

# sys.path becomes the parent's, since it also decides which version importlib.metadata reports.
_BOOTSTRAP = """
import json, sys
from importlib import import_module
from importlib.machinery import PathFinder

default_path = sys.path
sys.path, origins = json.loads(sys.argv.pop(1))

class Finder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        folders = [origins[name]] if name in origins else path or default_path
        return PathFinder.find_spec(name, folders)

sys.meta_path.insert(sys.meta_path.index(PathFinder), Finder)
import_module(sys.argv.pop(1)).main()
"""


def main_command(module: str, *arguments: str) -> list[str]:
    """Return the command for a Python process that calls ``main()`` of ``module``.

    The child imports each package that this process has imported from the same folder, except for
    names of the standard library. It looks for other packages on Python's default path, and only
    then on our ``sys.path``.
    """
    origins = {
        name: folder for name, folder in _origins().items() if name not in sys.stdlib_module_names
    }
    search = json.dumps([list(map(os.path.abspath, sys.path)), origins])
    return [sys.executable, "-P", "-c", _BOOTSTRAP, search, module, *arguments]


def without_shadowing(folders: Sequence[str]) -> list[str]:
    """Order folders for the ``PYTHONPATH`` of a child whose command we cannot choose.

    A folder that would shadow a module imported by this process moves behind that module's folder.
    Folders of installed packages keep their position, since they are meant to replace other
    versions.
    """
    origins, ordered = _origins(), list(dict.fromkeys(folders))
    for folder in folders:
        if not folder.endswith("-packages"):
            needed = {origins.get(module.name, folder) for module in iter_modules([folder])}
            last = max(map(ordered.index, {folder, *needed}.intersection(ordered)))
            ordered.insert(last, ordered.pop(ordered.index(folder)))
    return ordered


def _origins() -> dict[str, str]:
    """Return the folder from which this process has imported each top-level module."""
    origins = {}
    for name, module in sys.modules.copy().items():
        # "google" is a namespace package, which has no folder of its own.
        if "." not in name or name == "google.protobuf":
            with suppress(Exception):  # it has no file, or is a lazy module that fails to load
                file = Path(module.__file__)  # type: ignore[arg-type]
                origins[name] = str(file.parents[file.stem == "__init__"])
    return origins
