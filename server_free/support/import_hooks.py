"""A post-import hook, which calls a function as soon as a project's code has imported a library.

This lets us patch Opacus or seed PyTorch without importing them ourselves.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder
from itertools import dropwhile
from types import ModuleType
from typing import Any


@dataclass(frozen=True)
class ImportHook:
    """A finder for ``sys.meta_path``, which calls ``on_import`` after the import of ``module``."""

    module: str
    on_import: Callable[[], None]

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Return the module's spec, with a loader that calls ``on_import`` after executing it."""
        if name != self.module:
            return None
        # The finder of an editable install comes after Python's own.
        later = dropwhile(lambda finder: finder is not PathFinder, sys.meta_path)
        specs = filter(None, (finder.find_spec(name, path) for finder in later))
        spec = PathFinder.find_spec(name, path) or next(specs, None)
        if spec is None or spec.loader is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_call(module: ModuleType) -> None:
            del loader.exec_module
            execute(module)
            self.on_import()

        loader.exec_module = execute_and_call
        return spec
