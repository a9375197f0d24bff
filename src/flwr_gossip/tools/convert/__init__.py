"""Reads and edits a project for ``flwr-gossip convert``. Start at ``planning.py``."""

from importlib import import_module
from typing import Any

# Earlier releases had these names here. They are imported on demand, since `flwr-gossip new` needs
# only a small part of this package.
_MODULES = {"convert_app": "..convert_command", "plan_conversion": ".planning"}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name], __name__), name)
