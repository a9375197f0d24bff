"""The client side: ``gossip_mod`` for ClientApps, and ``Scripts``.

Both names are imported on first use, so an app loads only the one that it needs.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flwr_gossip.tools.scripts import Scripts

    from .mod import gossip_mod

__all__ = ["Scripts", "gossip_mod"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(
        import_module("..tools.scripts" if name == "Scripts" else ".mod", __name__), name
    )


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
