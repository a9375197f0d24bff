"""The function ``serverless``, which chooses the facade for a strategy's API."""

from __future__ import annotations

from typing import Any, Unpack

from flwr.serverapp.strategy import Strategy

from ...server_free.errors import PlanError
from ...server_free.flower_internals import is_flowers
from ...server_free.topologies import Topology
from ..settings import Options
from .facade import Facade
from .message_api import MessageApiStrategy


def serverless(
    strategy: Any, *, topology: str | Topology = "complete", **options: Unpack[Options]
) -> Any:
    """Return a strategy that gives the result of ``strategy``, while the nodes do the averaging.

    With all nodes, this is ``Gossip("complete", weighting="examples")``. If the strategy samples
    nodes, it is weighted :class:`Teleportation`. The strategy's callbacks and methods are called in
    each round, and the server fetches the mean model when one of them reads it.

    Parameters
    ----------
    strategy : Strategy
        FedAvg, FedProx, FedAvgM, FedAdam, FedYogi or FedAdagrad of either of Flower's APIs, or an
        object of a subclass that saves, logs or schedules.
    topology : str or Topology (default: "complete")
        A sparser topology needs fewer connections, but the nodes' models then differ.
    **options
        See :class:`Settings`. As with FedAvg, ``weighting`` is "examples" and ``evaluate_every``
        is 1 by default, and new nodes are admitted. Options that the strategy has itself are set
        there.

    Returns
    -------
    Strategy
        A strategy of the same API: call its ``start``, or pass it to ``ServerAppComponents``. Its
        other attributes are those of ``strategy``.

    Raises
    ------
    PlanError
        If the strategy needs the models of single nodes. If its source does not show that, the
        error comes in the round in which it reads one, drops a reply or changes the average.

    Examples
    --------
    ::

        strategy = serverless(FedAdam(fraction_train=0.5, eta=0.01))
        result = strategy.start(grid=grid, initial_arrays=arrays, num_rounds=100)
    """
    if isinstance(strategy, Facade):
        raise PlanError("strategy is serverless already: call serverless(...) only once.")
    if isinstance(strategy, Strategy):
        return MessageApiStrategy(strategy, topology, options)
    if is_flowers(strategy, "Strategy"):
        from .old_api import OldApiStrategy  # only now, since Flower may remove its old API

        return OldApiStrategy(strategy, topology, options)
    raise PlanError(
        f"strategy is {strategy!r:.80}, allowed is an object of one of Flower's strategies: "
        "serverless(FedAvg(...))."
    )
