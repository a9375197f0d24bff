"""The limits on orders at a site that has ``join --app``.

Its SuperNode installs only the approved app. But an order can name a class, or the client's peer,
and neither may lead to other code.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import PathFinder
from pathlib import Path

APPS_VARIABLE = "FLWR_GOSSIP_APPROVED_APPS"
"""The environment variable with the folder in which such a site installs its app."""

DECISION_MARKER_VARIABLE = "FLWR_GOSSIP_DECISION_MARKER"
"""The variable with a random token that marks the site's decisions in its programs' output."""

_BUILT_IN = "flwr_gossip.server_free.algorithms"


def is_approving() -> bool:
    """Return whether this process belongs to such a site."""
    return bool(os.environ.get(APPS_VARIABLE))


def is_approved(module: str) -> bool:
    """Return whether importing a module at such a site runs only the app's code, or our own."""
    if module in sys.modules or module.rpartition(".")[0] == _BUILT_IN:
        return True
    apps = Path(os.environ[APPS_VARIABLE]).resolve()
    folders = sys.path
    for part in module.split("."):  # find_spec of importlib.util would import the parents
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return False
        folders = list(spec.submodule_search_locations or ())
        places = [spec.origin] if spec.origin else folders
        if not all(Path(place).resolve().is_relative_to(apps) for place in places):
            return False
    return True
