"""Turns the nodes' answers to an order into an outcome: a list of changes to the run's state.

At the ServerApp, :class:`.TrainingRun` calls this module after each order. The changes cover
progress, traffic, failed nodes, and the models that were missing, stale or clipped in mixing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from flwr.app import RecordDict
from msgspec import structs

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import content_bytes
from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.messages.requests import SegmentRequest
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.rows import Metrics
from flwr_gossip.server_free.support.logs import size_text, warn_once
from flwr_gossip.server_free.support.names import node_name
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.replies import Reported, records_by_round
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.planning.mean_model import is_reusable
from flwr_gossip.strategies.records.chronicle import absences
from flwr_gossip.strategies.runtimes.runtime import Runtime
from flwr_gossip.strategies.seams import AddOn
from flwr_gossip.strategies.values.order import Order, SegmentOrder, Task
from flwr_gossip.strategies.values.outcome import (
    CostChange,
    MixingChange,
    ModelChange,
    NewEvents,
    NodeChange,
    Outcome,
    ProgressChange,
)
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

from .agreement import check_one_mean, with_outvoted
from .observed_arrays import ObservedArrays, check_dtypes

_MIN_RECORD_BYTES = 20_000
"""Ordinary metrics may be larger than a very small model, but not larger than this."""

_LARGE_RECORDS = (
    "The train function of %s returns %s of metrics and other records, beside a model of %s. "
    "These go to the server. If they hold the model or its update, the server still sees it, and "
    "has as much traffic as before: return those numbers as the reply's arrays."
)


@dataclass(slots=True)
class Accounting:
    """Converts the reports of one run into changes, and warns of problems that they reveal."""

    roster: Roster
    runtime: Runtime
    addons: Sequence[AddOn]
    warned: set[str]
    """The warnings logged so far, shared by all runs of one ``start`` call."""
    seen_missing: set[MissingModel]
    """The missing models recorded so far, keyed by :func:`without_reason`."""

    def outcome(self, spec: RunSpec, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return what the answers change in a run with this ``state``."""
        done = order
        if answers.new_form and isinstance(order, SegmentOrder):  # its tasks are repeated too
            done = structs.replace(
                order, last=answers.last, tasks=dict.fromkeys(order.tasks, Task())
            )
        outcome = self.runtime.add_answers(state, done, answers)
        failures = self.roster.take_failures()
        health = self.roster.health
        health.review(self.roster.members, at_once=answers.last >= state.plan.num_rounds)
        outcome.append(NodeChange(failures=failures, slow=tuple(health.slow)))
        last_read = partial(_last_read, spec, state.plan, order, answers)
        events = absences(self.roster, failures, answers.missing, state.last + 1, last_read)
        outcome.append(NewEvents(events))
        reports = {node: reported.report for node, reported in answers.reports.items()}
        warn_of_large_records(answers, spec.model_bytes, self.warned)
        if isinstance(order, SegmentOrder) and order.has_rounds:
            # Skip the rounds counted from interim reports, which include nodes that died later.
            rounds = range(max(order.first, state.reached + 1), answers.last + 1)
            new_counts = Counter(round for report in reports.values() for round in report.rounds)
            # Add to the earlier counts, since a round may have several orders.
            counts = {t: state.num_trained.get(t, 0) + new_counts[t] for t in rounds}
            outcome += [ProgressChange(last=answers.last), NodeChange(num_trained=counts)]
        if not (spec.settings.robust or answers.misfit or answers.new_form):
            check_dtypes(reports)
        arrays = ObservedArrays(spec.signature, state.layout(spec), spec.settings, self.warned)
        names = arrays.read(reports)
        outcome.append(ModelChange(names=None if names == state.names else names))
        costs = CostChange(
            exchanged=state.exchanged(answers.bytes_fetched),
            reports=tuple(reports.items()),
        )
        missing: Sequence[MissingModel] = answers.missing
        # If the next round can start from stored averages, a majority's may replace the others.
        if missing and self.runtime.deployed and is_reusable(spec, state.plan, answers.last):
            missing = with_outvoted(spec, state.plan, answers)
        if self.runtime.deployed and not (spec.settings.secure or spec.settings.max_staleness):
            check_one_mean(spec, state, order, answers, self.warned)
        missing = [self.roster.with_holder_reason(entry) for entry in missing]
        for addon in self.addons:
            outcome += addon.read(state, order, answers)
            missing = addon.explain(state, missing, outcome)
        mixing = MixingChange(
            missing_models=self._new_missing(missing),
            stale_models=tuple(
                stale for report in reports.values() for stale in report.mixings.stale_models
            ),
            clipped=_clipped(state.plan, state.result.clipped, reports),
            mixer_metrics=_mixer_metrics(reports),
            unreachable=self.roster.connections.unreachable(),
        )
        return [*outcome, costs, mixing]

    def costs(self, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return only the traffic, privacy cost and lost nodes of an order that is discarded."""
        failures = self.roster.take_failures()
        lost = tuple((node, reason) for node, reason in failures if node not in self.roster.live)
        outcome = [*self.runtime.add_answers(state, order, answers), NodeChange(failures=lost)]
        for addon in self.addons:
            outcome += addon.read_discarded(order, answers)
        return outcome

    def _new_missing(self, reported: Iterable[MissingModel]) -> tuple[MissingModel, ...]:
        unseen = []
        for missing in reported:
            key = without_reason(missing)
            if key not in self.seen_missing:
                self.seen_missing.add(key)
                unseen.append(missing)
        return tuple(unseen)


def without_reason(missing: MissingModel) -> MissingModel:
    """Return a key for deduplication: a node may mix a round twice, such as to evaluate it."""
    return replace(missing, kind="", reason="")


def _mixer_metrics(reports: dict[int, Report]) -> dict[int, dict[int, Metrics]]:
    by_round: dict[int, dict[int, Metrics]] = {}
    for node, report in sorted(reports.items()):
        for round, metrics in report.mixings.mixer_metrics.items():
            by_round.setdefault(round, {})[node] = dict(metrics)
    return dict(sorted(by_round.items()))


def _last_read(spec: RunSpec, plan: Plan, order: Order, answers: Answers, holder: int) -> int:
    """Return the last round for which another node's mix involved ``holder``; 0 if unknown."""
    # In these runs, a node can mix without a model and not report it as missing.
    is_unknown = spec.orders_models or spec.settings.max_staleness or spec.settings.secure
    if is_unknown or spec.is_masked or not isinstance(order, SegmentOrder):
        return 0
    rows: set[tuple[int, int]] = set()
    for node, reported in answers.reports.items():
        request = reported.request
        if node == holder or reported.report.failure or not isinstance(request, SegmentRequest):
            continue
        for round in reported.report.rounds:
            slot = plan.slot(node, round)
            if slot is not None and round > order.first:
                rows.add((round - 1, slot))
        if request.mix.slot >= 0 and order.has_rounds and answers.last == order.last:
            rows.add((order.last, request.mix.slot))
    for round, slot in sorted(rows, reverse=True):
        if any(source.node == holder for source in plan.row(slot, round)):
            return round
    return 0


def _clipped(plan: Plan, totals: Counter[int], reports: dict[int, Report]) -> dict[int, int]:
    """Return node -> how often its models were clipped in total, for the newly clipped nodes."""
    added: Counter[int] = Counter()
    for node, report in reports.items():
        if report.mixings.clipped and plan.robust:
            # Cap each claim at the number of models read. In Gossip, slots are nodes.
            rounds = (round - 1 for round in report.rounds if round > 1)
            num_read = Counter(source.node for round in rounds for source in plan.row(node, round))
            added += Counter(report.mixings.clipped) & num_read
    return {node: totals[node] + count for node, count in added.items()}


def warn_of_large_records(answers: Answers, model_bytes: int, warned: set[str]) -> None:
    """Warn once if a local update's records have half the size of the model or more.

    They go to the server, so a model in them would defeat decentralized training.
    """
    limit = max(model_bytes // 2, _MIN_RECORD_BYTES)
    if answers.bytes_through_server < limit * len(answers.reports):
        return  # a run with thousands of nodes must not read each reply twice
    for node, reported in answers.reports.items():
        num_bytes = _max_record_bytes(reported, answers.replies[node].content)
        if num_bytes >= limit:
            sizes = size_text(num_bytes), size_text(model_bytes)
            warn_once(warned, "large records", _LARGE_RECORDS, node_name(node), *sizes)
            return


def _max_record_bytes(reported: Reported, content: RecordDict) -> int:
    try:
        by_round = records_by_round(reported, content, evaluating=False)
    except PlanError:  # it becomes a failure when the metrics are aggregated
        return 0
    return max(map(content_bytes, by_round.values()), default=0)
