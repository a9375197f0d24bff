"""Says how an ordered model spreads among the nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from flwr_gossip.server_free.arrays.speeds import fastest_first
from flwr_gossip.server_free.sections.model_orders import MOST_HOLDERS

NUM_REPLICAS = 3
"""Nodes that keep the start of a training, for the case that the strategy discards the round."""


def passing_tree(sources: list[int], others: list[int], has_it: bool) -> dict[int, int]:
    """Return node -> the node that it waits for, so that each sends the model at most twice."""
    senders = [*sources, *others]
    direct = 2 * len(sources) if has_it else 0
    return {node: senders[place // 2] for place, node in enumerate(others) if place >= direct}


class Holders(NamedTuple):
    """The nodes that have a model: those that share the sending, and those on slow lines."""

    preferred: list[int]
    slow: list[int]

    @staticmethod
    def of(nodes: Sequence[int], speeds: Mapping[int, float]) -> Holders:
        """Return the holders with the fastest first; ``speeds`` is that of :class:`.Sharing`."""
        ranked = fastest_first(nodes, speeds)
        num_usual = sum(speeds.get(node, 1.0) >= 1 for node in nodes) or len(nodes)
        return Holders(ranked[:num_usual], ranked[num_usual:])

    def asked_by(self, turn: int) -> list[int]:
        """Return those that a reader asks one after another. Readers take turns by their slots."""
        usual = self.preferred
        asked = [usual[(turn + n) % len(usual)] for n in range(min(len(usual), MOST_HOLDERS))]
        return (asked + self.slow[:MOST_HOLDERS])[:MOST_HOLDERS]
