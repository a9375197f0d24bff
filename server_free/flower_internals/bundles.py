"""Builds and reads the bundle (FAB) that ``flwr run`` sends to the sites."""

from __future__ import annotations

import io
import math
import warnings
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from .lookup import module_at, require, warn_missing

_FEATURE = "Checking the app's bundle"
_READER = "get_fused_config_from_fab"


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


def files_in(bundle: bytes, most_bytes: float = math.inf) -> dict[str, bytes]:
    """Return the app's files in a bundle, by their names; raise ``ValueError`` if too large."""
    with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
        entries = archive.infolist()
        # With later methods, zipfile unpacks more than the stated size before it notices.
        is_bounded = all(one.compress_type <= zipfile.ZIP_DEFLATED for one in entries)
        if not is_bounded or sum(one.file_size for one in entries) > most_bytes:
            raise ValueError(f"its files may have more than {most_bytes:,} bytes")
        names = [name for name in archive.namelist() if not name.startswith(".info/")]
        return {name: archive.read(name) for name in names}


def bundled_names(files: Mapping[str, Path | bytes]) -> list[str]:
    """Build a bundle, and return the names of its files; raise ``ValueError`` if Flower refuses."""
    return sorted(files_in(build_bundle(files)))


def install(bundle: bytes) -> Path:
    """Return the folder from which Flower loads a bundle; it is unpacked there if it is missing."""
    return Path(require("install_from_fab", "--app")(bundle, skip_prompt=True))


def watch_arriving_bundles(watch: Callable[[bytes], None]) -> None:
    """Have the SuperNode of this process call ``watch`` once in each run, before its ClientApp."""
    module = module_at("flwr.supernode.start_client_internal")
    read = getattr(module, _READER, None)
    if read is None:
        warn_missing(_READER, "Removing a half-installed app")
        return

    def watched(bundle: bytes, *others: Any, **options: Any) -> Any:
        watch(bundle)
        return read(bundle, *others, **options)

    setattr(module, _READER, watched)
