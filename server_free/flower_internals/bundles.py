"""Builds, reads and installs bundles (FABs), the zipped apps that ``flwr run`` sends to sites.

The command-line tools call Flower's own packaging code through this module.
"""

from __future__ import annotations

import io
import math
import warnings
import zipfile
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.runs.ignore_files import GITIGNORE

from .lookup import module_at, require, warn_missing

_FEATURE = "Checking the app's bundle"
_READER = "get_fused_config_from_fab"


def app_files(folder: Path) -> dict[str, Path]:
    """Return the candidate files for a bundle of ``folder``, by their names in the bundle."""
    return dict(require("collect_files", _FEATURE)(folder.resolve()))


def build_bundle(files: Mapping[str, Path | bytes]) -> bytes:
    """Return the bundle that Flower makes of these files; raise ``ValueError`` if it refuses."""
    build = require("build_fab_from_files", _FEATURE)
    # pathspec warns of Flower's use of it, once for each pattern.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        content: bytes = build(files)[0]
    return content


def files_in(bundle: bytes, max_bytes: float = math.inf) -> dict[str, bytes]:
    """Return the app's files in a bundle, by their names; raise ``ValueError`` if too large."""
    with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
        entries = archive.infolist()
        # With newer compression methods, zipfile unpacks more than the stated size before it
        # notices.
        is_bounded = all(entry.compress_type <= zipfile.ZIP_DEFLATED for entry in entries)
        if not is_bounded or sum(entry.file_size for entry in entries) > max_bytes:
            raise ValueError(f"its files may have more than {max_bytes:,} bytes")
        names = [name for name in archive.namelist() if not name.startswith(".info/")]
        return {name: archive.read(name) for name in names}


def bundled_names(files: Mapping[str, Path | bytes]) -> list[str]:
    """Build a bundle, and return the names of its files; raise ``ValueError`` if Flower refuses."""
    return sorted(files_in(build_bundle(files)))


def passing_names(names: Iterable[str], gitignore: bytes, app: Mapping[str, Any]) -> list[str]:
    """Return the names that a bundle would have, without reading a file or building it.

    ``app`` is the table [tool.flwr.app]. Unlike in a build, its patterns need not match a file.
    pyproject.toml is never among the result. Raises ``ValueError`` or ``TypeError`` if a pattern
    is invalid, or a path too deep.
    """
    files = dict.fromkeys(names, b"") | {GITIGNORE: gitignore}
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        published = require("filter_paths_for_publish", _FEATURE)(files)
        allowed = require("get_filtered_fab_paths", _FEATURE)(published, {})
        included = require("build_pathspec", _FEATURE)(app.get("fab-include", ["*"]))
        excluded = require("build_pathspec", _FEATURE)(app.get("fab-exclude", []))
    return [name for name in allowed if included.match_file(name) and not excluded.match_file(name)]


def install(bundle: bytes) -> Path:
    """Unpack a bundle unless it is installed, and return the folder from which Flower loads it."""
    return Path(require("install_from_fab", "--app")(bundle, skip_prompt=True))


def watch_arriving_bundles(watch: Callable[[bytes], None]) -> None:
    """Patch this process's SuperNode to call ``watch`` once in each run, before its ClientApp."""
    module = module_at("flwr.supernode.start_client_internal")
    read = getattr(module, _READER, None)
    if read is None:
        warn_missing(_READER, "Removing a half-installed app")
        return

    def watch_and_read(bundle: bytes, *args: Any, **kwargs: Any) -> Any:
        watch(bundle)
        return read(bundle, *args, **kwargs)

    setattr(module, _READER, watch_and_read)
