"""Sends the messages of a run, reads the replies, and decides which nodes have failed.

A failed node does not stop the others.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from logging import WARNING

from flwr.app import (
    Message,
    MetricRecord,
    RecordDict,
)

from ..server_free.errors import GossipError, ModError, PlanError
from ..server_free.flower_internals import content_bytes
from ..server_free.messages import (
    EVALUATION_RECORD,
    RECORD,
    EvaluationRequest,
    Measured,
    MissingModel,
    Report,
    SegmentRequest,
    WorkRequest,
    read_request,
)
from ..server_free.plans import Plan
from ..server_free.runs.rows import Metrics
from ..server_free.support.logs import WaitLog, brief, log, node_list
from ..server_free.unsupported import why_unsupported
from .budgets import PrivacyLedger
from .first_shapes import BeginAgain, agreed_shapes, may_change_shapes
from .nodes.client_errors import lacks_evaluate, reason_of
from .nodes.joining import AWAY
from .nodes.replies import PendingMessages, Reported, per_round, read_reply
from .nodes.roster import Roster
from .results import GossipResult, TrafficTotal
from .segments import SegmentPlanner, SegmentScheduler

_GRACE_S = 5.0
"""Seconds to wait for the reply of a node that its neighbours reported dead."""

_MAX_REASON = 2_000
"""Characters of a failure's reason. The errors of PyTorch name all layers that do not fit."""

_REFUSED = (
    "Flower accepts no message for it: its SuperNode has left, or Flower's log line above says why"
)


@dataclass(slots=True)
class PerNode:
    """Traffic, working time and metrics of each node since the last row about a segment.

    Attributes
    ----------
    bytes : dict of int to (int, int)
        Node -> bytes fetched and bytes published.
    seconds : dict of int to float
        Node -> wall seconds spent in the rounds.
    metrics : dict of int to dict
        Round -> node -> metrics of its evaluation after that round.
    returned : list of int
        Nodes that came back after a failure.
    """

    bytes: dict[int, tuple[int, int]] = field(default_factory=dict)
    seconds: dict[int, float] = field(default_factory=dict)
    metrics: dict[int, dict[int, Metrics]] = field(default_factory=dict)
    returned: list[int] = field(default_factory=list)

    def add_report(self, node: int, report: Report) -> None:
        """Add the traffic and the time of a node's reply."""
        fetched, published = self.bytes.get(node, (0, 0))
        self.bytes[node] = fetched + report.bytes_fetched, published + report.bytes_published
        if report.seconds:
            self.seconds[node] = self.seconds.get(node, 0.0) + report.seconds

    def add_metrics(self, round: int, node: int, record: object) -> None:
        """Add what a node has measured in an evaluation."""
        if isinstance(record, MetricRecord):
            self.metrics.setdefault(round, {})[node] = dict(record.items())

    def take_metrics(self) -> dict[int, dict[int, Metrics]]:
        """Return the metrics so far, which are then in no row."""
        metrics, self.metrics = self.metrics, {}
        return metrics


