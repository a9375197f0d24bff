"""Decentralized training for Flower: weights go from client to client, not through a server.

Two lines of a Flower project change, one in each app::

    strategy = Gossip(strategy=FedAvg())  # server_app.py
    app = ClientApp(mods=[gossip_mod])    # client_app.py

With ``Gossip`` all nodes train in each round, and with ``Teleportation`` a few. ``serverless``
keeps the exact result of your strategy. ``InProcessGrid`` and ``Network`` simulate the nodes.

Names are imported when they are first used, so ``import flwr_gossip`` costs next to nothing. In a
SuperNode's ClientApp, it also keeps the texts of the app's errors at the site. In any app's
process, it lets Flower end that process, as after ``flwr stop``.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from .server_free.support import process_role as _process_role

if TYPE_CHECKING:
    from .clients import gossip_mod
    from .server_free.rules import Mixer, NodeStatus, Received, Round
    from .server_free.simulation import InProcessGrid, Network
    from .strategies import Gossip, Teleportation, serverless

    __version__: str

__all__ = [
    "Gossip",
    "InProcessGrid",
    "Mixer",
    "Network",
    "NodeStatus",
    "Received",
    "Round",
    "Teleportation",
    "__version__",
    "gossip_mod",
    "serverless",
]

_MODULES = {
    "Gossip": ".strategies",
    "Teleportation": ".strategies",
    "gossip_mod": ".clients",
    "serverless": ".strategies",
    **dict.fromkeys(("InProcessGrid", "Network"), ".server_free.simulation"),
    **dict.fromkeys(("Mixer", "NodeStatus", "Received", "Round"), ".server_free.rules"),
}


def __getattr__(name: str) -> object:
    if name == "__version__":
        from importlib.metadata import version

        return version("flwr-gossip")
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_MODULES[name], __name__), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


# Under Flower's own SuperNode, this import is our first chance, and the app's next line may fail.
if _process_role.is_under_supernode():
    import_module(".clients.user.withheld_errors", __name__).screen_flowers_replies()
# At import, since an app may hang before it starts a strategy.
if _process_role.is_flowers_app():
    import_module(".server_free.flower_internals.endings", __name__).signal_refusals()
