"""The ServerApp side: serverless strategies for Flower."""

from __future__ import annotations

from .adapted.function import adapt, serverless
from .gossip import Gossip
from .results import GossipResult, SearchResult, Trial
from .saving import save_result
from .search import TeleportationSearch
from .settings import Settings
from .strategy import Decentralized
from .teleportation import Teleportation

# The adapter builds on Gossip and Teleportation, so they cannot import it.
Decentralized._adapter = staticmethod(adapt)

__all__ = [
    "Gossip",
    "GossipResult",
    "SearchResult",
    "Settings",
    "Teleportation",
    "TeleportationSearch",
    "Trial",
    "save_result",
    "serverless",
]
