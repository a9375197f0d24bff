"""Reads and edits a project for ``flwr-gossip convert``. Start at ``planning.py``."""
