"""The evaluations and consensus distances that nodes measure while they train."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import InitVar, dataclass, field
from logging import WARNING
from typing import Any

from flwr.app import Message, MetricRecord, RecordDict

from ..server_free.arrays.sketches import estimate
from ..server_free.flower_internals import metrics_of
from ..server_free.plans import VACANT, Plan
from ..server_free.support.logs import log
from .messenger import Messenger
from .nodes.client_errors import NO_EVALUATE, lacks_evaluate
from .results import GossipResult, NodeEvaluation, rounds_left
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
    counts_idle : bool
        Whether the metrics include the older models of idle nodes.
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
    counts_idle: InitVar[bool]
    enabled: bool = field(init=False)
    asks_for_sketches: bool = True
    idle: IdleNodes | None = None
    due: list[int] = field(default_factory=list)
    sketches: dict[int, dict[int, Any]] = field(default_factory=dict)  # round -> node -> sketch

    def __post_init__(self, counts_idle: bool) -> None:
        is_wanted = self.planner.settings.fraction_evaluate > 0
        self.enabled = is_wanted and bool(self.planner.roster.evaluating)
        if is_wanted and not self.enabled:
            text = "No node evaluates: the ClientApp has no evaluate function. %s"
            log(WARNING, text, NO_EVALUATE)
        if counts_idle and self.enabled and self.every:
            self.idle = IdleNodes(self.planner, self.every, self.result.node_evaluations)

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
            if self.asks_for_sketches and round not in result.consensus_distance:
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

    def idle_records(self, plan: Plan, round: int) -> list[RecordDict]:
        """Return the replies of the idle nodes; a checkpoint has only their metrics."""
        sent = self.idle.records if self.idle else {}
        return [
            sent.get((node, one.round)) or RecordDict({"metrics": MetricRecord(one.metrics)})
            for node, one in self.idle_after(plan, round).items()
        ]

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
                messenger.per_node.add_metrics(round, node, MetricRecord(metrics_of(content)))
                reply = copy(own[node])
                reply.content = content
                split[round].append(reply)
        return split

    def add_failure(self, round: int, reasons: Sequence[str]) -> None:
        """Warn that no node evaluated after ``round``, and ask no more if none of them can."""
        self.enabled = bool(self.planner.roster.evaluating)
        why = "no reply has metrics. Put a MetricRecord({...}) into what evaluate returns."
        if reasons:
            why = f"{reasons[0]}. {NO_EVALUATE}" if lacks_evaluate(reasons[0]) else reasons[0]
        log(WARNING, "no node evaluated after round %d: %s", round, why)

    def add_distances(self) -> None:
        """Add the consensus distances that were measured in this segment to the result."""
        for round, sketches in sorted(self.sketches.items()):
            by_node = [sketches[node] for node in sorted(sketches)]
            self.result.consensus_distance[round] = estimate(by_node)


@dataclass(slots=True)
class IdleNodes:
    """Schedules the evaluations of nodes that become idle, and keeps their metrics.

    A node's turn is a round in which it is active. An idle node still has the mixed model from
    which it started its last turn. The plan tells in advance which turn is the last one before an
    evaluation. The node evaluates its model in that turn, and the metrics count until it trains
    again. So idle nodes need no messages and store no models.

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
    records : dict of (int, int) to RecordDict
        Node and round -> the reply of such an evaluation, if code of the user reads it.
    """

    planner: SegmentPlanner
    every: int
    newest: dict[int, NodeEvaluation]
    snapshots: dict[int, dict[int, NodeEvaluation]] = field(default_factory=dict)
    records: dict[tuple[int, int], RecordDict] = field(default_factory=dict)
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
        current = ((node, one.round) for node, one in self.newest.items()) if self.records else ()
        self.records = {key: self.records[key] for key in current if key in self.records}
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
            if self.planner.wants_evaluate_records:
                self.records[node, round] = content

    def _take_snapshot(self, plan: Plan, round: int) -> None:
        if round % self.every == 0:
            idle = self.planner.roster.live - set(plan.active(round + 1))
            self.snapshots[round] = {n: self.newest[n] for n in sorted(idle & self.newest.keys())}
