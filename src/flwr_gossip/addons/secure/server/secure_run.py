"""The add-on through which the ServerApp's loop monitors a run with secure aggregation.

The nodes compute the sums. The add-on records the results, checks outgoing messages, and stops if
the user's code treats the group's mean metrics as those of a single site.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from flwr.app import Message, MessageType, MetricRecord, RecordDict

from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.peers.types import FAILED
from flwr_gossip.server_free.sections.secure_sums import SUM_SKIPPED
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.seams import AddOn, Aggregate
from flwr_gossip.strategies.values.order import Order, SegmentOrder
from flwr_gossip.strategies.values.outcome import Outcome, SecureChange, merged
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

from .causes import Causes
from .conduct import offence_in, unequal
from .participation import add_sums
from .pooled_metrics import PooledMetrics
from .sums import SumWatch, sums_in


class SecureRun(AddOn):
    """Follows the sums of one run, and keeps the user's code from misreading or breaking them.

    ``warned`` has the warnings so far.
    """

    def __init__(self, spec: RunSpec, warned: set[str], has_network: bool) -> None:
        self.causes = Causes()
        self._spec = spec
        is_weighted = spec.weighs_by_default and not spec.noise
        weighted_by = spec.settings.weighted_by_key if is_weighted else None
        self._sums = SumWatch(warned, weighted_by, has_network)

    def read(self, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return the changes that record an order's sums and their members."""
        trains = isinstance(order, SegmentOrder) and order.has_rounds
        reports = {node: reported.report for node, reported in answers.reports.items()}
        classes = add_sums(state.participation, reports.values(), trains, state.plan.num_nodes)
        if trains:
            self.causes.add(reports)
            summed = self._sums.trainings(state.result, sums_in(reports))
        else:
            summed = self._sums.evaluations(sums_in(reports))
        if classes != state.participation:
            summed.append(SecureChange(participation=classes))
        return summed

    def explain(
        self, state: RunState, missing: Sequence[MissingModel], outcome: Outcome
    ) -> Sequence[MissingModel]:
        """Return the entries with the nodes' own reasons."""
        explained = [self.causes.explained(entry) for entry in missing]
        if self._spec.orders_models:
            explained += self.causes.unread(state.plan, merged(SecureChange, outcome).trainings)
        # A skipped sum is no fault of the model's holder.
        return [
            entry for entry in explained if entry.kind != FAILED or SUM_SKIPPED not in entry.reason
        ]

    def check_messages(self, messages: Sequence[Message], round: int, evaluating: bool) -> str:
        """Return why the nodes could not add up their results in a secure sum, or ""."""
        settings = self._spec.settings
        if evaluating and not settings.pools_metrics:
            return ""
        if evaluating:  # the others only save the model
            messages = [m for m in messages if m.metadata.message_type != MessageType.TRAIN]
        key = settings.arrayrecord_key
        instructions = [
            (m.metadata.dst_node_id, {k: v for k, v in m.content.items() if k != key})
            for m in messages
        ]
        offence = offence_in(instructions, round, evaluating)
        models = [message.content.get(key) for message in messages]
        if any(model is not models[0] and model != models[0] for model in models):
            offence = unequal("models", evaluating)
        return f"{offence.deed} in round {round}. {offence.remedy}" if offence else ""

    def around(self, aggregate: Aggregate, evaluating: bool) -> Aggregate:
        """Return a function that watches how the user's code reads the group's metrics."""
        spec, settings = self._spec, self._spec.settings
        is_read = spec.wants_evaluate_records if evaluating else settings.train_metrics_aggr_fn
        if not (settings.pools_metrics and is_read):
            return aggregate
        return partial(self._watched, aggregate)

    def why_stuck(self, state: RunState) -> str:
        """Return why skipped sums make further rounds useless, or ""."""
        return self._sums.why_stuck(state.result, self._spec.resumed)

    def why_untrained(self, state: RunState) -> str:
        """Return the error of a run that has had only skipped sums, or ""."""
        return self._sums.why_untrained(state.result)

    def _watched(
        self, aggregate: Aggregate, records: Mapping[int, RecordDict]
    ) -> MetricRecord | None:
        key = self._spec.settings.weighted_by_key
        pooled = PooledMetrics(records, key, totals=True)
        metrics = aggregate(pooled.contents)
        pooled.check(metrics)
        return metrics
