"""Detects the installed versions of flwr-gossip and Flower, and words messages about mismatches."""

from __future__ import annotations

import hashlib
from base64 import urlsafe_b64encode
from contextlib import suppress
from functools import cache, lru_cache
from importlib.metadata import Distribution, PackageNotFoundError, distributions
from importlib.metadata import version as _installed_version
from importlib.util import find_spec
from pathlib import Path

from .logs import sanitize

TESTED_FLOWER = ">=1.38,<1.48"
"""The releases of Flower that the tests have run with."""


@lru_cache(maxsize=1)
def plugin_version() -> str:
    """Return the installed version of flwr-gossip."""
    try:
        return _installed_version("flwr-gossip")
    except PackageNotFoundError:
        return "unknown"


@lru_cache(maxsize=1)
def flower_version() -> str:
    """Return the imported Flower's version, with "+other" if no installed package owns its files.

    Flower's own ``__version__`` comes from the package flwr, even if a nightly has replaced it.
    """
    spec = find_spec("flwr")
    installed = [dist for name in ("flwr", "flwr-nightly") for dist in distributions(name=name)]
    if not (installed and spec and spec.origin):
        return "of unknown version"
    file = Path(spec.origin).resolve()
    owners = [dist for dist in installed if _locate(dist, "flwr/__init__.py").resolve() == file]
    if len(owners) > 1:  # the package installed last has overwritten the other's files
        owners = list(filter(_is_intact, owners))
    return owners[0].version if owners else f"{installed[0].version.partition('+')[0]}+other"


def _locate(package: Distribution, name: object) -> Path:
    return Path(str(package.locate_file(str(name))))


def _is_intact(package: Distribution) -> bool:
    """Return whether the package's Flower files match their recorded hashes."""
    with suppress(OSError):
        for file in package.files or ():
            if file.hash and file.parts[0] == "flwr":
                digest = hashlib.new(file.hash.mode, _locate(package, file).read_bytes()).digest()
                if urlsafe_b64encode(digest).rstrip(b"=").decode() != file.hash.value:
                    return False
        return True
    return False


def untested_flower() -> str:
    """Return a line for the user if the installed Flower is not a tested release, else ""."""
    from packaging.specifiers import SpecifierSet  # clients import this module, and never need it
    from packaging.version import Version

    with suppress(ValueError):  # the version is unknown
        version = Version(flower_version())
        if not (version.is_prerelease or version.local) and version in SpecifierSet(TESTED_FLOWER):
            return ""
    return (
        f"Flower {flower_version()} is untested: flwr-gossip {plugin_version()} was tested with "
        f"flwr{TESTED_FLOWER}. If something seems wrong, look for a newer flwr-gossip."
    )


def mixed_versions(other: str, version: object, theirs: object, local: str, ours: int) -> str:
    """Return a sentence about a protocol mismatch, which says which side to upgrade.

    The remote side, named ``other``, has stated its ``version`` and the protocol number ``theirs``.
    This side is named ``local``, and has the protocol number ``ours``.
    """
    stated = sanitize(str(version or "?"), 40)
    is_newer = isinstance(theirs, int) and theirs > ours
    older, target = (local, stated) if is_newer else (other, plugin_version())
    return (
        f"{other} runs flwr-gossip {stated} (protocol {sanitize(str(theirs), 20)}), but {local} "
        f"runs {plugin_version()} (protocol {ours}); install the same version on both: upgrade "
        f"{older} to {target}"
    )


@cache
def has_addon(name: str) -> bool:
    """Return whether this installation has an add-on; the core works without their folder."""
    addons = __name__.partition(".")[0] + ".addons"
    return bool(find_spec(addons) and find_spec(f"{addons}.{name}"))
