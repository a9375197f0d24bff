"""Checkpointing, and resuming a run with ``resume=`` or under ``flwr-gossip run``."""
