"""Decides which nodes compute, replicate and forward a model in a server-directed run.

:class:`.ModelStore` builds its orders with these functions. *Averagers* share the work of computing
a mean, ``keepers`` store a replica, and ``parents`` form a broadcast tree.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from flwr_gossip.addons.serverless.holders import NUM_REPLICAS, passing_tree
from flwr_gossip.server_free.plans import VACANT, has_repeats
from flwr_gossip.server_free.sections.model_orders import COPIES, ModelAtNodes, ModelOrder
from flwr_gossip.strategies.loop.training_run import TrainingRun


@dataclass(frozen=True, slots=True)
class LastRound:
    """The latest round in which nodes have trained."""

    round: int = 0
    previous: int = 0
    """The trained round before ``round``."""
    averagers: tuple[int, ...] = ()
    """Slot -> its node, or ``VACANT`` if it has failed; empty once the parts have been averaged."""
    late: frozenset[int] = frozenset()
    """The nodes that timed out in this round."""
    busy: frozenset[int] = frozenset()
    """The nodes that still work on an order which was closed without them."""

    def can_compute(self, model: ModelAtNodes) -> bool:
        """Return whether a model is a mean of trained models that the peers still have."""
        return bool(model.weights) and model.round >= self.round


def is_concurrent(run: TrainingRun) -> bool:
    """Return whether the nodes of an order can wait for each other, and gain by sharing work."""
    return run.runtime.deployed and not run.runtime.sequential


def is_masked(run: TrainingRun) -> bool:
    """Return whether real sites mask their updates by default."""
    return run.spec.is_masked and run.runtime.deployed


def num_copies(run: TrainingRun) -> int:
    """Return how many nodes store a model that they could not compute again."""
    return COPIES if run.runtime.deployed else 1


def fittest(
    run: TrainingRun,
    last: LastRound,
    preferred: Collection[int],
    tried: Collection[int] = (),
    limit: int = 1,
) -> frozenset[int]:
    """Return up to ``limit`` untried live nodes to store or send a model.

    Late and busy nodes are a last resort. Among the others, the ``preferred`` come first.
    """
    candidates = run.planner.averagers(run.roster.live.difference(tried))
    timely = [node for node in candidates if node not in last.late | last.busy]
    unpreferred = set(timely).difference(preferred)
    timely.sort(key=lambda node: node in unpreferred)
    return frozenset((timely or candidates)[:limit])


def averagers_of(run: TrainingRun, model: ModelAtNodes, last: LastRound) -> tuple[int, ...]:
    """Return slot -> the node that averages its part; empty if one node computes the whole mean."""
    is_newest = model.weights and model.round == last.round and not model.holders
    if not (is_newest and is_concurrent(run) and run.spec.allows_parts):
        return ()
    if has_repeats(run.state.plan, model.round):
        return ()
    averagers = tuple(node if node in run.roster.live else VACANT for node in last.averagers)
    return averagers if set(averagers) - {VACANT} else ()


def order_for(
    run: TrainingRun,
    model: ModelAtNodes,
    nodes: Sequence[int],
    trains: bool,
    averagers: tuple[int, ...] = (),
) -> ModelOrder:
    """Return the order by which ``nodes`` get a model from its holders, or from the averagers."""
    openers = set(model.sealed.holders if model.sealed else ()).intersection(nodes)
    sources = set(averagers or model.holders) - {VACANT}
    parents: dict[int, int] = {}
    if is_concurrent(run):
        receivers = [node for node in nodes if node not in sources and node not in openers]
        parents = passing_tree(sorted(sources), receivers, has_it=not averagers)
    # All averagers store their averages: if these differ, the ServerApp may pick any of them.
    replicas = {*parents.values(), *averagers} - {VACANT}
    if trains and not (is_masked(run) and model.holders):  # masked sums need the room
        replicas.update(nodes[:NUM_REPLICAS])
    elif run.runtime.deployed and not trains:  # most of them will train this model next
        replicas.update(node for node in nodes if node not in model.holders)
    return ModelOrder(
        model=model, averagers=averagers, parents=parents, keepers=frozenset(replicas)
    )


def with_replicas(model: ModelAtNodes, keepers: Collection[int], round: int) -> ModelAtNodes:
    """Return the model with ``keepers`` as holders, which have stored it under ``round``."""
    if not keepers:
        return model
    old_holders = model.holders if model.stored == round else ()
    return replace(model, holders=tuple(sorted({*old_holders, *keepers})), stored=round)
