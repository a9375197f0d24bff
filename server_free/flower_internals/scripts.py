"""Flower's functions for scripts, such as ``start_server``."""

from __future__ import annotations

from typing import Any

from .lookup import PLACES, full_name, missing, module_at

_STARTS = ("start_server", "start_client", "start_numpy_client", "start_simulation")


def start_functions() -> list[tuple[Any, str]]:
    """Return each module from which a script can import a ``start_*`` function, and its name.

    A script cannot call one that Flower has removed, so only the loss of all is an error here.
    """
    places = [(module_at(place), name) for name in _STARTS for place in PLACES[name]]
    found = [(module, name) for module, name in places if hasattr(module, name)]
    if not found:
        raise missing(full_name("start_client"), "Running a project's scripts as an app")
    return found
