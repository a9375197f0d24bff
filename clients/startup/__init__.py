"""Lets ``join`` and ``supernode`` run our code in a ClientApp's process before the app is imported.

Flower starts that process, so the only way in is a ``sitecustomize`` module on its ``PYTHONPATH``.
"""

from __future__ import annotations

import os

__all__ = ["startup_variables"]


def startup_variables() -> dict[str, str]:
    """Return the environment variables with which a SuperNode's ClientApps load that module."""
    folders = [os.path.dirname(os.path.abspath(__file__)), os.environ.get("PYTHONPATH")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, folders))}
