"""Restricts which code an order can run at a site that has approved one app (``join --app``).

The site's SuperNode installs only the approved app. But an order can name a class to import, or the
peer that the client uses, and neither may lead to other code. The client checks both with these
functions.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import PathFinder
from pathlib import Path

APPS_VARIABLE = "FLWR_GOSSIP_APPROVED_APPS"
"""The environment variable with the folder in which such a site installs its app."""

DECISION_MARKER_VARIABLE = "FLWR_GOSSIP_DECISION_MARKER"
"""The variable with a random token that marks a SuperNode's output on which runs it admits."""

TRIAL_VARIABLE = "FLWR_GOSSIP_LOCAL_TRIAL"
"""The variable that marks the sites of ``run --local``, which send the texts of their errors."""

_BUILT_IN = "flwr_gossip.server_free.algorithms"


def is_approving() -> bool:
    """Return whether this process belongs to a site that runs only an approved app."""
    return bool(os.environ.get(APPS_VARIABLE))


def is_approved(module: str) -> bool:
    """Return whether importing ``module`` runs only the approved app or a built-in algorithm.

    A module that is already imported is always allowed.
    """
    if module in sys.modules or module.rpartition(".")[0] == _BUILT_IN:
        return True
    apps_folder = Path(os.environ[APPS_VARIABLE]).resolve()
    folders = sys.path
    for part in module.split("."):  # find_spec of importlib.util would import the parents
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return False
        folders = list(spec.submodule_search_locations or ())
        paths = [spec.origin] if spec.origin else folders
        if not all(Path(path).resolve().is_relative_to(apps_folder) for path in paths):
            return False
    return True
