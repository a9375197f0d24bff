"""Reads a project's Python code and its default settings, without running anything."""
