"""Flower internals for running a project's standalone scripts as an app (``tools/scripts/``).

It locates Flower's entry points, such as ``start_server``, so that their calls can be intercepted,
and adds mods to a script's own ClientApp.
"""

from __future__ import annotations

from typing import Any

from flwr.clientapp import ClientApp

from .lookup import PLACES, full_name, missing, module_at
from .mods import Mod, with_first_mods, without_lifespan

_STARTS = (
    "start_server",
    "start_client",
    "start_numpy_client",
    "start_simulation",
    "run_simulation",
)


def start_functions() -> list[tuple[Any, str]]:
    """Return (module, function name) for each way in which a script can import an entry point.

    A script cannot call a function that Flower has removed, so it is an error only if all are gone.
    """
    candidates = [(module_at(path), name) for name in _STARTS for path in PLACES[name]]
    available = [(module, name) for module, name in candidates if hasattr(module, name)]
    if not available:
        raise missing(full_name("start_client"), "Running a project's scripts as an app")
    return available


def with_mods_of(outer: ClientApp, app: ClientApp, without: Mod) -> ClientApp:
    """Return a copy of a script's app behind the mods of ``outer``, without its lifespan."""
    combined = without_lifespan(with_first_mods(app, outer._mods, without))
    # gossip_mod calls a mixer through the last mod of this list. Appending to the list does not
    # change which mods run.
    combined._mods.append(outer._mods[-1])
    return combined


def lifespan_of(app: ClientApp) -> Any:
    """Return the function that makes an app's context manager from a ``Context``."""
    return app._lifespan
