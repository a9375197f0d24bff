"""Flower's functions for scripts, such as ``start_server``."""

from __future__ import annotations

import re
from inspect import signature
from pathlib import Path
from typing import Any

from flwr.app import Context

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


def client_of(client_fn: Any, context: Context) -> Any:
    """Return the ``Client`` of a ``client_fn`` that takes either a context or a ``cid``."""
    # Flower's rule. Its own adapter would log a deprecation in each call.
    first = next(iter(signature(client_fn).parameters.values()))
    takes_cid = first.annotation in (str, "str") or first.name == "cid"
    cid = str(context.node_config.get("partition-id", context.node_id))
    return client_fn(cid if takes_cid else context).to_client()


def is_installed_app(folder: Path) -> bool:
    """Return True for a folder into which Flower has unpacked a FAB: ``apps/NAME.VERSION.HASH``."""
    return bool(re.fullmatch(r".+\.\d+\.[0-9a-f]{8}", folder.name))
