"""Keeps Ray, which runs simulations, from querying cloud metadata addresses when it starts.

Ray's dashboard process asks them which cloud it runs in, even without a dashboard and with usage
statistics off. No setting prevents that, only a file in the user's home folder. Another ``HOME``
would hide the user's data from the clients, and a patch in this process would not reach a Ray that
Flower starts. So this folder goes on ``PYTHONPATH``, where Python finds its ``sitecustomize``.
"""

from __future__ import annotations

import os

__all__ = ["offline_ray_variables"]


def offline_ray_variables() -> dict[str, str]:
    """Return the environment variables for a program that starts Ray, or whose children do."""
    paths = [os.path.dirname(__file__), os.environ.get("PYTHONPATH")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, paths))}
