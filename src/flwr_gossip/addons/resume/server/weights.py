"""Decides whether enough sites are left to resume a training, by their weights in the average.

The ServerApp refuses to resume if the missing sites have more than half of the weight.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from statistics import fmean

from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.server_free.support.names import node_name
from flwr_gossip.strategies.nodes.joining import Member

Weights = Mapping[int, float]
"""Node -> its weight in the common model."""


def weights_of(nodes: Iterable[int], examples: Weights) -> Weights:
    """Return the weights of ``nodes``. A node whose ``examples`` are unknown gets their mean."""
    mean = fmean(examples.values()) if any(examples.values()) else 0.0
    return {node: examples.get(node, mean) if mean else 1.0 for node in nodes}


def missing_share(weights: Weights, missing: Collection[int]) -> float:
    """Return the part of all weight that the ``missing`` nodes have, from 0 to 1."""
    total = sum(weights.values())
    return sum(w for node, w in weights.items() if node in missing) / total if total else 0.0


def lacks_most(weights: Weights, missing: Collection[int]) -> bool:
    """Return whether the ``missing`` nodes have more than half of the weight."""
    return missing_share(weights, missing) > 0.5 + 1e-9


def missing_text(weights: Weights, missing: Collection[int], members: Sequence[Member]) -> str:
    """Name the missing nodes, the heaviest first, and their share of the weight."""
    nodes = sorted(weights.keys() & set(missing), key=lambda node: (-weights[node], node))
    names = format_list([node_name(node, members[node].identity) for node in nodes], max_names=8)
    return f"{names}, with {100 * missing_share(weights, missing):.0f} % of the weight"
