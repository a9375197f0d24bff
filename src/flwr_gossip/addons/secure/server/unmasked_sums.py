"""The ServerApp's side of simulated secure aggregation, for clients that run sequentially.

Such clients use no masks, and report their own metrics. This module rewrites their answers to match
a deployment's, before anything else reads them. It also decides the members of each sum, and the
next requests tell :class:`.UnmaskedMean` who was left out. A resumed run has forgotten the members
of earlier sums.

A node's *statement* has its weight, and the digests of its model and config.
Only nodes with equal digests sum together. An input *hides* others if it is real, unlike a failed
training's zeros.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from typing import Any
from weakref import WeakKeyDictionary

from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from msgspec import structs

from flwr_gossip.addons.secure.masks import Vector, added_up
from flwr_gossip.addons.secure.metrics import Reply
from flwr_gossip.addons.secure.pooling import NO_MODEL, Heads, Input, group_of
from flwr_gossip.addons.secure.protocol import SumParams
from flwr_gossip.addons.secure.sizes import SumSizes
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages import RECORD, Arrived
from flwr_gossip.server_free.messages.reports import ModelFacts, Report
from flwr_gossip.server_free.messages.requests import SegmentRequest, WorkRequest
from flwr_gossip.server_free.plans import VACANT
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, Secure, SumReport, Unsummed
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.replies import Reported, read_reply
from flwr_gossip.strategies.values.spec import RunSpec

Result = tuple[Reply | None, SumReport]
"""A node's reply after its sum, and its report on that sum."""

_Key = tuple[bool, str]
"""Whether a sum belongs to a training, and the digest of its model."""

_REFUSED = SumReport(
    skipped="this node or another has been in a sum from the same model with other members",
    is_refusal=True,
)


_SIZES: WeakKeyDictionary[RunSpec, SumSizes] = WeakKeyDictionary()


def sum_sizes(spec: RunSpec) -> SumSizes | None:
    """Return the sizes of the messages of a run's masked sums, if it has any."""
    if spec not in _SIZES and (masks := spec.secure(in_turn=False) or spec.masks(False)):
        model, roles = from_record(spec.initial.shared), spec.initial.roles
        secure = spec.secure(in_turn=False)
        _SIZES[spec] = SumSizes(model, roles, masks.update_bits, secure)
    return _SIZES.get(spec)


@dataclass(slots=True)
class UnmaskedSums:
    """The sums of one run."""

    sizes: SumSizes
    arrived: Arrived | None = None
    """The slots that are not in the sum of the latest round that any node has trained."""
    # Node -> the members of its earlier sum from that model. With other members, the difference
    # could reveal one input.
    _ledgers: defaultdict[_Key, dict[int, frozenset[int]]] = field(
        default_factory=lambda: defaultdict(dict)
    )

    def pooled(self, answers: Answers, absent: Collection[int] = ()) -> Answers:
        """Return the answers after their sum, which the ``absent`` nodes have missed."""
        statements = {
            node: sum_report.unsummed
            for node, reported in sorted(answers.reports.items())
            if (sum_report := reported.report.secure_sums.get(answers.last)) and sum_report.unsummed
        }
        request = next((answers.reports[node].request for node in statements), None)
        if request is None or request.run.options.secure is None:
            return answers
        secure, params = request.run.options.secure, _params_of(request)
        inputs = {
            node: _input_of(answers.reports[node], answers.replies[node], statements[node], secure)
            for node in statements
        }
        trains = isinstance(request, SegmentRequest)
        alike = defaultdict[tuple[str, str], list[int]](list)
        for node in statements.keys() - set(absent):
            alike[statements[node].model, statements[node].config].append(node)

        results: dict[int, Result] = dict.fromkeys(statements, _skipped(f"this node {LEFT_OUT}"))
        largest: frozenset[int] = frozenset()
        for (model, _), nodes in sorted(alike.items()):
            ledger = self._ledgers[trains, model]
            members = _roster({node: inputs[node] for node in nodes}, params, ledger)
            largest = max(largest, members, key=len)
            results |= dict.fromkeys(set(nodes) - members, (None, _REFUSED))
            results |= _summed({node: inputs[node] for node in members}, params, secure)
            if any(statements[node].binds for node in members):
                hiding = frozenset(results[min(members)][1].members)
                ledger |= dict.fromkeys(hiding, hiding)
        if trains:
            active = enumerate(request.run.plan.active(answers.last))
            left_out = {slot: LEFT_OUT for slot, n in active if n in params.planned - largest}
            self.arrived = Arrived(answers.last, left_out, {}, None)
        return _with_results(answers, results, self._fetched_bytes(answers, largest, trains))

    def delivered(self, over_network: Arrived | None) -> Arrived | None:
        """Return ``arrived`` for a reader, combined with what a simulated network delivers to it.

        A reader that gets nothing at all continues from the model with which the round began.
        """
        summed = self.arrived
        if summed is None or over_network is None:
            return summed or over_network
        missing = over_network.missing if over_network.round == summed.round else {}
        return Arrived(summed.round, summed.missing | missing, {}, over_network.fallback)

    def _fetched_bytes(
        self, answers: Answers, members: frozenset[int], trains: bool
    ) -> dict[int, int]:
        """Return node -> the bytes that it would have fetched in the sums of these members."""
        reports = [answers.reports[node].report for node in members]
        if len(members) < SMALLEST_GROUP:
            return {}
        if not trains:
            return self.sizes.of_evaluation(members).received_bytes()
        omitted = [set(r.model.omitted) for r in reports if r.model.published[0]] or [set()]
        return self.sizes.fetched_bytes(members, (), set.intersection(*omitted))


