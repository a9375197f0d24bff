"""The ClientApp that a site with ``join --app`` puts around the approved one.

It is in place before any code of the app runs. So it also withholds the errors of an import, of a
lifespan and of an app without ``gossip_mod``, and it sees all of the app's imports.
"""

from __future__ import annotations

import os
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from logging import WARNING
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from ...clients.user.withheld_errors import error_reply, screened
from ...server_free.support.logs import log

_PACKAGES = {"site-packages", "dist-packages"}
_OURS = __name__.partition(".")[0]


class GuardedApp(ClientApp):
    """Runs the ClientApp at ``reference``, from the installed copy that has the file ``wrapper``.

    No module is imported from the ``closed`` folders, nor from the node's ``project-dir``.
    """

    def __init__(self, reference: str, wrapper: str, closed: Sequence[str]) -> None:
        super().__init__()
        self._reference = reference
        self._installed = Path(wrapper).parent
        self._closed = closed

    def __call__(self, message: Message, context: Context) -> Message:
        """Return the app's reply, or an error reply without the text of the error."""
        project = str((context.run_config | context.node_config).get("project-dir", ""))
        guard = _ImportGuard(self._installed, self._closed, os.path.expanduser(project))
        sys.meta_path.insert(0, guard)
        try:
            return screened(resolve_name(self._reference)(message, context))
        except Exception as error:
            return error_reply(error, message)
        finally:
            sys.meta_path.remove(guard)


class _ImportGuard:
    """A finder that refuses the modules that are neither approved nor installed at the site."""

    def __init__(self, installed: Path, closed: Iterable[str], project: str) -> None:
        self._installed = _real([installed, sysconfig.get_path("stdlib")])
        self._closed = _real(closed)
        self._project = _real([project] if os.path.isabs(project) else [])
        self._on_path = _real(sys.path)
        # Libraries such as PyTorch generate modules there.
        caches = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        self._generated = _real([tempfile.gettempdir(), caches])

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        """Return the result of the later finders; raise ``ImportError`` if it is refused."""
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if spec := finder.find_spec(name, path, target):
                break
        else:
            return None
        if name.partition(".")[0] == _OURS or not (spec.origin and spec.has_location):
            return spec
        # An editable install has a finder of its own, and a package decides on its modules' place.
        parent = getattr(sys.modules.get(name.partition(".")[0]), "__file__", None)
        if self._allows(Path(spec.origin), is_vouched_for=finder is not PathFinder or bool(parent)):
            return spec
        text = (
            f"{spec.origin} is not part of the app that this site has approved. Move it to a place "
            "in the app that Flower bundles, or install it as a package."
        )
        log(WARNING, "%s", text)  # the app may catch the error
        raise ImportError(text, name=name)

    def _allows(self, file: Path, is_vouched_for: bool) -> bool:
        real = Path(os.path.realpath(file))
        if _is_in(real, self._installed) or _PACKAGES.intersection(file.parts):
            return True
        reached = {real, *_real(file.parents)}  # a link leads out of a folder
        if reached.intersection(self._closed) or _is_in(real, self._closed):
            return False
        if is_vouched_for or real.parent in self._on_path or real.parent.parent in self._on_path:
            return True
        return _is_in(real, self._generated) and not reached.intersection(self._project)


def _real(folders: Iterable[str | Path]) -> list[Path]:
    return [Path(os.path.realpath(one)) for one in folders]


def _is_in(file: Path, folders: Iterable[Path]) -> bool:
    return any(map(file.is_relative_to, folders))
