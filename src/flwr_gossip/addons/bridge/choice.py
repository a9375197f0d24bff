"""Wraps a project's strategy in the facade for its Flower API, or explains why it cannot.

A facade is the proxy that ``serverless(strategy)`` or ``Gossip(strategy=...)`` returns. The
``planner`` is the Gossip or Teleportation object that supplies the plan; ``serverless`` has none.
"""

from __future__ import annotations

from typing import Any

from flwr.serverapp.strategy import Strategy

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import is_flowers
from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.strategies.settings import Options
from flwr_gossip.strategies.strategy import Decentralized

from .facade import Facade
from .message_api import MessageApiStrategy


def adapt(planner: Decentralized, strategy: Any | None) -> Any:
    """Return the facade that runs a project's ``strategy`` with the plan of ``planner``.

    ``strategy`` is None if Flower's old server has called ``planner`` directly.
    """
    if strategy is None:
        # Imported lazily, since Flower may remove its old API.
        from .old_api import take_place_of

        return take_place_of(planner)
    return facade_for(strategy, "auto", planner._written_options(), planner)


def facade_for(
    strategy: Any, topology: str | Topology, options: Options, planner: Decentralized | None = None
) -> Any:
    label = type(planner).__name__ if planner else "serverless"
    if isinstance(strategy, Facade) and strategy._label == label == "serverless":
        raise PlanError("strategy is serverless already: call serverless(...) only once.")
    if isinstance(strategy, Facade | Decentralized):
        name = strategy._label if isinstance(strategy, Facade) else type(strategy).__name__
        raise PlanError(f"{name} needs no server as it is: start it without {label}(...).")
    if isinstance(strategy, Strategy):
        return MessageApiStrategy(strategy, topology, options, planner)
    # Unwrap a proxy whose start is bound to the strategy inside it, which never calls the proxy.
    inner = getattr(getattr(strategy, "start", None), "__self__", None)
    if isinstance(inner, Strategy):
        return MessageApiStrategy(inner, topology, options, planner)
    # Flower's old server takes any object with these methods, such as a wrapper.
    has_methods = not isinstance(strategy, type) and hasattr(strategy, "aggregate_fit")
    if is_flowers(strategy, "Strategy") or has_methods:
        # Imported lazily, since Flower may remove its old API.
        from .old_api import facade_of

        return facade_of(strategy, topology, options, planner)
    call = f"{label}({'strategy=' if planner else ''}FedAvg(...))"
    if hasattr(strategy, "start") and not isinstance(strategy, type):
        name = type(strategy).__name__
        raise PlanError(
            f"{name} does not inherit from Flower's Strategy. If it calls the start of another "
            f"strategy, wrap that inner strategy instead: {name}({call}). If it has a loop of its "
            "own, let it inherit from Strategy."
        )
    raise PlanError(
        "strategy must be an instance of one of Flower's strategies, "
        f"got {strategy!r:.80}: write {call}."
    )
