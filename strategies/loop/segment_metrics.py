"""Aggregates a segment's train and evaluation metrics at the ServerApp, and records them.

Rounds for which the nodes send interim reports are recorded while the segment is still running. The
remaining rounds are recorded from the final replies.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field

from flwr.app import ArrayRecord

from flwr_gossip.server_free.arrays.sketches import estimate
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.values.order import SegmentOrder
from flwr_gossip.strategies.values.outcome import (
    MetricChange,
    MixingChange,
    NodeChange,
    ProgressChange,
)

from .contract import CHANGES_ARRAYS, SegmentStrategy, reads_trainings
from .evaluating import Evaluated, add_evaluation, evaluated_within
from .training_run import TrainingRun


def takes_single_rounds(strategy: SegmentStrategy) -> bool:
    """Return whether rounds can be recorded one by one, before their segment's final replies."""
    return not (strategy.metrics_at_end or reads_trainings(strategy))


def add_training(strategy: SegmentStrategy, run: TrainingRun, first: int, answers: Answers) -> None:
    """Call ``aggregate_train`` for the rounds from ``first`` on; record an override's metrics."""
    returned = strategy.aggregate_train(first, list(answers.replies.values()))
    if not reads_trainings(strategy) or strategy.metrics_at_end:
        return
    match returned:
        case (ArrayRecord() as arrays, _) if arrays:
            served = run.mean_model()
            if served is None or arrays != served.arrays:
                raise PlanError(f"{type(strategy).__name__}.aggregate_train {CHANGES_ARRAYS}")
    match returned:  # a method that only looks at the replies may return nothing
        case (_, metrics) if metrics is not None:
            last = max(run.metrics_by_round(answers.replies.values()), default=answers.last)
            is_default = metrics is run.state.result.train_metrics_clientapp.get(last)
            if metrics and run.spec.settings.pools_metrics and not is_default:
                raise PlanError(
                    f"aggregate_train returns {format_list([repr(name) for name in metrics])}, but "
                    "with secure=True each reply has only the group's means. For a weighted mean, "
                    "use train_metrics_aggr_fn; for each site's own value, set site_metrics=True."
                )
            run.apply(MetricChange(train_metrics={last: metrics}))


@dataclass(slots=True)
class SegmentMetrics:
    """Passes each training and each evaluation of one ``order`` to the strategy, once."""

    strategy: SegmentStrategy
    run: TrainingRun
    order: SegmentOrder
    _added: list[Evaluated] = field(default_factory=list)
    _failed: list[Evaluated] = field(default_factory=list)

    def add_rounds(self, ended: EndedRounds) -> None:
        """Record rounds that have ended while the segment is still running."""
        run, rounds = self.run, ended.rounds
        run.apply(NodeChange(num_trained={t: len(ended.trained.get(t, ())) for t in rounds}))
        self.strategy._add_train_metrics(ended.trained)
        due = self._due(rounds)
        for evaluated in evaluated_within(run, rounds, due, ended.evaluated, ended.replies):
            if evaluated.replies:
                add_evaluation(self.strategy, run, evaluated)
                self._added.append(evaluated)
            else:  # postponed, since only the final replies say why it failed
                self._failed.append(evaluated)
        distances = {t: estimate(list(s.values())) for t, s in ended.sketches.items()}
        run.apply(MixingChange(consensus_distance=distances), ProgressChange(reached=rounds[-1]))

    def add_evaluations(self, answers: Answers) -> list[Evaluated]:
        """Add the remaining evaluations, and return all that were part of the segment."""
        run, state = self.run, self.run.state
        # A round that is repeated has begun with an evaluation, which counts.
        last = answers.new_form.round if answers.new_form else state.last
        rounds = range(max(self.order.first, state.reached + 1), last + 1)
        by_round = run.metrics_by_round(answers.replies.values(), evaluating=True)
        remaining = evaluated_within(run, rounds, self._due(rounds), by_round, answers.replies)
        for evaluated in [*self._failed, *remaining]:
            add_evaluation(self.strategy, run, evaluated)
        return sorted([*self._added, *self._failed, *remaining], key=lambda e: e.round)

    def _due(self, rounds: range) -> list[int]:
        """Return the rounds evaluated during ``rounds``.

        Nodes evaluate the mixed model of round t before they train it in round t + 1.
        """
        due = self.order.evaluated
        return due[bisect_left(due, rounds.start - 1) : bisect_left(due, rounds.stop - 1)]
