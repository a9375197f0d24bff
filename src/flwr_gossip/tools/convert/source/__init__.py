"""Reads a project's Python code and default settings for ``convert``, without running anything."""
