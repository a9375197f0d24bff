"""The state of one run at the ServerApp: its plan, its current segment, and its result."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from logging import WARNING

from flwr.app import (
    ConfigRecord,
    Message,
)

from ..server_free.errors import CheckpointError
from ..server_free.logs import brief, log, node_list
from ..server_free.messages import (
    FROM_SCRATCH,
    MAX_TEXT,
    EvaluationRequest,
)
from ..server_free.plans import VACANT, Plan
from ..server_free.topologies import num_parts, resized
from .budgets import last_trained
from .evaluations import Evaluations
from .idle_nodes import IdleNodes
from .mean_model import MeanModel, Serves
from .messenger import Messenger
from .results import GossipResult
from .segments import SegmentPlanner, SegmentScheduler, Task


class TrainingRun:
    """One run of a strategy.

    Parameters
    ----------
    plan : Plan
        Schedule, topology and the nodes that were live in each segment so far.
    planner : SegmentPlanner
        Writes the messages to the nodes.
    scheduler : SegmentScheduler
        Decides how many rounds a segment has.
    result : GossipResult
        The result so far, which the run adds to.
    serves, waits_for_metrics
        See :class:`.MeanModel` and :class:`.Evaluations`.
    counts_idle : bool
        Whether the metrics include the older models of idle nodes.

    Attributes
    ----------
    last : int
        Last round of the current segment.
    """

    def __init__(
        self,
        plan: Plan,
        planner: SegmentPlanner,
        scheduler: SegmentScheduler,
        result: GossipResult,
        *,
        serves: Serves,
        waits_for_metrics: bool,
        counts_idle: bool,
    ) -> None:
        self.plan = plan
        self.planner = planner
        self.roster = planner.roster
        self.scheduler = scheduler
        self.result = result
        self.last = planner.resumed
        self.messenger = Messenger(self.roster, planner, scheduler, result)
        self.mean = MeanModel(planner, serves)
        evaluates = planner.settings.fraction_evaluate > 0 and bool(self.roster.evaluating)
        every = scheduler.evaluate_every
        idle = None
        if counts_idle and evaluates and every and plan.has_idle_nodes:
            idle = IdleNodes(planner, every, result.node_evaluations)
        self.evaluations = Evaluations(planner, result, every, waits_for_metrics, evaluates, idle)

    @property
    def is_over(self) -> bool:
        """True after the last round."""
        return self.last == self.plan.num_rounds

    @property
    def shares_mean(self) -> bool:
        """True after the last round, if all nodes get the mean model then."""
        return self.is_over and self.mean.is_shared(self.plan)

    @property
    def pauses(self) -> bool:
        """True if the ServerApp needs models or metrics of the last round before the next one."""
        return self.is_over or (
            self.scheduler.pauses and self.evaluations.is_evaluation_round(self.plan, self.last)
        )

    @property
    def last_complete_round(self) -> int:
        """The last round with all metrics; an evaluation may be reported with the next segment."""
        if self.is_over or self.evaluations.waits_for_metrics or not self.evaluations.enabled:
            return self.last
        is_evaluated = self.last in self.result.evaluate_metrics_clientapp  # by an earlier run
        is_pending = self.evaluations.is_evaluation_round(self.plan, self.last) and not is_evaluated
        return max(0, self.last - is_pending)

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
            for node, reported in sorted(self.messenger.reports.items()) if resumed else ():
                # Going on without it would move the checkpoint past models that it still has.
                if failure := reported.report.failure:
                    raise CheckpointError(
                        f"node {node} cannot resume the run: {brief(failure, MAX_TEXT)}. "
                        "Nothing was trained; correct this and resume again."
                    )
            self.roster.check_alive()
            self.roster.check_pairs()

    def readmit(self) -> None:
        """Let nodes that came back take part again."""
        returned = self.roster.poll_absent(ask_again=not self.is_over)
        self.planner.started -= set(returned)  # their peers may be other ones, or be empty
        self.messenger.per_node.returned += returned

    def start_segment(self, first: int, config: ConfigRecord) -> list[Message]:
        """Start the segment whose first round is ``first`` and return its messages.

        Nodes that came back take part again. If the run continues only after an evaluation of the
        last round, the holders of that round mix once more.
        """
        self.readmit()
        self.mean = MeanModel(self.planner, self.mean.serves)
        self._plan_without_absent(first)
        last = self.scheduler.last_round(first)
        if self.planner.settings.max_epsilon is not None:
            last = last_trained(self.plan, self.result.privacy, first, last)
        self.last = last
        active: set[int] = set()
        for round in range(first, last + 1):
            active.update(self.plan.active(round))
            if len(active - {VACANT}) == self.plan.num_nodes:
                break
        tasks = self.evaluations.start_segment(self.plan, first, last, active - {VACANT})
        mixes_again = self.mean.serves != "never" and not self.planner.runtime.sequential
        if mixes_again and self.pauses:
            for node, task in self.mean.mixing_tasks(self.plan, self.last).items():
                tasks[node] = {**tasks.get(node, {}), **task}
        can_be_late = self.planner.runtime.deployed and not self.plan.robust
        if can_be_late and self.mean.has_final_model and self.mean.is_shared(self.plan):
            key = self.planner.signing_key.public_key().public_bytes_raw()
            tasks = {node: {**task, "final_key": key} for node, task in tasks.items()}
        return self.planner.segment_messages(self.plan, first, last, config, tasks)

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

    def fetch_models(self, config: ConfigRecord) -> None:
        """Fetch the mean model, or all models, if they did not come with the last replies."""
        if self.mean.serves == "never":
            return
        if self.last not in self.evaluations.sketches:
            # The segment did not end with a mixing step: its clients ran sequentially, or
            # should_stop ended the run where no evaluation was planned.
            self.request(self.mean.mixing_tasks(self.plan, self.last), config)
        if not self.mean.served:
            self.fetch(self.mean.slots(self.plan, self.last), config)
        self.mean.enter(self.result, self.plan, self.last)

    def fetch(self, slots: Sequence[int], config: ConfigRecord) -> None:
        """Fetch the mean of the mixed models of ``slots`` into :attr:`mean`."""
        self.mean.fetch(self.plan, self.last, slots, partial(self.request, config=config))

    def request(self, tasks: Mapping[int, Task], config: ConfigRecord) -> None:
        """Ask nodes to carry out tasks after the current round, without further rounds."""
        last = self.last
        self.exchange(self.planner.segment_messages(self.plan, last + 1, last, config, tasks))

    def exchange(self, messages: Sequence[Message]) -> list[Message]:
        """Send the messages, keep the models and measurements in the replies, and return these."""
        messenger = self.messenger
        replies = messenger.exchange(self.plan, messages)
        for reply in replies:
            node = self.roster.node_of(reply.metadata.src_node_id)
            request = messenger.requests.get(reply.metadata.src_node_id)
            if request is None or reply.has_error() or node not in messenger.reports:
                continue
            self.mean.add(node, request, messenger.reports[node])
            for round, sketch in messenger.reports[node].sketches.items():
                self.evaluations.sketches.setdefault(round, {})[node] = sketch
            if request["kind"] == EvaluationRequest.KIND:
                messenger.per_node.add_metrics(self.last, node, reply.content.get("metrics"))
                if self.evaluations.idle:
                    self.evaluations.idle.add(node, self.last, reply.content)
        return replies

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
