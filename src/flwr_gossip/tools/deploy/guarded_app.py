"""Wraps the app that a site has approved with ``join --app``, to guard its imports and error texts.

It is in place before any code of the app runs. So it also withholds the errors of an import, of a
lifespan and of an app without ``gossip_mod``, and it sees all of the app's imports.
"""

from __future__ import annotations

import os
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from itertools import accumulate
from logging import WARNING
from operator import attrgetter
from pathlib import Path
from typing import Any

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from flwr_gossip.clients.user.withheld_errors import error_reply, screened
from flwr_gossip.server_free.support.logs import log

_PACKAGES = {"site-packages", "dist-packages"}
_MODULE_CACHES = {"HF_HOME": "modules", "HF_MODULES_CACHE": "", "TORCH_HOME": "hub"}
"""Variables that an app may set, and their subfolders in which libraries generate modules."""

_OURS = __name__.partition(".")[0]


class GuardedApp(ClientApp):
    """Runs the ClientApp at ``reference``, from the installed copy that has the file ``wrapper``.

    ``roots`` are the copy's subfolders that belong on the path. No module is imported from the
    ``closed`` folders, nor from the node's ``project-dir``.
    """

    def __init__(
        self, reference: str, wrapper: str, closed: Sequence[str], roots: Sequence[str]
    ) -> None:
        super().__init__()
        self._reference = reference
        self._installed = Path(wrapper).parent
        self._closed = closed
        self._roots = [self._installed / root for root in roots]

    def __call__(self, message: Message, context: Context) -> Message:
        """Return the app's reply, or an error reply without the text of the error."""
        project = str((context.run_config | context.node_config).get("project-dir", ""))
        # pkgutil.resolve_name would refuse a hyphen in the module's name, which Flower accepts.
        module, _, attribute = self._reference.partition(":")
        # The top of the copy stays first, as under Flower.
        folders = [str(folder) for folder in (self._installed, *self._roots)]
        sys.path[:] = [*folders, *(entry for entry in sys.path if entry not in folders)]
        is_bundled = any(Path(top, f"{module.replace('.', '/')}.py").is_file() for top in folders)
        guard = _ImportGuard(self._installed, self._closed, project, module if is_bundled else "")
        sys.meta_path.insert(0, guard)
        try:
            app = attrgetter(attribute)(import_module(module))
            return screened(app(message, context))
        except Exception as error:
            return error_reply(error, message)
        finally:
            sys.meta_path.remove(guard)


class _ImportGuard:
    """A finder that refuses the modules that are neither approved nor installed at the site.

    The module ``entry`` must be the approved one. If its package has no ``__init__.py``, Python
    prefers an installed version that has one.
    """

    def __init__(self, installed: Path, closed: Iterable[str], project: str, entry: str) -> None:
        self._entry = entry
        self._on_path = _real(sys.path)
        packages = (folder for folder in self._on_path if folder.name in _PACKAGES)
        self._packages = _real([sysconfig.get_path("stdlib"), *packages])
        self._installed = os.path.realpath(installed)
        self._closed = _real([installed, *closed])  # a link may lead out of the installed copy
        self._project = _real([project] if project else [])
        # Libraries generate modules in the temporary folder and in the user's cache.
        cache = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
        self._generated = _real([tempfile.gettempdir(), "~/.cache", cache])

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Return the result of the later finders; raise ``ImportError`` if it is refused."""
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                break
        else:
            return None
        if name.partition(".")[0] == _OURS or not (spec.origin and spec.has_location):
            return spec
        file = _source_file(spec.loader, spec.origin)
        # An editable install has a finder of its own, and a library decides on its modules' place.
        packages = accumulate(name.split(".")[:-1], "{}.{}".format)
        is_vouched_for = finder is not PathFinder or any(
            self._is_library(package, file) for package in packages
        )
        if self._allows(name, file, is_vouched_for):
            return spec
        text = (
            f"{file} is not part of the app that this site has approved. Move it to a place in the "
            "app that Flower bundles. A library must be installed, or in the PYTHONPATH of join."
        )
        log(WARNING, "%s", text)  # the app may catch the error
        raise ImportError(text, name=name)

    def _is_library(self, package: str, file: Path) -> bool:
        """Return whether an imported package, in which Python has found ``file``, is a library."""
        module = sys.modules.get(package)
        if path := getattr(module, "__file__", None):
            return not self._is_installed(_source_file(getattr(module, "__loader__", None), path))
        # A namespace package has no file that this guard could have checked, and any folder on
        # sys.path can make one. A folder in another place comes from an editable install.
        on_path = _real(sys.path)
        levels = [os.pardir] * len(package.split("."))
        return any(
            file.is_relative_to(folder)
            and not self._is_installed(Path(folder))
            and _real([os.path.abspath(Path(folder, *levels))])[0] not in on_path
            for folder in getattr(module, "__path__", ())
        )

    def _is_installed(self, file: Path) -> bool:
        return Path(os.path.realpath(file)).is_relative_to(self._installed)

    def _allows(self, name: str, file: Path, is_vouched_for: bool) -> bool:
        if self._is_installed(file):
            return file.is_file()  # False inside a zip file, which no bundle has
        if name == self._entry:
            return False
        # With links, a file lies in the folders on its way, and in those of its target.
        parents = Path(os.path.abspath(file)).parents
        folders = {*_real(parents), *Path(os.path.realpath(file)).parents}
        if folders.intersection(self._packages):
            return True
        if folders.intersection(self._closed):
            return False
        depth = name.count(".") + file.name.startswith("__init__.")
        if set(_real(parents[depth : depth + 1])) & (set(self._on_path) - set(self._project)):
            return True
        if folders.intersection(self._project):
            return False
        return is_vouched_for or bool(folders.intersection([*self._generated, *_module_caches()]))


def _source_file(loader: object, path: str) -> Path:
    # A script's modules are read from the installed copy, but have paths in project-dir.
    return Path(getattr(loader, "source_file", path))


def _module_caches() -> list[Path]:
    chosen = ((os.environ.get(name), below) for name, below in _MODULE_CACHES.items())
    return _real(Path(folder, below) for folder, below in chosen if folder)


def _real(folders: Iterable[str | Path]) -> list[Path]:
    return [Path(os.path.realpath(os.path.expanduser(folder))) for folder in folders]
