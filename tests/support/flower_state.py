"""A snapshot of Flower and ``time``. As a program, it prints what some imports change."""

from __future__ import annotations

import sys
from importlib import import_module
from types import FunctionType
from typing import Any


def snapshot() -> dict[str, Any]:
    """Return the attributes of the loaded modules, and those of their classes and functions."""
    found: dict[str, Any] = {}

    def add(path: str, owner: object, depth: int) -> None:
        for name, value in list(vars(owner).items()):
            if name in ("__warningregistry__", "__slotnames__"):  # Python's own caches
                continue
            found[f"{path}.{name}"] = value
            if isinstance(value, FunctionType):
                found[f"{path}.{name}.__code__"] = value.__code__
                found[f"{path}.{name}.__kwdefaults__"] = value.__kwdefaults__
                found[f"{path}.{name}.__wrapped__"] = vars(value).get("__wrapped__")
            elif depth == 0 and isinstance(value, type) and value.__module__ == path:
                add(f"{path}.{name}", value, 1)

    for name, module in list(sys.modules.items()):
        if name == "time" or name.partition(".")[0] == "flwr":
            add(name, module, 0)
    return found


def changes(before: dict[str, Any]) -> list[str]:
    """Return the attributes that were replaced, removed or added to an existing class."""
    after = snapshot()
    changed = [path for path, value in before.items() if after.get(path, after) is not value]
    added = after.keys() - before.keys()
    owners = {path: before.get(path.rpartition(".")[0]) for path in added}
    return changed + [path for path, owner in owners.items() if isinstance(owner, type)]


if __name__ == "__main__":
    for public in ("app", "client", "clientapp", "server.workflow", "serverapp", "simulation"):
        import_module(f"flwr.{public}")
    first = snapshot()
    for name in sys.argv[1:]:
        import_module(name)
    print(changes(first))
    lookup = import_module("flwr_gossip.server_free.flower_internals.lookup")
    print(lookup.module_at.cache_info().currsize, "internal modules were looked up")
