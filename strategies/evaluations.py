"""The evaluations and consensus distances that nodes measure while they train."""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass, field
from typing import Any

from flwr.app import (
    Message,
)

from ..server_free.plans import VACANT, Plan
from ..server_free.sketches import estimate
from .budgets import rounds_left
from .idle_nodes import IdleNodes
from .messenger import Messenger
from .results import GossipResult, NodeEvaluation
from .segments import SegmentPlanner, Task


@dataclass(slots=True)
class Evaluations:
    """Decides what each node measures within a segment, and collects the answers.

    Attributes
    ----------
    every : int, optional
        Rounds between two evaluations.
    waits_for_metrics : bool
        Whether the ServerApp needs the metrics of an evaluation before the next round. Then the
        nodes evaluate at once, which costs further Flower messages, and not as they train.
    enabled : bool
        False if the nodes do not evaluate, because of the settings or of the ClientApp.
    idle : IdleNodes, optional
        The evaluations of idle nodes, if there are such nodes.
    due : list of int
        The rounds whose mixed models the nodes evaluate within the current segment.
    """

    planner: SegmentPlanner
    result: GossipResult
    every: int | None
    waits_for_metrics: bool
    enabled: bool
    idle: IdleNodes | None
    due: list[int] = field(default_factory=list)
    sketches: dict[int, dict[int, Any]] = field(default_factory=dict)  # round -> node -> sketch

    def is_evaluation_round(self, plan: Plan, round: int) -> bool:
        """Return whether the nodes evaluate the models of ``round``, as they do after the last."""
        every = self.every
        return round == plan.num_rounds or (every is not None and round % every == 0)

    def start_segment(
        self, plan: Plan, first: int, last: int, nodes: Iterable[int]
    ) -> dict[int, Task]:
        """Return node -> the rounds after which it measures the model that it trains next."""
        result, tasks = self.result, {node: dict[str, list[int]]() for node in nodes}
        self.sketches = {}
        self.due = [
            round
            for round in range(max(1, first - 1), last)
            if self.is_evaluation_round(plan, round)
            and not self.waits_for_metrics
            and round not in result.evaluate_metrics_clientapp
        ]
        for round in self.due:
            evaluators = self.planner.evaluators(plan, round) if self.enabled else {}
            for node in evaluators:
                tasks[node].setdefault("evaluate_after", []).append(round)
            if round not in result.consensus_distance:
                for node in plan.active(round + 1):
                    if node != VACANT:
                        tasks[node].setdefault("sketch_after", []).append(round)
        if self.idle and self.enabled:
            idle = self.idle.tasks(plan, first, last, rounds_left(result.privacy))
            for node, rounds in idle.items():
                tasks[node]["evaluate_idle"] = rounds
        return dict(tasks)

    def idle_after(self, plan: Plan, round: int) -> dict[int, NodeEvaluation]:
        """Return idle node -> its evaluation. After the last round, no node has an older model."""
        if self.idle is None or round >= plan.num_rounds:
            return {}
        return self.idle.snapshots.get(round, {})

    def split(
        self, plan: Plan, first: int, last: int, messenger: Messenger, replies: Iterable[Message]
    ) -> dict[int, list[Message]]:
        """Return round -> the nodes' replies to an evaluation, for those due in this segment.

        A node reports all evaluations at the end of the segment. They are split here into one reply
        for each, as if it had come by itself.
        """
        own = {messenger.roster.node_of(reply.metadata.src_node_id): reply for reply in replies}
        found = messenger.metrics_by_round(own.values(), evaluating=True)
        if self.idle:
            self.idle.add_segment(plan, first, last, found)
        split: dict[int, list[Message]] = {}
        for round in self.due:
            split[round] = []
            for node, content in found.get(round, {}).items():
                messenger.per_node.add_metrics(round, node, content["metrics"])
                reply = copy(own[node])
                reply.content = content
                split[round].append(reply)
        return split

    def add_distances(self) -> None:
        """Add the consensus distances that were measured in this segment to the result."""
        for round, sketches in sorted(self.sketches.items()):
            by_node = [sketches[node] for node in sorted(sketches)]
            self.result.consensus_distance[round] = estimate(by_node)
