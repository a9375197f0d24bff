"""Removes an app that Flower has installed only in part, as on a full disk or in a crash.

Flower takes an app for installed as soon as its folder exists, so it never repairs one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ...server_free.files import delete_folder, flower_home


def remove_if_partial(bundle: str, files: Mapping[str, bytes], say: Callable[[str], None]) -> None:
    """Delete the app with the hash ``bundle`` if one of its ``files`` is missing or cut short."""
    for folder in flower_home().glob(f"apps/*.{bundle[:8]}"):
        for name, content in files.items():
            file = folder / name
            if not file.exists() or file.stat().st_size < len(content):
                say(f"Removing the half-installed app {folder}. Flower installs it again.")
                delete_folder(folder)
                break
