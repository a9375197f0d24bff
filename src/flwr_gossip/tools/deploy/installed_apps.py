"""Removes an app that Flower has installed only in part, as on a full disk or in a crash.

Flower takes an app for installed as soon as its folder exists, so it never repairs one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path

from ...server_free.files import delete_folder, flower_home


def remove_if_partial(bundle: str, files: Mapping[str, bytes], say: Callable[[str], None]) -> None:
    """Remove the app with the hash ``bundle`` if one of its ``files`` is missing or cut short.

    If the app has written into its folder, the folder is only renamed.
    """
    for folder in flower_home().glob(f"apps/*.{bundle[:8]}"):
        if not any(_is_unfinished(folder / name, content) for name, content in files.items()):
            continue
        say(f"Removing the half-installed app {folder}. Flower installs it again.")
        if _has_other_content(folder, files):
            kept = folder.rename(f"{folder}.{time.time_ns()}.kept")
            say(f"The files that it has written are in {kept}.")
        else:
            delete_folder(folder)


def _is_unfinished(file: Path, content: bytes) -> bool:
    if not file.is_file():
        return True
    return file.stat().st_size < len(content) and content.startswith(file.read_bytes())


def _has_other_content(folder: Path, files: Mapping[str, bytes]) -> bool:
    for file in folder.rglob("*"):
        if file.is_file() and file.suffix != ".pyc":
            content = files.get(file.relative_to(folder).as_posix())
            if content is None or not content.startswith(file.read_bytes()):
                return True
    return False
