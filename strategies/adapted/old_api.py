"""An old import path, kept so that pickles of versions 0.8 and 0.9 load."""

from __future__ import annotations

from flwr_gossip.strategies.bridge.old_api import OldApiStrategy, facade_of  # noqa: F401
