"""The ServerApp side: serverless strategies for Flower."""

from __future__ import annotations

from .adapted.function import adapt as _adapt
from .adapted.function import serverless
from .gossip import Gossip
from .results import GossipResult, SearchResult, Trial
from .saving import save_result
from .search import TeleportationSearch
from .settings import Settings
from .strategy import Decentralized as _Decentralized
from .teleportation import Teleportation

# The adapter builds on Gossip and Teleportation, so they cannot import it.
_Decentralized._adapter = staticmethod(_adapt)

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
