"""Flower's functions for scripts, such as ``start_server``, and a script's own ClientApp."""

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
    """Return each module from which a script can import such a function, and its name.

    A script cannot call one that Flower has removed, so only the loss of all is an error here.
    """
    places = [(module_at(place), name) for name in _STARTS for place in PLACES[name]]
    found = [(module, name) for module, name in places if hasattr(module, name)]
    if not found:
        raise missing(full_name("start_client"), "Running a project's scripts as an app")
    return found


def with_mods_of(outer: ClientApp, app: ClientApp, without: Mod) -> ClientApp:
    """Return a copy of a script's app behind the mods of ``outer``, without its lifespan."""
    joined = without_lifespan(with_first_mods(app, outer._mods, without))
    # gossip_mod has the last mod of this list call a mixer. The list does not decide what runs.
    joined._mods.append(outer._mods[-1])
    return joined


def lifespan_of(app: ClientApp) -> Any:
    """Return the function that makes an app's context manager from a ``Context``."""
    return app._lifespan
