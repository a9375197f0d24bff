"""Restores the installed copy of the app that a site has approved with ``join --app``.

All runs share that copy, so it is restored before each run.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Mapping
from pathlib import Path, PurePosixPath

from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.tools.supervisor.app_copy import PROJECT, WRAPPER_FILE

from .app_content import is_code


def restore(folder: Path, files: Mapping[str, bytes], echo: Callable[[str], None]) -> None:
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