@dataclass(slots=True)
class Messenger:
    """Exchanges messages with the nodes, and adds their traffic and failures to the result.

    Attributes
    ----------
    requests : dict of int to SegmentRequest or EvaluationRequest
        Flower node id -> its request in the newest exchange of messages.
    reports : dict of int to Reported
        Node -> its valid report in that exchange.
    reasons : list of str
        The failures in the newest exchange of messages, in the order of arrival.
    known_missing : set of MissingModel
        Missing models that were reported already, possibly by another node.
    entered : set of MissingModel
        The missing models of the result, without their reasons.
    measured : dict of int to list of Measured
        Node -> what it reported in a rehearsal, in the order of the messages.
    """

    roster: Roster
    planner: SegmentPlanner
    scheduler: SegmentScheduler
    result: GossipResult
    requests: dict[int, WorkRequest] = field(default_factory=dict)
    reports: dict[int, Reported] = field(default_factory=dict)
    reasons: list[str] = field(default_factory=list)
    known_missing: set[MissingModel] = field(init=False)
    entered: set[MissingModel] = field(init=False)
    measured: dict[int, list[Measured]] = field(default_factory=dict)
    per_node: PerNode = field(default_factory=PerNode)
    privacy: PrivacyLedger = field(init=False)
    _traffic: TrafficTotal = field(init=False)

    def __post_init__(self) -> None:
        # On a simulated network, the traffic is what its clock has moved.
        self._traffic = TrafficTotal() if self.planner.runtime.network else self.result.traffic
        self.known_missing = set(self.result.missing_models)  # not empty in a resumed run
        self.entered = set(map(_without_reason, self.known_missing))
        self.privacy = PrivacyLedger(self.result, self.planner.settings)
        accounted = self.roster.live | self.roster.removed
        self.privacy.start(len(self.roster.members), accounted, self.planner.resumed)

    def exchange(
        self, plan: Plan, messages: Sequence[Message], meanwhile: Callable[[], None] = lambda: None
    ) -> list[Message]:
        """Send the messages, process the reports in the replies, and return the replies.

        A node that does not reply is absent from then on. ``meanwhile`` is called while waiting.

        Raises ``BeginAgain`` if the first training has returned other shapes than the initial ones.
        No report counts then.
        """
        roster, timeout_s = self.roster, self.planner.timeout_s
        requests = self.requests = {
            m.metadata.dst_node_id: read_request(dict(m.content[RECORD].items())) for m in messages
        }
        # All requests are about the same rounds. A segment starts from the models of the round
        # before it.
        request = next(iter(requests.values()), None)
        last = request.last if request else 0
        roster.start_exchange(request.first - 1 if isinstance(request, SegmentRequest) else last)
        self.reports, self.reasons = {}, []
        self._traffic.bytes_through_server += sum(content_bytes(m.content) for m in messages)
        what, expected_s = self._describe_request(request)
        waiting = WaitLog(expected_s)
        why_silent = dict.fromkeys(requests, f"no reply within timeout={timeout_s:g} s")
        pending = PendingMessages(roster.grid)
        for message in pending.push(messages):
            why_silent[message.metadata.dst_node_id] = _REFUSED
        replies: list[Message] = []
        held: list[tuple[Message, Reported]] = []
        is_open = may_change_shapes(request)  # until a training returns the initial shapes
        give_up_at = math.inf
        for fresh in pending.poll(timeout_s):
            for reply in fresh:
                if reported := self._read(reply):
                    held.append((reply, reported))
                    is_open = is_open and reported.report.returned is None
                while held and not is_open:
                    self._add_report(plan, *held.pop(0))
                replies.append(reply)
                waiting.restart()
            if not pending.messages:
                break
            meanwhile()
            silent = {roster.node_of(node_id) for node_id in pending.node_ids}
            # Wait a little longer for nodes that others report dead: they may only be slow. A few
            # nodes are not believed about most of the others, since one of them could lie.
            is_minority = 2 * len(silent) <= len(requests)
            is_hopeless = is_minority and silent <= roster.reported_dead().keys()
            give_up_at = min(give_up_at, time.monotonic() + _GRACE_S) if is_hopeless else math.inf
            if time.monotonic() >= give_up_at:
                break
            waiting.update(f"{what}: still waiting for {node_list(silent)}")
        shapes = agreed_shapes({one.request.node: one.report for _, one in held})
        for reply, reported in () if shapes else held:
            self._add_report(plan, reply, reported)
        answered = {reply.metadata.src_node_id for reply in replies}
        dead = roster.reported_dead()
        for node_id in requests:
            if node_id not in answered:
                node = roster.node_of(node_id)
                roster.mark_absent(node, dead.get(node, why_silent[node_id]))
        roster.log_exchange()
        if shapes:
            raise BeginAgain(shapes)
        if self.planner.relays:
            self.planner.relays.log_new(self.result.relayed)
        self.privacy.add(requests.values(), self.reports)
        self.planner.arrays.add({node: one.report for node, one in self.reports.items()})
        self.result.unreachable = roster.unreachable_pairs()
        # A node that mixes a round again, as for an evaluation, may give another reason.
        for one in roster.missing:
            if (key := _without_reason(one)) not in self.entered:
                self.entered.add(key)
                self.result.missing_models.append(one)
        # So that the last digits of a mean do not depend on who was faster.
        return sorted(replies, key=lambda reply: roster.node_of(reply.metadata.src_node_id))

    def _describe_request(self, request: WorkRequest | None) -> tuple[str, float]:
        """Describe a request for the log, and estimate its seconds of training."""
        if not isinstance(request, SegmentRequest):
            return f"evaluation after round {request.round if request else 0}", 0.0
        first, last = request.first, request.last
        if first > last:
            return (
                f"models after round {last}" if request.sketch or request.collect else "peers",
                0.0,
            )
        rounds = f"round {first}" if first == last else f"rounds {first} to {last}"
        return rounds, (last - first + 1) * (self.scheduler.seconds_per_round or 0.0)

    def _read(self, reply: Message) -> Reported | None:
        """Return the validated contents of a reply; if there are none, record the failure."""
        requests = self.requests
        node_id = reply.metadata.src_node_id
        node = self.roster.node_of(node_id)
        if node_id not in requests:
            log(WARNING, "Ignored a reply from Flower node %d: it was asked nothing.", node_id)
            return None
        evaluating = isinstance(requests[node_id], EvaluationRequest)
        try:
            if reply.has_error():
                raise ModError(reason_of(reply.error))
            self._traffic.bytes_through_server += content_bytes(reply.content)
            return read_reply(requests[node_id], reply.content)
        except GossipError as error:
            self._failed(node, reply, str(error), evaluating=evaluating)
            return None

    def _add_report(self, plan: Plan, reply: Message, reported: Reported) -> None:
        node = reported.request.node
        evaluating = isinstance(reported.request, EvaluationRequest)
        report, self.reports[node] = reported.report, reported
        # A missing model is reported more than once: a holder's readers pass on which models it was
        # missing, sometimes several segments later.
        fresh = [one for one in dict.fromkeys(reported.missing) if one not in self.known_missing]
        self.known_missing.update(fresh)
        self.roster.add_report(node, fresh, report.probed)
        self.result.stale_models += report.stale_models
        self.per_node.add_report(node, report)
        if self.planner.settings.rehearsal:
            self.measured.setdefault(node, []).append(report.measured)
        self._traffic.bytes_between_clients += report.bytes_fetched
        self._traffic.bytes_relayed += report.bytes_relayed
        self.result.relayed.update({(node, holder): n for holder, n in report.relayed.items()})
        if self.planner.relays:
            self.planner.relays.indirect[node] = report.indirect
        if report.clipped and plan.robust:
            # A node can only speak of the models that it has read. In Gossip, slots are nodes.
            rounds = (round - 1 for round in report.rounds if round > 1)
            read = Counter(one.node for round in rounds for one in plan.row(node, round))
            self.result.clipped += Counter(report.clipped) & read
        if report.evaluation_failure:
            traceback = "" if report.failure or report.failed_rounds else report.traceback
            self._failed(node, reply, report.evaluation_failure, traceback, evaluating=True)
        traceback = "" if report.failure else report.traceback
        for round, reason in report.failed_rounds.items():
            reason = f"round {round}: {_one_line(reason)}"
            self.roster.record_failure(node, why_unsupported(reason) or reason, traceback)
            traceback = ""
        if report.failure:
            self._failed(node, reply, report.failure, report.traceback, evaluating)

    def _failed(
        self, node: int, reply: Message, reason: str, traceback: str = "", evaluating: bool = False
    ) -> None:
        """Record a failure; a node that only failed to evaluate stays live, as in FedAvg."""
        reason = _one_line(reason)
        self.reasons.append(reason)
        away = reply.has_error() and reply.error.code in AWAY
        if evaluating and lacks_evaluate(reason):
            self.roster.evaluating.discard(node)
            return  # logged once for all nodes, after the evaluation
        reason = why_unsupported(reason) or reason
        if evaluating and not away:
            self.roster.record_failure(node, f"evaluation: {reason}", traceback)
        else:
            self.roster.mark_absent(node, reason, traceback)

    def check_travelling(self) -> None:
        """Warn of names in ``travelling`` that no training of the newest segment has returned."""
        trained = [one.report for one in self.reports.values() if one.report.rounds]
        for name in self.planner.settings.travelling if trained else ():
            if not any(name in report.travelled for report in trained):
                text = (
                    "travelling has %r, but so far no train function has returned an ArrayRecord "
                    "of that name. Return one beside the model, or correct the name."
                )
                log(WARNING, text, name)

    def take_per_node(self) -> PerNode:
        """Return the nodes' traffic, times and metrics since the last call."""
        taken, self.per_node = self.per_node, PerNode()
        return taken

    def segment_s(self, last: int) -> float:
        """Return the wall time of the segment's rounds, in seconds.

        This is the shortest time among the nodes that trained the last round, the time of the node
        that started last. The others first waited for its process to start, which does not count
        as time for rounds.
        """
        reported = self.reports.values()
        to_the_end = [one.report.seconds for one in reported if one.report.rounds[-1:] == [last]]
        return min(to_the_end, default=max((one.report.seconds for one in reported), default=0.0))

    def metrics_by_round(
        self, replies: Iterable[Message], evaluating: bool = False
    ) -> dict[int, dict[int, RecordDict]]:
        """Return round -> node -> metrics of the training or evaluation, in the nodes' order.

        Nodes with invalid metrics are left out, and the failure is recorded.
        """
        found: dict[int, dict[int, RecordDict]] = {}
        for reply in replies:
            node = self.roster.node_of(reply.metadata.src_node_id)
            if node not in self.reports or reply.has_error():
                continue
            reported = self.reports[node]
            report = reported.report
            record = reply.content.get(EVALUATION_RECORD if evaluating else "metrics")
            stacked = record if isinstance(record, MetricRecord) else MetricRecord()
            rounds, odd = report.rounds, report.odd_metrics
            if evaluating:
                rounds, odd = report.evaluated, report.odd_evaluations
            try:
                by_round = per_round(rounds, stacked, odd)
            except PlanError as error:
                self.roster.record_failure(node, f"metrics of node {node}: {error}")
                continue
            sent = reported.evaluate_records if evaluating else reported.train_records
            for round, metrics in by_round.items():
                found.setdefault(round, {})[node] = sent.get(round, metrics)
        return {t: dict(sorted(found[t].items())) for t in sorted(found)}


def _without_reason(missing: MissingModel) -> MissingModel:
    return replace(missing, kind="", reason="")


def _one_line(reason: str) -> str:
    """Return a reason that a node wrote as one printable line."""
    return brief(" ".join(reason.split()), _MAX_REASON)
