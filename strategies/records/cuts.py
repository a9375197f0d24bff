"""Warns if nodes without examples disconnect the topology, under ``weighting="examples"``.

The model of such a node has weight zero, so no information passes through the node. The ServerApp
only warns, because planning without the node would make the result depend on where segments end.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from logging import WARNING

from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.runs.verdict import FEW_ROUNDS
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.server_free.topologies import num_parts
from flwr_gossip.strategies.nodes.messenger import Answers


@dataclass(slots=True)
class CutCheck:
    """Tracks the nodes that have no data or do not train, in a run with all nodes active."""

    _streaks: Counter[int] = field(default_factory=Counter)  # rounds in a row without examples
    _checked: set[int] = field(default_factory=set)  # the nodes with examples, at the latest check
    _max_components: int = 1

    def add_segment(self, plan: Plan, first: int, answers: Answers) -> None:
        """Warn if the graph has more components than before, for more than a few rounds."""
        sizes = {
            node: dict(zip(reply.report.rounds, reply.sizes, strict=False))
            for node, reply in answers.reports.items()
        }
        min_streak = min(FEW_ROUNDS + 1, plan.num_rounds)
        for round in range(first, answers.last + 1):
            without = (node for node in sizes if not sizes[node].get(round))
            self._streaks = Counter({node: self._streaks[node] + 1 for node in without})
            empty = {node for node, streak in self._streaks.items() if streak >= min_streak}
            if empty:
                self._check(plan, round, empty)

    def _check(self, plan: Plan, round: int, empty: set[int]) -> None:
        holders = set(plan.active(round)) - {VACANT}
        if holders - empty == self._checked:
            return
        self._checked = holders - empty
        topology, _ = plan.topology_in(round)
        components = num_parts(topology, sorted(self._checked))
        if components > self._max_components and components > num_parts(topology, sorted(holders)):
            self._max_components = components
            text = (
                "With weighting='examples', no model crosses %s, which trained on no examples. The "
                "topology %s thus falls into %d parts that exchange no models. Use a denser "
                "topology, such as complete, or weighting='equal'."
            )
            log(WARNING, text, node_list(empty), plan.topology.spec, components)
