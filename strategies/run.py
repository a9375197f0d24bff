"""The state of one run at the ServerApp.

``TrainingRun`` sends the messages of each segment, reads the replies, and decides which nodes have
failed. A failed node does not stop the others.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from itertools import chain
from logging import INFO, WARNING
from statistics import median
from typing import Any, Literal

import numpy as np
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Message,
    MetricRecord,
    RecordDict,
)

from ..server_free.compression import choose_codec
from ..server_free.compression.codec import AUTO, NONE
from ..server_free.errors import CheckpointError, GossipError, ModError, PlanError
from ..server_free.flower_internals import RequestMessage, content_bytes, to_record
from ..server_free.forecast import duration_text
from ..server_free.logs import WaitLog, brief, log, node_list
from ..server_free.messages import (
    EVALUATION_RECORD,
    FROM_SCRATCH,
    RECORD,
    EvaluationRequest,
    Measured,
    MissingModel,
    Report,
)
from ..server_free.mixing import mix
from ..server_free.models import Model, content_digest
from ..server_free.plans import VACANT, Plan
from ..server_free.runs.rows import Metrics
from ..server_free.sketches import estimate
from ..server_free.topologies import num_parts, resized
from ..server_free.unsupported import why_unsupported
from .client_errors import lacks_evaluate, reason_of
from .idle_nodes import IdleNodes
from .joining import AWAY
from .metrics import per_round
from .replies import PendingMessages, Reported, read_reply
from .results import GossipResult, NodeEvaluation
from .roster import Roster
from .segments import SegmentPlanner, SegmentScheduler, Task

_MAX_TRIES = 3
"""How many nodes are asked for the mean model if each of them fails."""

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


@dataclass(slots=True)
class TrainingRun:
    """The state of one run of a strategy.

    Parameters
    ----------
    plan : Plan
        Schedule, topology and the nodes that were live in each segment so far.
    roster : Roster
        The nodes, and which of them are live.
    planner : SegmentPlanner
        Writes the messages to the nodes.
    scheduler : SegmentScheduler
        Decides how many rounds a segment has.
    serves : "always", "end" or "never"
        When the server fetches models: after each evaluation round, after the last round, or
        never.
    waits_for_metrics : bool
        Whether the ServerApp needs the metrics of an evaluation before the next round. Then the
        nodes evaluate at once, which costs further Flower messages, and not as they train.
    last : int
        Last round of the current segment.
    evaluations_due : list of int
        The rounds whose mixed models the nodes evaluate within the current segment.
    evaluates : bool
        False if the nodes do not evaluate, because of the settings or of the ClientApp.
    idle : IdleNodes, optional
        The evaluations of idle nodes, if there are such nodes.
    reasons : list of str
        The failures in the newest exchange of messages, in the order of arrival.
    served : dict of tuple of int to Model
        Slots -> the mean of their mixed models, as fetched after the current segment.
    offered : list of int
        The slots whose mixed models the nodes offer to the one that computes the mean.
    mean_holder : int, optional
        The node that computed the mean after the current segment.
    known_missing : set of MissingModel
        Missing models that were reported already, possibly by another node.
    measured : dict of int to list of Measured
        Node -> what it reported in a rehearsal, in the order of the messages.
    checks_transfers : bool
        Whether to compare the times of transfers and training after each segment. With
        ``codec="auto"`` this chooses the codec. With "none" it can recommend "auto", once.
    """

    plan: Plan
    roster: Roster
    planner: SegmentPlanner
    scheduler: SegmentScheduler
    serves: Literal["always", "end", "never"]
    waits_for_metrics: bool
    last: int = 0
    evaluations_due: list[int] = field(default_factory=list)
    result: GossipResult = field(default_factory=GossipResult)
    reports: dict[int, Reported] = field(default_factory=dict)
    known_missing: set[MissingModel] = field(init=False)
    sketches: dict[int, dict[int, Any]] = field(default_factory=dict)  # round -> node -> sketch
    served: dict[tuple[int, ...], Model] = field(default_factory=dict)
    offered: list[int] = field(default_factory=list)
    mean_holder: int | None = None
    per_node: PerNode = field(default_factory=PerNode)
    evaluates: bool = field(init=False)
    idle: IdleNodes | None = None
    reasons: list[str] = field(default_factory=list)
    measured: dict[int, list[Measured]] = field(default_factory=dict)
    checks_transfers: bool = field(init=False)

    def __post_init__(self) -> None:
        settings, codecs = self.planner.settings, self.result.codecs
        can_compress = self.planner.runtime.deployed and not settings.rehearsal
        self.checks_transfers = can_compress and settings.codec in (AUTO, NONE)
        if codecs:  # of the run that this one resumes
            self.planner.codec = codecs[max(codecs)]
        self.known_missing = set(self.result.missing_models)  # not empty in a resumed run
        wanted = self.planner.settings.fraction_evaluate > 0
        self.evaluates = wanted and bool(self.roster.evaluating)
        every = self.scheduler.evaluate_every
        if self.evaluates and every and self.plan.has_idle_nodes:
            self.idle = IdleNodes(self.planner, every, self.result.node_evaluations)

    @property
    def is_over(self) -> bool:
        """True after the last round."""
        return self.last == self.plan.num_rounds

    @property
    def shares_mean(self) -> bool:
        """True after the last round, if all nodes get the mean model then."""
        return self.is_over and self._will_share_mean()

    def _will_share_mean(self) -> bool:
        """Return whether all nodes get the mean model after the last round.

        Nodes that exchange no models, as with the topology "alone", do not do so at the end either.
        """
        if self.serves == "never" or not self.planner.settings.final_average:
            return False
        return num_parts(self.plan.topology, range(self.plan.num_slots)) == 1

    @property
    def has_final_model(self) -> bool:
        """True if the run ends with a common model that sites may want to keep."""
        return self.serves != "never" and not self.planner.settings.rehearsal

    def is_evaluation_round(self, round: int) -> bool:
        """Return whether the nodes evaluate the models of ``round``, as they do after the last."""
        every = self.scheduler.evaluate_every
        return round == self.plan.num_rounds or (every is not None and round % every == 0)

    @property
    def pauses(self) -> bool:
        """True if the ServerApp needs models or metrics of the last round before the next one."""
        return self.is_over or (self.scheduler.pauses and self.is_evaluation_round(self.last))

    @property
    def last_complete_round(self) -> int:
        """The last round with all metrics; an evaluation may be reported with the next segment."""
        if self.is_over or self.waits_for_metrics or not self.evaluates:
            return self.last
        is_evaluated = self.last in self.result.evaluate_metrics_clientapp  # by an earlier run
        is_pending = self.is_evaluation_round(self.last) and not is_evaluated
        return max(0, self.last - is_pending)

    def wants_models(self, round: int) -> bool:
        """Return whether the server fetches models after the evaluation round ``round``."""
        return self.serves == "always" or (self.serves == "end" and round == self.plan.num_rounds)

    def served_slots(self) -> list[int]:
        """Return the slots whose models the server fetches after the current segment."""
        if not self.wants_models(self.last):
            return []
        held = (slot for slot, node in enumerate(self.plan.active(self.last)) if node != VACANT)
        return self.planner.spread(held)

    def connect(self, config: ConfigRecord, resumed: bool) -> None:
        """Let the nodes register a resumed run with their peers, and test their connections.

        The peers still hold the models of the earlier run, but serve them only to clients that
        have the key of the run that is registered. In a new run the nodes do both with their first
        segment, unless the settings say what to do about pairs that cannot connect. Raises
        ``PeerUnreachable`` if there are some and the settings say ``unreachable="refuse"``, and
        ``CheckpointError`` if a peer refuses the resumed run.
        """
        if self.planner.runtime.deployed and (resumed or self.roster.mode != "report"):
            self.request({node: {} for node in self.roster.live}, config)
            for node, reported in sorted(self.reports.items()) if resumed else ():
                # Going on without it would move the checkpoint past models that it still has.
                if failure := reported.report.failure:
                    raise CheckpointError(
                        f"node {node} cannot resume the run: {brief(failure, _MAX_REASON)}. "
                        "Nothing was trained; correct this and resume again."
                    )
            self.roster.check_alive()
            self.roster.check_pairs()

    def readmit(self) -> None:
        """Let nodes that came back take part again."""
        returned = self.roster.poll_absent(ask_again=not self.is_over)
        self.planner.started -= set(returned)  # their peers may be other ones, or be empty
        self.per_node.returned += returned

    def start_segment(self, first: int, config: ConfigRecord) -> list[Message]:
        """Start the segment whose first round is ``first`` and return its messages.

        Nodes that came back take part again. If the run continues only after an evaluation of the
        last round, the holders of that round mix once more.
        """
        self.readmit()
        self.sketches, self.served, self.offered, self.mean_holder = {}, {}, [], None
        self._plan_without_absent(first)
        self.last = last = self._last_trained(first, self.scheduler.last_round(first))
        active: set[int] = set()
        for round in range(first, last + 1):
            active.update(self.plan.active(round))
            if len(active - {VACANT}) == self.plan.num_nodes:
                break
        tasks = self._evaluation_tasks(first, active - {VACANT})
        mixes_again = self.serves != "never" and not self.planner.runtime.sequential
        if mixes_again and self.pauses:
            for node, task in self._mixing_tasks().items():
                tasks[node] = {**tasks.get(node, {}), **task}
        can_be_late = self.planner.runtime.deployed and not self.plan.robust
        if can_be_late and self.has_final_model and self._will_share_mean():
            key = self.planner.signing_key.public_key().public_bytes_raw()
            tasks = {node: {**task, "final_key": key} for node, task in tasks.items()}
        return self.planner.segment_messages(self.plan, first, last, config, tasks)

    def _evaluation_tasks(self, first: int, nodes: Iterable[int]) -> dict[int, Task]:
        """Return node -> the rounds after which it measures the model that it trains next."""
        result, tasks = self.result, {node: dict[str, list[int]]() for node in nodes}
        self.evaluations_due = [
            round
            for round in range(max(1, first - 1), self.last)
            if self.is_evaluation_round(round)
            and not self.waits_for_metrics
            and round not in result.evaluate_metrics_clientapp
        ]
        for round in self.evaluations_due:
            evaluators = self.planner.evaluators(self.plan, round) if self.evaluates else {}
            for node in evaluators:
                tasks[node].setdefault("evaluate_after", []).append(round)
            if round not in result.consensus_distance:
                for node in self.plan.active(round + 1):
                    if node != VACANT:
                        tasks[node].setdefault("sketch_after", []).append(round)
        if self.idle and self.evaluates:
            idle = self.idle.tasks(self.plan, first, self.last, self._rounds_left())
            for node, rounds in idle.items():
                tasks[node]["evaluate_idle"] = rounds
        return dict(tasks)

    def idle_after(self, round: int) -> dict[int, NodeEvaluation]:
        """Return idle node -> its evaluation. After the last round, no node has an older model."""
        if self.idle is None or round >= self.plan.num_rounds:
            return {}
        return self.idle.snapshots.get(round, {})

    def _plan_without_absent(self, first: int) -> None:
        """Leave absent nodes out of the plan from round ``first`` on; warn if the rest falls apart.

        So are those without a privacy budget. The rest can only fall apart in a graph that exists
        for a fixed number of nodes.
        """
        training = self.roster.live - self.result.without_budget
        plan = self.plan.with_live(first, training)
        is_new, self.plan = plan.live != self.plan.live, plan
        held = [slot for slot, node in enumerate(plan.active(first)) if node != VACANT]
        if not is_new or len(held) in (0, plan.num_slots) or resized(plan.topology, len(held)):
            return
        topology, _ = plan.topology_in(first)
        parts = num_parts(topology, held)
        if parts > num_parts(self.plan.topology, range(self.plan.num_slots)):
            log(
                WARNING,
                "Without %s, the topology %s falls into %d parts that exchange no models. Bring a "
                "node back, or use a topology that exists for any number of nodes, such as ring.",
                node_list(set(range(plan.num_nodes)) - training),
                self.plan.topology.spec,
                parts,
            )

    def _rounds_left(self) -> dict[int, int]:
        """Return node -> the number of rounds that its privacy budget allows, if it has a limit."""
        spent = self.result.privacy
        return {n: one.rounds_left for n, one in spent.items() if one.rounds_left is not None}

    def _last_trained(self, first: int, last: int) -> int:
        """Return the round up to ``last`` after which all active nodes lack a privacy budget.

        If only some lack it, they pass on the mixed models until the end of the segment.
        """
        if self.planner.settings.max_epsilon is not None and not self.result.privacy:
            last = min(last, first + 1)  # a short segment shows what a round costs
        left = self._rounds_left()
        for round in range(first, last + 1) if left else ():
            training = [n for n in self.plan.active(round) if n != VACANT and left.get(n, 1) > 0]
            if not training:
                return max(first, round - 1)
            left |= {node: left[node] - 1 for node in training if node in left}
        return last

    def _mixing_tasks(self) -> dict[int, Task]:
        """Return holder -> task: all mix again and report a sketch.

        One of them also returns the mean of the mixed models. If models may be false, the server
        gets the models themselves instead, since a single node could lie about their mean.
        """
        serving, robust = self.served_slots(), self.plan.robust > 0
        active, self.offered = self.plan.active(self.last), serving
        tasks: dict[int, Task] = {
            node: {
                "slot": slot,
                "sketch": True,
                "collect": robust and slot in serving,
                "offer": not robust and slot in serving,
            }
            for slot, node in enumerate(active)
            if node != VACANT
        }
        if serving and not robust and not self.planner.runtime.sequential:
            first = self.roster.by_connections(active[slot] for slot in serving)[0]
            tasks[first] = {**tasks[first], "average": serving}
        return tasks

    def fetch_models(self, config: ConfigRecord) -> None:
        """Fetch the mean model, or all models, if they did not come with the last replies."""
        if self.serves == "never":
            return
        if self.last not in self.sketches:
            # The segment did not end with a mixing step: its clients ran sequentially, or
            # should_stop ended the run where no evaluation was planned.
            self.request(self._mixing_tasks(), config)
        if not self.served:
            self.fetch(self.served_slots(), config)
        self.close_segment()

    def fetch(self, slots: Sequence[int], config: ConfigRecord) -> None:
        """Fetch the mean of the mixed models of ``slots``, from the first node that returns it."""
        wanted, active = self.planner.spread(slots), self.plan.active(self.last)
        if self.offered != wanted:
            how = "collect" if self.plan.robust else "offer"
            self.request({active[slot]: {"slot": slot, how: True} for slot in wanted}, config)
            self.offered = wanted
        # The others get the mean after the last round, and this round may turn out to be the last.
        offer = self.serves != "never"
        for node in self.roster.by_connections(self.roster.live)[:_MAX_TRIES]:
            if self.served:
                break
            self.request({node: {"average": wanted, "offer": offer}}, config)

    def request(self, tasks: Mapping[int, Task], config: ConfigRecord) -> None:
        """Ask nodes to carry out tasks after the current round, without further rounds."""
        last = self.last
        self.exchange(self.planner.segment_messages(self.plan, last + 1, last, config, tasks))

    def exchange(self, messages: Sequence[Message]) -> list[Message]:
        """Send the messages, process the reports in the replies, and return the replies.

        A node that does not reply is absent from then on.
        """
        roster, timeout_s = self.roster, self.planner.timeout_s
        requests: dict[int, Mapping[str, Any]] = {
            m.metadata.dst_node_id: m.values if isinstance(m, RequestMessage) else m.content[RECORD]
            for m in messages
        }
        # All requests are about the same rounds. A segment starts from the models of the round
        # before it.
        request: Mapping[str, Any] = next(iter(requests.values()), {"round": 0})
        roster.start_exchange(request["first"] - 1 if "first" in request else request["round"])
        self.reports, self.reasons = {}, []
        had_none = self.result.without_budget
        self.result.traffic.bytes_through_server += sum(
            m.nbytes if isinstance(m, RequestMessage) else content_bytes(m.content)
            for m in messages
        )
        what, expected_s = self._describe_request(request)
        waiting = WaitLog(expected_s)
        why_silent = dict.fromkeys(requests, f"no reply within timeout={timeout_s:g} s")
        pending = PendingMessages(roster.grid)
        for message in pending.push(messages):
            why_silent[message.metadata.dst_node_id] = _REFUSED
        replies: list[Message] = []
        give_up_at = math.inf
        for fresh in pending.poll(timeout_s):
            for reply in fresh:
                self._process_reply(reply, requests)
                replies.append(reply)
                waiting.restart()
            if not pending.messages:
                break
            silent = {roster.node_of(node_id) for node_id in pending.node_ids}
            # Wait a little longer for nodes that others report dead: they may only be slow. A few
            # nodes are not believed about most of the others, since one of them could lie.
            is_minority = 2 * len(silent) <= len(requests)
            is_hopeless = is_minority and silent <= roster.reported_dead().keys()
            give_up_at = min(give_up_at, time.monotonic() + _GRACE_S) if is_hopeless else math.inf
            if time.monotonic() >= give_up_at:
                break
            waiting.update(f"{what}: still waiting for {node_list(silent)}")
        answered = {reply.metadata.src_node_id for reply in replies}
        dead = roster.reported_dead()
        for node_id in requests:
            if node_id not in answered:
                node = roster.node_of(node_id)
                roster.mark_absent(node, dead.get(node, why_silent[node_id]))
        roster.log_exchange()
        if stopped := self.result.without_budget - had_none:
            text = "%s: no more training, since another round would exceed max_epsilon=%s."
            log(INFO, text, node_list(stopped), self.planner.settings.max_epsilon)
        self.result.unreachable = roster.unreachable_pairs()
        self.result.missing_models += roster.missing
        # So that the last digits of a mean do not depend on who was faster.
        return sorted(replies, key=lambda reply: roster.node_of(reply.metadata.src_node_id))

    def _describe_request(self, request: Mapping[str, Any]) -> tuple[str, float]:
        """Describe a request for the log, and estimate its seconds of training."""
        first, last = int(request.get("first", 0)), int(request.get("last", 0))
        if not first:
            return f"evaluation after round {request.get('round', 0)}", 0.0
        if first > last:
            what = (
                f"models after round {last}"
                if "sketch" in request or "collect" in request
                else "peers"
            )
            return what, 0.0
        rounds = f"round {first}" if first == last else f"rounds {first} to {last}"
        return rounds, (last - first + 1) * (self.scheduler.seconds_per_round or 0.0)

    def _process_reply(self, reply: Message, requests: Mapping[int, Mapping[str, Any]]) -> None:
        """Process a reply; ``requests`` is Flower node id -> the request."""
        node_id = reply.metadata.src_node_id
        node = self.roster.node_of(node_id)
        if node_id not in requests:
            log(WARNING, "Ignored a reply from Flower node %d: it was asked nothing.", node_id)
            return
        evaluating = requests[node_id]["kind"] == EvaluationRequest.KIND
        try:
            if reply.has_error():
                raise ModError(reason_of(reply.error))
            self.result.traffic.bytes_through_server += content_bytes(reply.content)
            request, signature = requests[node_id], self.planner.signature
            reported = read_reply(node, reply.content, self.plan.num_nodes, request, signature)
        except GossipError as error:
            self._failed(node, reply, str(error), evaluating=evaluating)
            return
        report, self.reports[node] = reported.report, reported
        if reported.privacy:
            if self.planner.resumed and not self.result.privacy:
                text = (
                    "The checkpoint has no privacy count, so epsilon may leave out rounds 1 to %d."
                )
                log(WARNING, text, self.planner.resumed)
            before = self.result.privacy.get(node, reported.privacy).epsilon
            if any(reported.privacy.epsilon.get(name, 0.0) < before[name] for name in before):
                text = (
                    "node %d has lost count of its privacy budget, and may exceed it: its peer was "
                    "restarted without --store DIR."
                )
                log(WARNING, text, node)
            self.result.privacy[node] = reported.privacy
        # A missing model is reported more than once: a holder's readers pass on which models it was
        # missing, sometimes several segments later.
        fresh = [one for one in dict.fromkeys(reported.missing) if one not in self.known_missing]
        self.known_missing.update(fresh)
        self.roster.add_report(node, fresh, reported.probed)
        self.result.stale_models += reported.stale
        self.per_node.add_report(node, report)
        if self.planner.settings.rehearsal:
            self.measured.setdefault(node, []).append(reported.measured)
        if evaluating:
            self.per_node.add_metrics(self.last, node, reply.content.get("metrics"))
            if self.idle:
                self.idle.add(node, self.last, reply.content)
        self.result.traffic.bytes_between_clients += report.bytes_fetched
        self.result.traffic.bytes_relayed += report.bytes_relayed
        if report.clipped:
            # A node can only speak of the models that it has read. In Gossip, slots are nodes.
            rounds = (round - 1 for round in report.rounds if round > 1)
            read = Counter(one.node for round in rounds for one in self.plan.row(node, round))
            self.result.clipped += Counter(report.clipped) & read
        for round, sketch in reported.sketches.items():
            self.sketches.setdefault(round, {})[node] = sketch
        if reported.model is not None:
            self.served[tuple(report.averaged) or (request["slot"],)] = reported.model
            self.mean_holder = node if report.averaged else None
        if report.evaluation_failure:
            traceback = "" if report.failure else report.traceback
            self._failed(node, reply, report.evaluation_failure, traceback, evaluating=True)
        if report.failure:
            self._failed(node, reply, report.failure, report.traceback, evaluating)

    def _failed(
        self, node: int, reply: Message, reason: str, traceback: str = "", evaluating: bool = False
    ) -> None:
        """Record a failure; a node that only failed to evaluate stays live, as in FedAvg.

        The node wrote the reason, so it is cut to one printable line.
        """
        reason = brief(" ".join(reason.split()), _MAX_REASON)
        self.reasons.append(reason)
        away = reply.has_error() and reply.error.code in AWAY
        if evaluating and lacks_evaluate(reason):
            self.roster.evaluating.discard(node)
            return  # logged once for all nodes, after the evaluation
        reason = why_unsupported(reason) or reason
        if evaluating and not away:
            self.roster.record_failure(node, reason, traceback)
        else:
            self.roster.mark_absent(node, reason, traceback)

    def check_resumed(self) -> None:
        """Raise ``CheckpointError`` if no peer has a model of the round to resume from.

        Called after the first segment of a resumed run. If some models are missing, the others
        replace them, as in any round. If all are missing, the run would silently start again from
        the initial arrays.
        """
        resumed = self.planner.resumed
        missing = self.roster.missing
        reset = {one.reader_slot for one in missing if one.used == FROM_SCRATCH}
        held = {slot for slot, node in enumerate(self.plan.active(resumed + 1)) if node != VACANT}
        if resumed and held <= reset:
            advice = "Restore the folder 'peer' in the checkpoint from a copy, or start a new run."
            if self.planner.runtime.deployed:
                advice = (
                    "A peer that is restarted keeps its models only with --store DIR. Start a new "
                    "run, or restore the peers' stores."
                )
            raise CheckpointError(
                f"no peer has a model of round {resumed} any more: {missing[0].reason}. {advice}"
            )

    def segment_s(self) -> float:
        """Return the wall time of the segment's rounds, in seconds.

        This is the shortest time among the nodes that trained the last round, the time of the node
        that started last. The others first waited for its process to start, which does not count
        as time for rounds.
        """
        reported = self.reports.values()
        to_the_end = [
            one.report.seconds for one in reported if one.report.rounds[-1:] == [self.last]
        ]
        return min(to_the_end, default=max((one.report.seconds for one in reported), default=0.0))

    def choose_codec(self) -> None:
        """Choose the codec of the next segment by the times of this one.

        The slowest node decides, since the others wait for it. Its times include no such waiting.
        """
        planner, reported = self.planner, [one.measured for one in self.reports.values()]
        times = [_usual_times(one) for one in reported if one.rounds_s and one.links]
        if self.is_over or not self.checks_transfers or not times:
            return
        training_s, transfer_s = max(times, key=sum)
        codec = choose_codec(planner.codec, planner.coded_sizes, training_s, transfer_s)
        if codec == planner.codec:
            return
        if planner.settings.codec == AUTO:
            planner.codec = self.result.codecs[self.last + 1] = codec
            outcome = f"from round {self.last + 1} on, the codec is {codec}"
        else:
            self.checks_transfers = False
            outcome = f'codec="auto" would choose {codec}'
        text = "The slowest node trains for %s, and a transfer takes %s: %s."
        log(INFO, text, duration_text(training_s), duration_text(transfer_s), outcome)

    def evaluations(self, first: int, replies: Iterable[Message]) -> dict[int, list[Message]]:
        """Return round -> the nodes' replies to an evaluation, for those due in this segment.

        A node reports all evaluations at the end of the segment. They are split here into one reply
        for each, as if it had come by itself.
        """
        own = {self.roster.node_of(reply.metadata.src_node_id): reply for reply in replies}
        found = self.metrics_by_round(own.values(), evaluating=True)
        if self.idle:
            self.idle.add_segment(self.plan, first, self.last, found)
        split: dict[int, list[Message]] = {}
        for round in self.evaluations_due:
            split[round] = []
            for node, content in found.get(round, {}).items():
                self.per_node.add_metrics(round, node, content["metrics"])
                reply = copy(own[node])
                reply.content = content
                split[round].append(reply)
        return split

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
            report = self.reports[node].report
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
            for round, metrics in by_round.items():
                found.setdefault(round, {})[node] = metrics
        return {t: dict(sorted(found[t].items())) for t in sorted(found)}

    def add_distances(self) -> None:
        """Add the consensus distances that were measured in this segment to the result."""
        for round, sketches in sorted(self.sketches.items()):
            by_node = [sketches[node] for node in sorted(sketches)]
            self.result.consensus_distance[round] = estimate(by_node)

    def close_segment(self) -> None:
        """Add the mean model of the last round to the result."""
        if self.served:
            self.result.served_slots = tuple(sorted(chain(*self.served)))
            self.result.served_round = self.last
            mean = self._mean()
            self.result.digest = content_digest(mean)
            self.result.arrays = self.planner.initial.completed(to_record(mean))

    def mean_model(self) -> ArrayRecord:
        """Return the mean of the fetched models, with the initial private layers."""
        return self.planner.initial.completed(to_record(self._mean()))

    def _mean(self) -> Model:
        """Return the mean of the fetched models; if some may be false, the median of each number.

        Bool and integer tensors are those of the lowest slot.
        """
        served = dict(enumerate(self.served[slots] for slots in sorted(self.served)))
        mean = mix(served, dict.fromkeys(served, 1.0 / len(served)), own=0)
        for name, array in mean.items() if self.plan.robust else ():
            if array.dtype.kind == "f":
                middle = np.median([model[name] for model in served.values()], axis=0)
                mean[name] = np.asarray(middle, array.dtype)
        return mean


def _usual_times(measured: Measured) -> tuple[float, float]:
    """Return a node's usual seconds for the training of a round, and for a transfer."""
    later_s = measured.rounds_s[1:] or measured.rounds_s  # the first round is slower: it loads data
    counts, seconds = zip(*measured.links.values(), strict=True)
    return median(later_s), sum(seconds) / sum(counts)
