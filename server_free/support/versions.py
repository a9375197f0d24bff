"""The versions of this package and of Flower, and the error for different protocols."""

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

TESTED_FLOWER = ">=1.38,<1.43"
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
    """Return the version of the Flower that is imported, with "+other" if no package has it.

    Flower's own ``__version__`` is that of the package flwr, also if a nightly has replaced it.
    """
    spec = find_spec("flwr")
    found = [dist for name in ("flwr", "flwr-nightly") for dist in distributions(name=name)]
    if not (found and spec and spec.origin):
        return "of unknown version"
    file = Path(spec.origin).resolve()
    owners = [dist for dist in found if _place(dist, "flwr/__init__.py").resolve() == file]
    if len(owners) > 1:  # the one that was installed last has overwritten the other's files
        owners = list(filter(_is_intact, owners))
    return owners[0].version if owners else f"{found[0].version.partition('+')[0]}+other"


def _place(package: Distribution, name: object) -> Path:
    return Path(str(package.locate_file(str(name))))


def _is_intact(package: Distribution) -> bool:
    with suppress(OSError):
        for file in package.files or ():
            if file.hash and file.parts[0] == "flwr":
                digest = hashlib.new(file.hash.mode, _place(package, file).read_bytes()).digest()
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


def mixed_versions(other: str, version: object, theirs: object, own: str, ours: int) -> str:
    """Return a sentence about two sides with different protocols, which names the one to upgrade.

    ``other`` has stated its ``version`` and the protocol ``theirs``. This side is called ``own``,
    and has the protocol ``ours``.
    """
    there = sanitize(str(version or "?"), 40)
    is_newer = isinstance(theirs, int) and theirs > ours
    older, wanted = (own, there) if is_newer else (other, plugin_version())
    return (
        f"{other} runs flwr-gossip {there} (protocol {sanitize(str(theirs), 20)}), but {own} runs "
        f"{plugin_version()} (protocol {ours}); install the same version on both: upgrade {older} "
        f"to {wanted}"
    )


@cache
def has_addon(name: str) -> bool:
    """Return whether this installation has an add-on; the core works without their folder."""
    addons = __name__.partition(".")[0] + ".addons"
    return bool(find_spec(addons) and find_spec(f"{addons}.{name}"))
