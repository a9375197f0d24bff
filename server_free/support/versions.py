"""The versions of this package and of Flower, and the error for different protocols."""

from __future__ import annotations

from contextlib import suppress
from functools import cache, lru_cache
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as _installed_version
from importlib.util import find_spec

from .logs import brief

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
    """Return the installed version of Flower."""
    for name in ("flwr", "flwr-nightly"):
        with suppress(PackageNotFoundError):
            return _installed_version(name)
    return "of unknown version"


def untested_flower() -> str:
    """Return a line for the user if the installed Flower is not a tested release, else ""."""
    from packaging.specifiers import SpecifierSet  # clients import this module, and never need it

    with suppress(ValueError):  # the version is unknown
        if SpecifierSet(TESTED_FLOWER).contains(flower_version(), prereleases=True):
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
    there = brief(str(version or "?"), 40)
    is_newer = isinstance(theirs, int) and theirs > ours
    older, wanted = (own, there) if is_newer else (other, plugin_version())
    return (
        f"{other} runs flwr-gossip {there} (protocol {brief(str(theirs), 20)}), but {own} runs "
        f"{plugin_version()} (protocol {ours}); install the same version on both: upgrade {older} "
        f"to {wanted}"
    )


@cache
def has_addon(name: str) -> bool:
    """Return whether this installation has an add-on; the core works without their folder."""
    addons = __name__.partition(".")[0] + ".addons"
    return bool(find_spec(addons) and find_spec(f"{addons}.{name}"))
