"""Removes apps that Flower has installed for earlier runs, or has installed only in part.

Flower takes an app for installed as soon as its folder exists, so it never repairs one after a full
disk or a crash. Nor does it ever delete one, and each ``flwr-gossip run`` brings a new one.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from flwr_gossip.server_free.files import delete_folder, flower_home, to_json, write_atomic


def remove_if_partial(bundle: str, files: Mapping[str, bytes], echo: Callable[[str], None]) -> None:
    """Remove the app with the hash ``bundle`` if one of its ``files`` is missing or cut short.

    If the app has written into its folder, the folder is only renamed.
    """
    for folder in flower_home().glob(f"apps/*.{bundle[:8]}"):
        if not any(_is_unfinished(folder / name, content) for name, content in files.items()):
            continue
        echo(f"Removing the half-installed app {folder}. Flower installs it again.")
        if _has_other_content(folder, files):
            backup = folder.rename(f"{folder}.{time.time_ns()}.kept")
            echo(f"The files that it has written are in {backup}.")
        else:
            delete_folder(folder)


def remove_earlier(bundle: str, files: Mapping[str, bytes]) -> None:
    """Remove a SuperNode's earlier apps, and record the current app's ``files`` for the next call.

    Call it while no ClientApp runs. If a run is not over, Flower installs its app again with the
    next message. An app stays if it has written into its folder, or if its files were not recorded.
    """
    manifests = flower_home() / "app-files"
    for folder in flower_home().glob("apps/*"):
        with suppress(OSError, ValueError):
            checksums = json.loads((manifests / folder.name[-8:]).read_bytes())
            if not folder.name.endswith(bundle[:8]) and all(
                name in checksums and checksums[name] == crc32(file.read_bytes())
                for name, file in _files_of(folder).items()
            ):
                delete_folder(folder)
    with suppress(OSError):  # a full disk must not end the SuperNode
        manifests.mkdir(exist_ok=True)
        write_atomic(
            manifests / bundle[:8], [to_json({name: crc32(files[name]) for name in files})]
        )


def set_aside_unapproved(home: Path, approved: str, echo: Callable[[str], None]) -> None:
    """Move a site's apps aside, unless it has run only the bundle with the hash ``approved``.

    Flower trusts any folder with the right name, in which the hash has only eight digits. A site
    without ``--app`` gives "", and keeps its apps.
    """
    mark, apps = home / "approved-bundle", home / "apps"
    if not approved:
        mark.unlink(missing_ok=True)
    elif not (mark.exists() and mark.read_bytes() == approved.encode()):
        if any(apps.glob("*")):
            backup = apps.rename(f"{apps}.{time.time_ns()}.kept")
            echo(f"The apps of earlier runs, with any files that they wrote, are now in {backup}.")
        write_atomic(mark, [approved.encode()])


def _files_of(folder: Path) -> dict[str, Path]:
    """Return the files of an installed app by their names in its bundle, without bytecode."""
    return {
        file.relative_to(folder).as_posix(): file
        for file in folder.rglob("*")
        if (file.is_file() or file.is_symlink()) and file.suffix != ".pyc"
    }


def _is_unfinished(file: Path, content: bytes) -> bool:
    if not file.is_file():
        return True
    return file.stat().st_size < len(content) and content.startswith(file.read_bytes())


def _has_other_content(folder: Path, files: Mapping[str, bytes]) -> bool:
    return not all(
        name in files and files[name].startswith(file.read_bytes())
        for name, file in _files_of(folder).items()
    )
