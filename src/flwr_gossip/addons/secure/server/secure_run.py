"""The add-on through which the ServerApp's loop monitors a run with secure aggregation.

The nodes compute the sums. The add-on records the results, checks outgoing messages, and stops if
the user's code treats the group's mean metrics as those of a single site.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from logging import WARNING

from flwr.app import Message, MessageType, MetricRecord, RecordDict

from flwr_gossip.server_free.messages import MissingModel, Replacement
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.peers.types import FAILED, MAX_REASON
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, NOT_TRAINED, SUM_SKIPPED
from flwr_gossip.server_free.support.logs import log, node_list, sanitize
from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.results import SecureSum
from flwr_gossip.strategies.seams import AddOn, Aggregate
from flwr_gossip.strategies.values.order import Order, SegmentOrder
from flwr_gossip.strategies.values.outcome import (
    Classes,
    Outcome,
    Participation,
    SecureChange,
    merged,
)
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

from .conduct import offence_in, unequal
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

    def read_rounds(self, state: RunState, ended: EndedRounds) -> Outcome:
        """Return the sums of rounds that have ended in the middle of a segment."""
        return self._sums.trainings(state.result, ended.sums)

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

        def watched(records: Mapping[int, RecordDict]) -> MetricRecord | None:
            pooled = PooledMetrics(records, settings.weighted_by_key, totals=True)
            metrics = aggregate(pooled.contents)
            pooled.check(metrics)
            return metrics

        return watched

    def why_stuck(self, state: RunState) -> str:
        """Return why skipped sums make further rounds useless, or ""."""
        return self._sums.why_stuck(state.result, self._spec.resumed)

    def why_untrained(self, state: RunState) -> str:
        """Return the error of a run that has had only skipped sums, or ""."""
        return self._sums.why_untrained(state.result)


@dataclass(slots=True)
class Causes:
    """The reasons why nodes have added no model to the sums of a run.

    The readers of a mean learn only that a node had no model, or took no part. The node itself
    tells the ServerApp why, in the same exchange of messages or in an earlier one.
    """

    _failed: dict[tuple[int, int], str] = field(default_factory=dict)  # by round and node
    _skipped: dict[tuple[int, int], str] = field(default_factory=dict)

    def add(self, reports: Mapping[int, Report]) -> None:
        """Remember the reasons in the reports on a segment."""
        for node, report in reports.items():
            for round, summed in report.secure_sums.items():
                if summed.skipped:
                    self._skipped[round, node] = summed.skipped
                if round in report.failed_rounds:
                    self._failed[round, node] = sanitize(report.failed_rounds[round], MAX_REASON)

    def why_skipped(self, round: int, node: int) -> str:
        """Return the reason that a node has given for having no result of a sum, or ""."""
        return self._skipped.get((round, node), "")

    def explained(self, missing: MissingModel) -> MissingModel:
        """Return an entry with its holder's reason, if it has none and that is known."""
        key, subject = (missing.round, missing.holder), f"node {missing.holder}"
        if missing.reason not in (f"{subject} {NOT_TRAINED}", f"{subject} {LEFT_OUT}"):
            return missing
        if key in self._failed:
            reason = f"{subject} {NOT_TRAINED}: {self._failed[key]}"
            return replace(missing, kind=FAILED, reason=reason)
        if key in self._skipped and missing.kind != FAILED:
            # The node was at work and has said so itself, so no connection is to blame.
            return replace(missing, kind=FAILED, reason=f"{missing.reason}: {self._skipped[key]}")
        return missing

    def unread(self, plan: Plan, sums: Mapping[int, SecureSum]) -> Iterator[MissingModel]:
        """Yield entries for the failed trainings in the rounds whose ``sums`` were skipped.

        In a server-directed run, nobody fetches the models of such a round, so nobody reports them
        as missing.
        """
        for round in (round for round, summed in sums.items() if summed.skipped):
            for slot, node in enumerate(plan.active(round)):
                if cause := self._failed.get((round, node)):
                    reason = f"node {node} {NOT_TRAINED}: {cause}"
                    replacement = Replacement.untrained(slot)
                    yield MissingModel(round, slot, node, node, slot, FAILED, reason, *replacement)


def add_sums(
    initial: Participation, reports: Iterable[Report], is_training: bool, num_nodes: int
) -> Participation:
    """Return the classes after the sums in these reports, and warn of nodes that stand out now.

    Nodes that were in exactly the same sums form a class. Any linear combination of the sums gives
    all nodes of a class the same weight, so these stay hidden among each other (So et al. 2023,
    arXiv:2106.03328). A node stands out if its class has fewer than three nodes. The rule is
    cautious: it does not ask whether a combination really isolates that class.
    """
    sums = {(t, s.members) for report in reports for t, s in report.secure_sums.items()}
    current, seen = initial, set()
    for round, members in sorted(sums):
        if members in seen or any(node >= num_nodes for node in members):
            continue
        seen.add(members)
        previous = current
        if is_training:
            current = Participation(_split_classes(current.trainings, members), current.evaluations)
        else:
            current = Participation(current.trainings, _split_classes(current.evaluations, members))
        if nodes := _standing_out(current) - _standing_out(previous):
            _warn_of_standing_out(nodes, round, is_training)
    return current


def _standing_out(sums: Participation) -> set[int]:
    """Return the nodes of small classes. Classes never grow, so a node stays among them."""
    classes = sums.trainings + sums.evaluations
    return {node for class_ in classes if len(class_) < SMALLEST_GROUP for node in class_}


def _split_classes(classes: Classes, nodes: Iterable[int]) -> Classes:
    """Return the classes after one more sum of these nodes."""
    members = set(nodes)
    parts = [members.difference(*classes)]
    for class_ in classes:
        parts += [members.intersection(class_), set(class_) - members]
    return tuple(sorted(tuple(sorted(part)) for part in parts if part))


def _warn_of_standing_out(nodes: set[int], round: int, is_training: bool) -> None:
    text = (
        "The members of the secure sums have changed, which makes %s stand out from the %s of "
        "round %d on: fewer than %d nodes have been in exactly the same sums. Anyone who compares "
        "the means of several rounds can estimate such a site's updates and metrics, and work out "
        "its number of examples. Tell that site; only differential privacy limits this leak."
    )
    step = "training" if is_training else "evaluation"
    log(WARNING, text, node_list(nodes), step, round, SMALLEST_GROUP)
