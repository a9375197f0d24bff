"""Flower's builder of the bundle (FAB) that ``flwr run`` sends to the sites."""

from __future__ import annotations

import io
import warnings
import zipfile
from collections.abc import Mapping
from pathlib import Path

from .lookup import require

_FEATURE = "Checking the app's bundle"


def app_files(folder: Path) -> dict[str, Path]:
    """Return the files from which Flower chooses, by their names in a bundle."""
    return dict(require("collect_files", _FEATURE)(folder.resolve()))


def build_bundle(files: Mapping[str, Path | bytes]) -> bytes:
    """Return the bundle that Flower makes of these files; raise ``ValueError`` if it refuses."""
    build = require("build_fab_from_files", _FEATURE)
    # pathspec warns of Flower's use of it, once for each pattern.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        content: bytes = build(files)[0]
    return content


def files_in(bundle: bytes) -> dict[str, bytes]:
    """Return the app's files in a bundle, by their names."""
    with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
        names = [name for name in archive.namelist() if not name.startswith(".info/")]
        return {name: archive.read(name) for name in names}


def bundled_names(files: Mapping[str, Path | bytes]) -> list[str]:
    """Build a bundle, and return the names of its files; raise ``ValueError`` if Flower refuses."""
    return sorted(files_in(build_bundle(files)))
