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


def bundled_names(files: Mapping[str, Path | bytes]) -> list[str]:
    """Build a bundle, and return the names of its files; raise ``ValueError`` if Flower refuses."""
    build = require("build_fab_from_files", _FEATURE)
    # pathspec warns of Flower's use of it, once for each pattern.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        content, _ = build(files)
    names = zipfile.ZipFile(io.BytesIO(content)).namelist()
    return sorted(name for name in names if not name.startswith(".info/"))
