"""Runs unchanged scripts that call ``start_server``, ``start_client`` or ``start_simulation``."""

from .apps import Scripts

__all__ = ["Scripts"]
