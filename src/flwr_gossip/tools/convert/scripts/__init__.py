"""Converts a project of scripts: finds them and their commands, and writes an app around them."""