def _params_of(request: WorkRequest) -> SumParams:
    if not isinstance(request, SegmentRequest):
        return SumParams.of_evaluation(frozenset(request.run.evaluators))
    return SumParams.of_training(frozenset(request.run.plan.active(request.last)) - {VACANT})


def _input_of(reported: Reported, reply: Message, statement: Unsummed, secure: Secure) -> Input:
    """Return the numbers that a node would have put into the sum."""
    report, round = reported.report, reported.request.last
    if statement.weight is None:
        return NO_MODEL
    metrics: dict[str, Any] = dict(reply.content.metric_records.get("metrics", {}))
    if not isinstance(reported.request, SegmentRequest):
        node_reply = Reply(metrics, report.evaluations.evaluate_records.get(round, {}))
        return Input(statement.weight, node_reply, is_evaluation=True)
    if round not in report.rounds:
        return Input(statement.weight, None)
    metrics = {name: column[0] for name, column in metrics.items()}
    metrics |= {name: by_round[round] for name, by_round in report.trainings.odd_metrics.items()}
    node_reply = Reply(metrics, report.trainings.train_records.get(round, {}))
    weighted_by = reported.request.run.options.weighted_by
    return Input.of_training(
        node_reply, statement.weight, weighted_by, secure, statement.is_unchanged
    )


def _roster(
    inputs: Mapping[int, Input], params: SumParams, ledger: Mapping[int, frozenset[int]]
) -> frozenset[int]:
    """Return the members of a sum. A node in the ``ledger`` joins only its earlier group."""
    members = frozenset(
        node for node in inputs if ledger.get(node, params.planned) <= params.planned
    )
    bound = {node: ledger[node] for node in members if node in ledger}
    members = members.intersection(*set(bound.values()))
    hiding = frozenset(node for node in members if inputs[node].hides)
    return frozenset(node for node in members if bound.get(node, hiding) == hiding)


def _summed(
    inputs: Mapping[int, Input],
    params: SumParams,
    secure: Secure,
) -> dict[int, Result]:
    heads = Heads(secure, group_of(inputs, secure))
    if reason := heads.shortage(params):
        return dict.fromkeys(inputs, _skipped(reason))
    total = added_up([Vector(heads.head(member_input)) for member_input in inputs.values()])
    return {node: heads.result(node, inputs[node], total.head) for node in inputs}


def _skipped(reason: str) -> Result:
    return None, SumReport(skipped=reason)


def _with_results(
    answers: Answers, results: Mapping[int, Result], fetched: Mapping[int, int]
) -> Answers:
    replies, reports = dict(answers.replies), dict(answers.reports)
    for node, (pooled, sum_report) in results.items():
        request, round = reports[node].request, answers.last
        report = structs.replace(reports[node].report, secure_sums={round: sum_report})
        total = report.traffic.bytes_fetched + (0 if sum_report.skipped else fetched.get(node, 0))
        report.traffic = structs.replace(report.traffic, bytes_fetched=total)
        means = pooled or Reply({}, {})
        records = {round: means.records} if means.records else {}
        metrics = means.metrics
        if isinstance(request, SegmentRequest):
            lists = {name: {round: v} for name, v in metrics.items() if isinstance(v, list)}
            metrics = {name: [v] for name, v in metrics.items() if name not in lists}
            report.trainings = structs.replace(
                report.trainings, odd_metrics=lists, train_records=records
            )
            report = _without_training(report) if sum_report.skipped else report
        else:
            report.evaluations = structs.replace(report.evaluations, evaluate_records=records)
        content = RecordDict(dict(replies[node].content.items()))
        content[RECORD] = ConfigRecord(report.to_values())
        content["metrics"] = MetricRecord(metrics)
        replies[node] = copy(replies[node])
        replies[node].content = content
        reports[node] = read_reply(request, content)
    return replace(answers, replies=replies, reports=reports)


def _without_training(report: Report) -> Report:
    """Return the report of a node whose sum was skipped."""
    trainings = structs.replace(report.trainings, unpublished=0)
    model = ModelFacts(shapes=report.model.shapes, wider=report.model.wider)
    return structs.replace(report, rounds=[], trainings=trainings, model=model)


def unmasked_sums(spec: RunSpec) -> UnmaskedSums | None:
    """Return what computes the secure sums of a run, if it has any."""
    sizes = sum_sizes(spec)
    return UnmaskedSums(sizes) if sizes else None
