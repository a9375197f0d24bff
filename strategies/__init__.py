"""The ServerApp side: serverless strategies for Flower."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .gossip import Gossip
from .results import GossipResult, SearchResult, Trial
from .saving import save_result
from .search import TeleportationSearch
from .settings import Settings
from .strategy import Decentralized as _Decentralized
from .teleportation import Teleportation

if TYPE_CHECKING:
    from flwr_gossip.addons.serverless.function import serverless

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


def _adapt(planner: _Decentralized, strategy: Any) -> Any:
    # The alias is private, since every other name that this file imports must be in __all__.
    from flwr_gossip.addons.bridge.choice import adapt as _with_facade

    return _with_facade(planner, strategy)


# The bridge imports Gossip and Teleportation, so neither they nor their assembly can import it.
_Decentralized._adapter = staticmethod(_adapt)


def __getattr__(name: str) -> object:
    if name != "serverless":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from flwr_gossip.addons.serverless.function import serverless

    return serverless


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
