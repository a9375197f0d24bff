"""The state of one run at the ServerApp: its plan, its current segment, and its result."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from logging import INFO, WARNING

from flwr.app import ConfigRecord, Message, RecordDict

from ..server_free.algorithms.overlap import Overlap, warn_if_unstable
from ..server_free.errors import CheckpointError
from ..server_free.messages import FROM_SCRATCH, MAX_TEXT, RECORD, EvaluationRequest
from ..server_free.plans import VACANT, Plan
from ..server_free.support.logs import brief, counted, log, node_list
from ..server_free.topologies import num_parts, resized
from .clock import RunClock
from .evaluations import Evaluations
from .first_shapes import BeginAgain
from .mean_model import MeanModel
from .messenger import Messenger
from .nodes.arrivals import Arrivals
from .nodes.retries import Retries
from .quorum import QUORUM, last_affordable
from .results import GossipResult
from .segments import SegmentPlanner, SegmentScheduler, Task
from .stopping import shorten_segment


@dataclass
class TrainingRun:
    """One run of a strategy, which adds to its ``result``; :func:`.open_run` assembles it.

    Parameters
    ----------
    plan : Plan
        Schedule, topology and the nodes that were live in each segment so far.
    config : ConfigRecord
        The user's config for the training.

    Attributes
    ----------
    last : int
        Last round of the current segment.
    drafts : list of Message
        The next messages, while a subclass of the strategy may change them; see :mod:`.hooks`.
    clock : RunClock, optional
        If the grid has a simulated network.
    """

    plan: Plan
    config: ConfigRecord
    planner: SegmentPlanner
    scheduler: SegmentScheduler
    mean: MeanModel
    evaluations: Evaluations
    result: GossipResult

    def __post_init__(self) -> None:
        self.roster = self.planner.roster
        self.last = self.planner.resumed
        self.messenger = Messenger(self.roster, self.planner, self.scheduler, self.result)
        settings = self.planner.settings
        admits = settings.admit_new_nodes and not settings.rehearsal
        relays = self.planner.relays.tokens.keys() if self.planner.relays else ()
        self.arrivals = Arrivals(self.roster, admits, settings.peer_timeout, tuple(relays))
        self.drafts: list[Message] = []
        self._planned = 0
        self.retries = Retries(self.roster)
        self.result.failures = self.roster.failures
        self.clock: RunClock | None = None
        if network := self.planner.runtime.network:
            by_round = self.scheduler.by_round
            self.clock = RunClock(network, self.plan, self.planner, self.result, by_round)

    @property
    def is_over(self) -> bool:
        """True after the last round."""
        return self.last == self.plan.num_rounds

    @property
    def shares_mean(self) -> bool:
        """True after the last round, if all nodes get the mean model then."""
        return self.is_over and self.mean.is_shared(self.plan)

    @property
    def quorum(self) -> float:
        """The share of the nodes that need a privacy budget; 0 if there is no common model."""
        return 0.0 if self.mean.serves == "never" else QUORUM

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

    def connect(self) -> None:
        """Let the nodes register a resumed run with their peers, and test their connections.

        The peers still hold the models of the earlier run, but serve them only to clients that
        have the key of the run that is registered. In a new run the nodes do both with their first
        segment, unless the settings say what to do about pairs that cannot connect. Raises
        ``PeerUnreachable`` if there are some and the settings say ``unreachable="refuse"``, and
        ``CheckpointError`` if a peer refuses the resumed run.
        """
        resumed = self.planner.run_no > 0
        if self.planner.runtime.deployed and (resumed or self.roster.mode != "report"):
            self.request({node: {} for node in self.roster.live})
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
        """Let nodes return, join and leave, and tell the peers before any model is read."""
        roster, arrivals, before = self.roster, self.arrivals, self.plan
        removed = arrivals.remove()
        self.plan, returned = arrivals.poll(before, None if self.is_over else self.last + 1)
        self.planner.started -= set(returned)  # their peers may be other ones, or be empty
        self.messenger.per_node.returned += returned
        if removed or self.plan is not before:
            arrivals.on_change()
        moved, arrivals.moved = arrivals.moved, set()
        if self.planner.runtime.deployed and (removed or moved):
            for node in sorted(removed) if moved else ():  # else these would wait for its model
                roster.mark_absent(node, "it was removed, so its peer does not serve new peers")
            # Also the nodes that the next segment does not need: their models may be read in it.
            roster.untested = moved
            self.request({node: {} for node in roster.live - moved})
            roster.untested = set()
            if moved:
                self.request({node: {} for node in moved})
        if removed:
            roster.check_alive()

    def plan_segment(self, first: int) -> None:
        """Decide, once, which nodes take part from round ``first`` on; returned ones do again."""
        if first > self._planned:
            self._planned = first
            self.readmit()
            self._plan_without_absent(first)

    def start_segment(self, first: int, config: ConfigRecord) -> list[Message]:
        """Start the segment whose first round is ``first`` and return its messages.

        If the run continues only after an evaluation of the last round, the holders of that round
        mix once more.
        """
        self.plan_segment(first)
        self.mean = MeanModel(self.planner, self.mean.serves)
        last = self.scheduler.last_round(first, is_short=self.retries.wants_short_segment)
        last = self.retries.last_round(self.plan, first, last)
        if self.planner.settings.max_epsilon is not None:
            spent, rounds = self.result.privacy, range(first, last + 1)
            last = last_affordable(self.plan, spent, self.roster.live, rounds, self.quorum)
        self.last = last
        active: set[int] = set()
        for round in range(first, last + 1):
            active.update(self.plan.active(round))
            if len(active - {VACANT}) == self.plan.num_nodes:
                break
        tasks = self.evaluations.start_segment(self.plan, first, last, active - {VACANT})
        if self.clock:
            tasks = {node: tasks[node] for node in self.clock.start_round(first)}
            if self.evaluations.enabled and not any("evaluate_after" in t for t in tasks.values()):
                self.evaluations.due = []  # all who were to evaluate are offline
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

        So are those that pause or have no privacy budget. The rest can only fall apart in a graph
        that exists for a fixed number of nodes.
        """
        # A node that trains alone keeps its slot, or it would evaluate another node's model.
        training = self.roster.live - (self.result.without_budget if self.quorum else set())
        if self.plan.topology.spec != "alone":
            training = self.retries.without_paused(training, first, self.plan.num_rounds)
        if self.clock:
            available, training = training, set(self.clock.live(self.plan, first, training))
            if training != available:  # simulated absences come and go, and need no warning
                self.plan = self.plan.with_live(first, training)
        plan = self.plan.with_live(first, training)
        is_new, self.plan = plan.live != self.plan.live, plan
        held = [slot for slot, node in enumerate(plan.active(first)) if node != VACANT]
        if is_new and held and isinstance(plan.algorithm, Overlap):
            warn_if_unstable(resized(plan.topology, len(held)), plan.algorithm.beta, first)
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

    def train(
        self, first: int, messages: Sequence[Message], is_stop_requested: Callable[[], bool]
    ) -> list[Message]:
        """Return the replies to the segment's messages, and adapt later segments to its times."""
        can_shorten = self.planner.runtime.deployed and self.last > first + 1
        planned = self.last

        def meanwhile() -> None:
            nonlocal can_shorten
            self.arrivals.look()
            if can_shorten and is_stop_requested():
                can_shorten = False
                self.last = shorten_segment(self.messenger, first, self.last)

        sent = time.monotonic()
        # Copies, since clients in this process empty their messages.
        contents = [RecordDict(dict(one.content.items())) for one in messages if first == 1]
        try:
            replies = self.exchange(messages, meanwhile)
        except BeginAgain as again:
            text = "The training returns other shapes than the initial ones: %s from now on."
            log(INFO, text, counted(len(again.shapes), "array"))
            self.last = planned
            self.planner.begin_again(self.plan, again.shapes)
            return self.train(first, self.planner.repeated(self.plan, contents), is_stop_requested)
        if self.last < planned:
            self.evaluations.due = [round for round in self.evaluations.due if round < self.last]
            # Nodes whose turns were all later have not been asked to train after all.
            active = {node for t in range(first, self.last + 1) for node in self.plan.active(t)}
            requests = self.messenger.requests.items()
            self.messenger.requests = {key: one for key, one in requests if one.node in active}
        wall_s = time.monotonic() - sent
        if first == self.planner.resumed + 1:
            self._check_resumed()
        asked = [request.node for request in self.messenger.requests.values()]
        if not self.retries.has_trained:
            self.messenger.check_travelling()
        self.retries.add_segment(self.plan, asked, self.messenger.reports, self.last)
        if self.is_over and self.plan.topology.spec == "alone":
            # The initial arrays must not pass for what such a node achieves by itself.
            self.roster.live -= {n for n, one in self.retries.failing.items() if one.since == 1}
        trained_s = self.messenger.segment_s(self.last)
        self.scheduler.record_duration(self.last - first + 1, trained_s, wall_s)
        reports = [one.report for one in self.messenger.reports.values()]
        self.planner.compression.update_sizes(self.last, reports)
        if self.clock:
            self.clock.add_round(self.plan, first, self.messenger.reports, replies)
        if not self.is_over:
            measured = self.clock.measured() if self.clock else [one.measured for one in reports]
            self.planner.compression.update(self.last + 1, measured)
        return replies

    def evaluation_messages(
        self,
        round: int,
        config: ConfigRecord,
        name: str,
        evaluators: Mapping[int, int] | None = None,
    ) -> list[Message]:
        """Return the messages of an evaluation; nodes save the final model under ``name``.

        ``evaluators`` is node -> slot. Default: a sample of ``fraction_evaluate``.
        """
        if evaluators is None:
            is_on = self.evaluations.enabled
            evaluators = self.planner.evaluators(self.plan, round) if is_on else {}
        return self.planner.evaluation_messages(
            self.plan,
            round,
            config,
            evaluators,
            mean_holder=self.mean.holder if self.shares_mean else None,
            digest=self.result.digest,
            save_as=name if self.is_over and self.mean.has_final_model else "",
        )

    def evaluate(self, evaluators: Mapping[int, int]) -> list[Message]:
        """Let nodes evaluate the mixed models of slots, node -> slot, and return the replies."""
        planner = self.planner
        config = planner.evaluate_config
        return self.exchange(planner.evaluation_messages(self.plan, self.last, config, evaluators))

    def fetch_models(self) -> None:
        """Fetch the mean model, or all models, if they did not come with the last replies."""
        if self.mean.serves == "never":
            return
        if self.mean.holder in self.arrivals.read_removals():
            self.mean.served = {}  # the others must neither trust it nor depend on its peer
        if self.last not in self.evaluations.sketches:
            # The segment did not end with a mixing step: its clients ran sequentially, or
            # should_stop ended the run where no evaluation was planned.
            for node in sorted(self.roster.removed.intersection(self.plan.active(self.last))):
                self.roster.mark_absent(node, "it was removed, so it has no part in the mean model")
            self.request(self.mean.mixing_tasks(self.plan, self.last))
        if not self.mean.served and (slots := self.mean.slots(self.plan, self.last)):
            self.fetch(slots)
        self.mean.enter(self.result, self.plan, self.last)

    def fetch(self, slots: Sequence[int]) -> None:
        """Fetch the mean of the mixed models of ``slots`` into :attr:`mean`."""
        self.mean.fetch(self.plan, self.last, slots, self.request)

    def request(self, tasks: Mapping[int, Task]) -> None:
        """Ask nodes to carry out tasks after the current round, without further rounds."""
        last = self.last
        self.exchange(self.planner.segment_messages(self.plan, last + 1, last, self.config, tasks))

    def exchange(
        self, messages: Sequence[Message], meanwhile: Callable[[], None] | None = None
    ) -> list[Message]:
        """Send the messages, keep the models and measurements in the replies, and return these."""
        messenger = self.messenger
        replies = messenger.exchange(self.plan, messages, meanwhile or self.arrivals.look)
        for reply in replies:
            node = self.roster.node_of(reply.metadata.src_node_id)
            if (reported := messenger.reports.get(node)) is None or reply.has_error():
                continue
            self.mean.add(reported)
            for round, sketch in reported.sketches.items():
                self.evaluations.sketches.setdefault(round, {})[node] = sketch
            if isinstance(reported.request, EvaluationRequest):
                messenger.per_node.add_metrics(self.last, node, reply.content.get("metrics"))
                del reply.content[RECORD]
                reply.content = reported.evaluate_records.get(self.last, reply.content)
                if self.evaluations.idle:
                    self.evaluations.idle.add(node, self.last, reply.content)
        return replies

    def end_now(self) -> None:
        """Make the current round the last one, and fetch its models."""
        self.plan = replace(self.plan, num_rounds=self.last)
        holder_leaves = self.mean.holder in self.arrivals.read_removals()
        if self.result.served_round < self.last or holder_leaves:
            self.fetch_models()
            self.evaluations.add_distances()

    def close(self) -> None:
        """Add the plan to the result, now that it no longer changes."""
        self.result.plan = self.plan

    def _check_resumed(self) -> None:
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
