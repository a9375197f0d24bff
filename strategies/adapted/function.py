"""The function ``serverless``, which chooses the facade for a strategy's API."""

from __future__ import annotations

from typing import Any, Unpack

from flwr.serverapp.strategy import Strategy

from ...server_free.errors import PlanError
from ...server_free.flower_internals import is_flowers
from ...server_free.topologies import Topology
from ..settings import Options
from ..strategy import Decentralized
from .facade import Facade
from .message_api import MessageApiStrategy


def serverless(
    strategy: Any, *, topology: str | Topology = "complete", **options: Unpack[Options]
) -> Any:
    """Return a strategy that gives the result of ``strategy``, while the nodes do the averaging.

    The strategy runs as it is written: the nodes that it selects train with its configs, and they
    compute the means that it asks for. The ServerApp fetches a mean only if code reads it, or has
    read those of the last two rounds.

    Parameters
    ----------
    strategy : Strategy
        Any strategy of either of Flower's APIs that does not need the numbers in a node's model.
    topology : str or Topology (default: "complete")
        A sparser topology needs fewer connections, but the nodes' models then differ.
    **options
        See :class:`Settings`. As with FedAvg, ``weighting`` is "examples" and ``evaluate_every``
        is 1 by default, and new nodes are admitted. Options that the strategy has itself are set
        there. With ``seed``, that seed draws the nodes instead of Python's ``random``.

    Returns
    -------
    Strategy
        A strategy of the same API: call its ``start``, or pass it to ``ServerAppComponents``. Its
        other attributes are those of ``strategy``.

    Raises
    ------
    PlanError
        If the strategy reads the numbers of a single node's model: at once for Flower's own
        classes, and otherwise in the round in which it does, with the line.

    Examples
    --------
    ::

        strategy = serverless(FedAdam(fraction_train=0.5, eta=0.01))
        result = strategy.start(grid=grid, initial_arrays=arrays, num_rounds=100)
    """
    if isinstance(strategy, Facade):
        raise PlanError("strategy is serverless already: call serverless(...) only once.")
    if isinstance(strategy, Decentralized):
        name = type(strategy).__name__
        raise PlanError(f"{name} needs no server as it is: start it without serverless(...).")
    if isinstance(strategy, Strategy):
        return MessageApiStrategy(strategy, topology, options)
    # A proxy's start is that of the strategy inside it, which never calls the proxy.
    started = getattr(getattr(strategy, "start", None), "__self__", None)
    if isinstance(started, Strategy):
        return MessageApiStrategy(started, topology, options)
    # Flower's old server takes any object with these methods, such as a wrapper.
    has_methods = not isinstance(strategy, type) and hasattr(strategy, "aggregate_fit")
    if is_flowers(strategy, "Strategy") or has_methods:
        from .old_api import facade_of  # only now, since Flower may remove its old API

        return facade_of(strategy, topology, options)
    raise PlanError(
        f"strategy is {strategy!r:.80}, allowed is an object of one of Flower's strategies: "
        "serverless(FedAvg(...))."
    )
