"""The client side: ``gossip_mod`` for ClientApps, ``Scripts``, and the command line.

Both names are imported on first use, so that the command line starts without importing Flower.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .mod import gossip_mod
    from .scripts import Scripts

__all__ = ["Scripts", "gossip_mod"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(".scripts" if name == "Scripts" else ".mod", __name__), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
