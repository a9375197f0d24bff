"""Broadcast of the global model under ``serverless``: a binary tree, and which holders to ask.

Here, a *holder* is any node that stores the model. The ServerApp, the clients and the simulated
network share these rules.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from flwr_gossip.server_free.arrays.speeds import fastest_first
from flwr_gossip.server_free.sections.model_orders import MOST_HOLDERS

NUM_REPLICAS = 3
"""Nodes that store a round's starting model, in case the strategy discards the round."""


def passing_tree(sources: list[int], receivers: list[int], has_it: bool) -> dict[int, int]:
    """Return node -> its parent in a broadcast tree, in which each node sends at most twice.

    If the ``sources`` have the model already (``has_it``), their children wait for no parent.
    """
    senders = [*sources, *receivers]
    num_direct = 2 * len(sources) if has_it else 0
    return {node: senders[i // 2] for i, node in enumerate(receivers) if i >= num_direct}


class Holders(NamedTuple):
    """The nodes that have a model. ``preferred`` ones share the load; ``slow`` ones are backups."""

    preferred: list[int]
    slow: list[int]

    @staticmethod
    def of(nodes: Sequence[int], speeds: Mapping[int, float]) -> Holders:
        """Rank the nodes, fastest first. ``speeds`` has their bandwidths relative to the median."""
        ranked = fastest_first(nodes, speeds)
        num_fast = sum(speeds.get(node, 1.0) >= 1 for node in nodes) or len(nodes)
        return Holders(ranked[:num_fast], ranked[num_fast:])

    def asked_by(self, offset: int) -> list[int]:
        """Return the holders that a reader tries in order, rotated by its slot to spread load."""
        fast = self.preferred
        rotated = [fast[(offset + n) % len(fast)] for n in range(min(len(fast), MOST_HOLDERS))]
        return (rotated + self.slow[:MOST_HOLDERS])[:MOST_HOLDERS]
