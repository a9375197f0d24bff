"""The evaluation of idle nodes, which have older models than the active ones.

A node's turn is a round in which it is active. An idle node still has the mixed model from which it
started its last turn. The plan tells in advance which turn is the last one before an evaluation.
The node evaluates its model in that turn, and the metrics count until it trains again. So idle
nodes need no messages and store no models.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from flwr.app import RecordDict

from ..server_free.flower_internals import metrics_of
from ..server_free.plans import Plan
from .results import NodeEvaluation
from .segments import SegmentPlanner


@dataclass(slots=True)
class IdleNodes:
    """Schedules the evaluations of nodes that become idle, and keeps their metrics.

    Parameters
    ----------
    planner : SegmentPlanner
        Samples the nodes that evaluate.
    every : int
        The number of rounds between two evaluations.
    newest : dict of int to NodeEvaluation
        Node -> the evaluation of the model that it has now. This is the dict of the result, so that
        checkpoints include it.
    snapshots : dict of int to dict
        Round -> idle node -> its evaluation, for the evaluation rounds of the latest segment.
    """

    planner: SegmentPlanner
    every: int
    newest: dict[int, NodeEvaluation]
    snapshots: dict[int, dict[int, NodeEvaluation]] = field(default_factory=dict)
    # Many short segments ask about the same evaluation, so the latest answer is cached.
    _cached: tuple[object, Mapping[int, int]] = (None, {})

    def tasks(
        self, plan: Plan, first: int, last: int, rounds_left: Mapping[int, int]
    ) -> dict[int, list[int]]:
        """Return node -> the rounds of the models that it evaluates in rounds first..last.

        ``rounds_left`` is node -> the number of rounds that its privacy budget still allows.
        """
        tasks: dict[int, list[int]] = {}
        for round in plan.next_evaluations(first, last, self.every):
            for node, turn in self._last_turns(plan, round).items():
                if first <= turn <= last:
                    tasks.setdefault(node, []).append(turn - 1)
        # A node that uses up its budget will not have the later turns that the plan has for it.
        for node in rounds_left.keys() & self.planner.roster.evaluating:
            turns = [t for t in range(first, last + 1) if plan.slot(node, t) is not None]
            if turns and len(turns) >= rounds_left[node]:
                tasks.setdefault(node, []).append(turns[-1] - 1)
        return tasks

    def _last_turns(self, plan: Plan, round: int) -> Mapping[int, int]:
        key = (round, plan.live)
        if self._cached[0] != key:
            turns = plan.last_turns(round, self.every)
            self._cached = key, {node: turns[node] for node in self.planner.sampled(turns, round)}
        return self._cached[1]

    def add_segment(
        self, plan: Plan, first: int, last: int, found: Mapping[int, Mapping[int, RecordDict]]
    ) -> None:
        """Record the evaluations of rounds first..last; ``found`` is round -> node -> metrics."""
        self.snapshots = {}
        # The active nodes report the evaluation of the previous round with this segment.
        self._take_snapshot(plan, first - 1)
        for turn in range(first, last + 1):
            # Without a new evaluation, a node is left out: its old one is of another model.
            for node in plan.active(turn):
                if node in self.newest and self.newest[node].round < turn - 1:
                    del self.newest[node]
            for node, content in found.get(turn - 1, {}).items():
                self.add(node, turn - 1, content)
            self._take_snapshot(plan, turn)

    def add(self, node: int, round: int, content: RecordDict) -> None:
        """Record a node's evaluation of a model of ``round``."""
        if metrics := metrics_of(content):
            self.newest[node] = NodeEvaluation(round, metrics)

    def _take_snapshot(self, plan: Plan, round: int) -> None:
        if round % self.every == 0:
            idle = self.planner.roster.live - set(plan.active(round + 1))
            self.snapshots[round] = {n: self.newest[n] for n in sorted(idle & self.newest.keys())}
