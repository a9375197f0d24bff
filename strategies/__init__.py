"""The ServerApp side: serverless strategies for Flower."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .bridge.choice import adapt as _adapt
from .gossip import Gossip
from .results import GossipResult, SearchResult, Trial
from .saving import save_result
from .search import TeleportationSearch
from .settings import Settings
from .strategy import Decentralized as _Decentralized
from .teleportation import Teleportation

if TYPE_CHECKING:
    from flwr_gossip.addons.serverless.function import serverless

# The adapter for ``strategy=`` imports Gossip and Teleportation, so they cannot import it.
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


def __getattr__(name: str) -> object:
    if name != "serverless":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from flwr_gossip.addons.serverless.function import serverless

    return serverless


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
