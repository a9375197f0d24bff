"""Checks at the ServerApp that a project's strategy aggregates as the nodes' secure sum did.

The nodes have added up their updates before the strategy gets their replies. So it must ask for
that very mean, and continue from the mean or from a model derived from it.

Unless ``site_metrics`` is set, all replies have about the same count of examples. A strategy that
averages equally would then look like one that averages by examples. So code of the project gets
:class:`.PooledMetrics`, in which two counts differ.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import isclose
from typing import Any

from flwr.app import RecordDict

from flwr_gossip.addons.bridge.arrays.sealed import TrainedModels, Weights
from flwr_gossip.addons.bridge.refusals import Refusals
from flwr_gossip.addons.bridge.rounds import Reply, Rounds, Sent
from flwr_gossip.addons.bridge.strategy_info import StrategyInfo
from flwr_gossip.server_free.arrays.weighting import EXAMPLES
from flwr_gossip.server_free.sections.secure_sums import SUM_SKIPPED
from flwr_gossip.strategies.loop.training_run import TrainingRun

from .conduct import offence_in
from .pooled_metrics import PooledMetrics, count_in
from .secure_run import SecureRun

_SUMMED = "With secure=True, the nodes add up all updates before the strategy gets their replies"
_KEEP_ALL = f"{_SUMMED}: average all replies, or leave secure out."
_BY_EXAMPLES = (
    f"{_SUMMED}, and weight each by its examples. For equal weights, write weighting='equal'; "
    "for other weights, let the ClientApp report them as its number of examples."
)
_ALIKE = f"{_SUMMED}, with equal weights: do not weight the replies."
_NO_DISCARD = (
    f"{_SUMMED}, and a second sum from the same model could reveal one update. Accept each round: "
    "use FedAvg with accept_failures=True, or leave secure out."
)

_TOLERANCE = 1e-5
"""Weights may be computed in float32. The counts differ by at least fifty times as much."""


@dataclass
class SecureRounds(Rounds):
    """Adds the checks to the ``inner`` :class:`.Rounds`, which deliver a strategy's messages."""

    inner: Rounds
    run: TrainingRun
    strategy_info: StrategyInfo
    refusals: Refusals
    _trained: TrainedModels | None = None  # as the strategy has got them
    _is_averaged: bool = False
    _pooled: dict[bool, PooledMetrics] = field(default_factory=dict)  # keyed by `evaluating`

    @property
    def fetched(self) -> set[int]:
        """The rounds after which the ServerApp has got a model."""
        return self.inner.fetched

    def train(self, round: int, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return the replies of a round, whose models can only be averaged as the nodes have."""
        self._check(sent, round, evaluating=False)
        self._close_models()
        replies = self.inner.train(round, sent, timeout_s)
        replies = self._explained(round, sent, replies)
        return self._with_checked_models(replies)

    def evaluate(self, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return the replies of an evaluation; one without the result of the sum is a failure."""
        run = self.run
        if not run.spec.settings.pools_metrics:
            return self.inner.evaluate(sent, timeout_s)
        self._check(sent, run.state.last, evaluating=True)
        replies = self.inner.evaluate(sent, timeout_s)
        reports = {node: reported.report for node, reported in run.answers.reports.items()}
        for index, message in enumerate(sent):
            report = reports.get(run.roster.node_of(message.node_id))
            sum_report = report.secure_sums.get(run.state.last) if report else None
            if sum_report and sum_report.skipped:
                replies[index] = Reply(failure=f"{SUM_SKIPPED}: {sum_report.skipped}")
        valid = {i: reply.records for i, reply in enumerate(replies) if reply and reply.records}
        records, _ = self._for_strategy(valid, evaluating=True)
        for index, content in records.items():
            replies[index] = Reply(content)
        return replies

    def check_metrics(self, returned: object = None, *, evaluating: bool) -> None:
        """Stop if the ``returned`` metrics need more than the means of the latest such replies."""
        if pooled := self._pooled.pop(evaluating, None):
            pooled.check(returned)

    def aggregated(self, model: Any | None) -> Any | None:
        """Return the loop's next model, unless the strategy has discarded a sum."""
        # A strategy that has its mean may send it without the help of Flower's loop.
        may_keep_it = self._is_averaged and self.run.spec.orders_models
        if model is None and self._trained and not may_keep_it:
            self.refusals.refuse("discards the replies", self._trained.round, _NO_DISCARD)
        return self.inner.aggregated(model)

    def for_project(self, model: Any) -> Any:
        """Return the model for code of the project."""
        return self.inner.for_project(model)

    def for_loop(self, model: Any) -> Any:
        """Return the model for Flower's loop."""
        return self.inner.for_loop(model)

    def complete(self, is_done: bool = False) -> None:
        """Have the segment logged and saved."""
        self.inner.complete(is_done)

    def finish(self) -> None:
        """Let the nodes save the final model."""
        self.inner.finish()

    def close(self, final: Any | None) -> None:
        """End the run."""
        self._close_models()
        self.inner.close(final)
        for pooled in self._pooled.values():
            pooled.check_unseen()

    def save_models(self) -> None:
        """Prepare for a wait for more nodes."""
        self.inner.save_models()

    def rescue(self) -> None:
        """Fetch the models that code of the project has kept."""
        self._close_models()
        self.inner.rescue()

    def _check(self, sent: Sequence[Sent], round: int, evaluating: bool) -> None:
        instructions = [(m.node_id, (m.records, m.keys, m.header.message_type)) for m in sent]
        if offence := offence_in(instructions, round, evaluating):
            self.refusals.refuse(offence.deed, round, offence.remedy)

    def _close_models(self) -> None:
        trained, self._trained, self._is_averaged = self._trained, None, False
        if trained:
            trained.close()

    def _explained(
        self, round: int, sent: Sequence[Sent], replies: list[Reply | None]
    ) -> list[Reply | None]:
        """Return the replies with the true reason for nodes that trained but got no mean."""
        summed = self.run.state.result.secure_sums.get(round)
        if summed is None:
            return replies
        roster, explained = self.run.roster, list(replies)
        for index, (message, reply) in enumerate(zip(sent, replies, strict=True)):
            node = roster.node_of(message.node_id)
            if reply is None or reply.records is not None or node not in roster.live:
                continue
            if summed.skipped:
                failure = f"{SUM_SKIPPED}: {summed.skipped}"
            elif node in summed.members:
                failure = "its update is in the secure sum, but it did not get the result itself"
            elif reason := self.run.addon(SecureRun).causes.why_skipped(round, node):
                failure = f"{SUM_SKIPPED}: {reason}"
            else:
                continue
            explained[index] = replace(reply, failure=failure)
        return explained

    def _with_checked_models(self, replies: list[Reply | None]) -> list[Reply | None]:
        """Return the replies with models whose means are checked, and perhaps other counts."""
        valid = {
            index: (reply.records, reply.trained)
            for index, reply in enumerate(replies)
            if reply and reply.records is not None and reply.trained
        }
        if not valid:
            return replies
        slots = {index: trained.tensors[0].place for index, (_, trained) in valid.items()}
        records = {slots[index]: content for index, (content, _) in valid.items()}
        counts = self._counts(records)
        records, shown_counts = self._for_strategy(records, evaluating=False)

        inner = next(iter(valid.values()))[1].tensors[0].models
        mean = partial(self._checked_mean, inner, counts, shown_counts)
        models = TrainedModels(inner.round, inner.forms, mean, self.refusals, inner.unchecked)
        self._trained = models
        return [
            Reply.of(records[slots[index]], models, slots[index]) if index in valid else reply
            for index, reply in enumerate(replies)
        ]

    def _checked_mean(
        self, models: TrainedModels, counts: Weights, shown_counts: Weights, weights: Weights
    ) -> Any:
        """Return the nodes' mean; stop the run if the strategy's ``weights`` do not match it."""
        expected = {slot: count for slot, count in shown_counts.items() if count}
        is_alike = not self._is_by_examples and _fits(weights, dict.fromkeys(shown_counts, 1.0))
        if not (is_alike or _fits(weights, expected)):
            if pooled := self._pooled.get(False):
                pooled.check_weights()
            if expected.keys() - weights.keys():
                deed = f"averages only {len(weights)} of {len(shown_counts)} replies"
                self.refusals.refuse(deed, models.round, _KEEP_ALL)
            remedy = _BY_EXAMPLES if self._is_by_examples else _ALIKE
            self.refusals.refuse("repeats replies or changes their weights", models.round, remedy)
        self._is_averaged = True
        return models.mean(counts)

    @property
    def _is_by_examples(self) -> bool:
        return self.run.spec.settings.weighting == EXAMPLES and not self.run.spec.noise

    def _counts(self, records: dict[int, RecordDict]) -> Weights:
        key = self.run.spec.settings.weighted_by_key
        return {index: count_in(content, key) for index, content in records.items()}

    def _for_strategy(
        self, records: dict[int, RecordDict], evaluating: bool
    ) -> tuple[dict[int, RecordDict], Weights]:
        """Return the records as the strategy gets them, and their numbers of examples."""
        settings, info = self.run.spec.settings, self.strategy_info
        if not (settings.pools_metrics and (info.steers_training or info.steers_evaluation)):
            return records, self._counts(records)
        # A loop of the project has returned nothing to us.
        if earlier := self._pooled.pop(evaluating, None):
            earlier.check_unseen()
        totals = self.run.spec.totals.evaluation if evaluating else self.run.spec.totals.training
        pooled = PooledMetrics(records, settings.weighted_by_key, totals=totals)
        self._pooled[evaluating] = pooled
        return pooled.contents, pooled.counts


def _fits(weights: Weights, expected: Weights) -> bool:
    """Return whether two sets of weights give the same mean."""
    if weights.keys() != expected.keys():
        return False
    scale = sum(expected.values()) / sum(weights.values())
    return all(
        isclose(scale * weights[slot], expected[slot], rel_tol=_TOLERANCE) for slot in expected
    )
