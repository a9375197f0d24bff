"""A decentralized run that advances when the project's strategy asks for the next round."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from logging import INFO
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from ...server_free.errors import PeerError, PlanError
from ...server_free.flower_internals import metrics_of
from ...server_free.plans import VACANT
from ...server_free.support.logs import counted, log, size_text
from ..hooks import with_records
from ..loop import Loop, add_evaluation, stop_requests
from ..results import GossipResult
from ..run import TrainingRun
from ..startup import open_run
from .models import Models
from .optimizers import server_optimizer
from .pace import ConfigFn, Pace
from .strategy import Serverless

Replies = dict[int, RecordDict | str]
"""Flower node id -> the records of its reply, or the reason why there is none."""

_NO_REPLY = "the node has failed or is absent; the log says why"


@dataclass
class Rounds:
    """One run of a :class:`.Serverless` strategy.

    Attributes
    ----------
    config_of : callable, optional
        Supplies the configs of later rounds, if they are not all the same.
    is_open : bool
        False after the run, and if it has nothing to train: a rehearsal, or a complete run.
    """

    strategy: Serverless
    config_of: ConfigFn | None = None
    result: GossipResult = field(init=False)
    training: TrainingRun = field(init=False)
    is_open: bool = False
    _pace: Pace = field(init=False)
    _loop: Loop = field(init=False)
    _is_complete: bool = True  # the loop has completed the latest segment
    _replies: dict[tuple[int, bool], dict[int, RecordDict]] = field(default_factory=dict)
    _needed: list[bool] = field(default_factory=list)  # per segment: the strategy read the mean
    _fetched: set[int] = field(default_factory=set)  # the rounds whose mean it has read
    _is_saved: bool = False  # the nodes were asked to save the final model

    def __post_init__(self) -> None:
        self.models = Models(self.strategy.traits, self._fetch)
        self._stack = ExitStack()
        self._run = ExitStack()

    def open(self, grid: Grid, stand_in: type[Any], by_round: str, **start: Any) -> None:
        """Begin the run with the arguments of ``start``.

        ``stand_in`` replaces the strategy's base class of Flower. ``by_round`` names code besides
        the strategy's methods that may steer each round, if there is any.
        """
        strategy = self.strategy
        arguments = self._stack.enter_context(strategy._starting(grid, **start))
        # The strategy gives a slow node the whole timeout, but neighbours wait a quarter of ours.
        self.arguments = arguments = replace(arguments, timeout_s=4 * arguments.timeout_s)
        self._stack.enter_context(self._run)
        if finished := strategy._finished_result(arguments):
            self.result = finished
            return
        roster = arguments.roster(grid, strategy.settings, strategy.traits.least_nodes)
        if strategy.settings.rehearsal:
            self.result = strategy._execute(roster, arguments)
            return
        plan = strategy._plan_of(roster, arguments)
        strategy.log_plan(plan)
        first = GossipResult(arrays=arguments.initial.whole)
        run = open_run(strategy, roster, plan, arguments, serves="end", result=first)
        training = self.training = self._run.enter_context(run)
        self.result, self.models.round = training.result, training.last
        training.arrivals.admits = strategy.admits(plan)
        self._pace = Pace(strategy.traits, training, arguments.train, self.config_of)
        self._pace.choose(arguments, by_round)
        self._is_stop_requested = self._run.enter_context(
            stop_requests(training, arguments.recording.written)
        )
        self._run.enter_context(strategy.traits.rebased(stand_in))
        self._loop = Loop(strategy, training, arguments, self._save, self._is_stop_requested)
        self.is_open = True

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """End the run if the block fails, or if code in it has caught a reason to stop."""
        try:
            yield
            if self.models.fault:
                raise self.models.fault
        except BaseException as error:
            self.is_open = False
            cause = self.models.fault or error
            self._stack.__exit__(type(cause), cause, cause.__traceback__)
            raise cause from cause.__cause__

    def has(self, round: int, evaluating: bool = False) -> bool:
        """Return whether the strategy's code is to run for a round, or for its evaluation.

        It does not for the rounds before a checkpoint, nor for those after an early stop.
        """
        if self.models.fault:
            raise self.models.fault
        if not self.is_open or 0 < self.training.planner.resumed >= round:
            return False
        training = self.training
        if round > training.last:
            self._complete()
        if round > training.last and not training.is_over:
            training.plan_segment(round)
        is_due = not evaluating or training.evaluations.is_evaluation_round(training.plan, round)
        return round <= training.plan.num_rounds and (is_due or round == 0)

    def check_count(self, round: int) -> None:
        """Raise ``PlanError`` if a loop of the project goes on beyond the last round."""
        if round > self.arguments.num_rounds:
            raise PlanError(
                f"{self.strategy.traits.name} trains in round {round}, but num_rounds is "
                f"{self.arguments.num_rounds}; pass the real number of rounds to start."
            )

    def check_mean(self, content: Any) -> None:
        """Stop unless a loop passes on the mean model; after a checkpoint it has none yet."""
        if not 0 < self.training.planner.resumed == self.models.round:
            self.models.check_mean(content)

    def node_ids(self) -> list[int]:
        """Return the Flower node ids of all nodes."""
        return [member.node_id for member in self.training.roster.members]

    def sampled(self, round: int, node_ids: list[int]) -> list[int]:
        """Return the nodes that train instead of those that Flower's code has drawn."""
        plan, ids = self.training.plan, self.node_ids()
        if not plan.has_idle_nodes:
            return node_ids
        # A fraction of more nodes is a larger number, but the slots stay as they are.
        has_grown = plan.joined and len(node_ids) == self.strategy.traits.num_trained(len(ids))
        if len(node_ids) != plan.num_slots and not has_grown:
            raise PlanError(
                f"{self.strategy.traits.name} samples {len(node_ids)} nodes in round {round}, and "
                f"sampled {plan.num_slots} at the start. To change that number during a run, "
                "begin with a fraction of 1.0, or choose the nodes without calling super()."
            )
        return [ids[node] for node in plan.active(round) if node != VACANT]

    def train(self, round: int, written: Mapping[int, RecordDict]) -> Replies:
        """Return the replies of a round to the records ``written`` for each Flower node id."""
        self.models.next_round(round)
        if server_optimizer(self.strategy.traits) != self.strategy.optimizer:
            self.models.stop("changes the settings of its optimizer")
        plan, ids = self.training.plan, self.node_ids()
        if round > self.training.last:
            active = {ids[node] for node in plan.active(round) if node != VACANT}
            if plan.has_idle_nodes and not self._pace.is_ahead and not written.keys() <= active:
                self.models.stop("replaces nodes that super() has sampled by others")
            if self._pace.is_ahead and not plan.has_idle_nodes and len(written) < plan.num_nodes:
                self._pace.go_by_round()  # a callback has lowered the fraction, or it is 0
            self._advance(written)
        return self._take(round, False, written)

    def evaluate(self, round: int, written: Mapping[int, RecordDict]) -> Replies:
        """Return the replies of an evaluation after the current round."""
        training = self.training
        if not written:
            return {}
        if not training.evaluations.waits_for_metrics:
            if round == training.last and not training.is_over:
                self._complete()
            if round == training.last and not training.is_over:
                training.plan_segment(round + 1)
                count = training.plan.num_nodes
                if training.plan.joined and self.strategy.traits.num_trained(count) < count:
                    self._pace.go_by_round()  # with the new nodes, the strategy begins to sample
                else:
                    self._advance({})  # the nodes evaluate a model before they train it
            if round < training.last:
                return self._take(round, True, written)
        if training.is_over:
            training.readmit()  # a removed node must not get the final model
        every = training.planner.candidates(training.plan, round, range(training.plan.num_slots))
        ids, able = self.node_ids(), sorted(every.keys() & training.roster.evaluating)
        evaluators = {node: every[node] for node in able if ids[node] in written}
        drafts = training.evaluation_messages(round, ConfigRecord(), "Serverless", evaluators)
        replies = training.exchange(with_records(drafts, written, self.strategy.settings))
        self._is_saved = training.is_over
        if evaluators:
            add_evaluation(self.strategy, training, round, replies)
        self._keep(round, replies)
        training.roster.check_alive()
        return self._take(round, True, written)

    def add_server_metrics(self, round: int, metrics: MetricRecord) -> None:
        """Record the metrics of the strategy's own evaluation of the mean model."""
        self.result.evaluate_metrics_serverapp[round] = metrics

    def end_round(self, round: int) -> None:
        """Log and save the segment if it ends with this round, for which all code has run."""
        if self.is_open and round == self.training.last:
            self._complete()

    def close(self) -> GossipResult:
        """End the run after the current round, and return its result."""
        with self.guarded():
            if self.is_open:
                self._complete(is_done=True)
                self.models.next_round(self.models.round)
                self.is_open = False
                is_stopped = self._is_stop_requested()
                self._run.close()
                self._log_fetches()
                if not is_stopped:
                    self.strategy._compare(self.training, self.arguments)
            self._stack.close()
            self.arguments.log.end(self.result, self.arguments.recording.written)
        return self.result

    def _advance(self, written: Mapping[int, RecordDict]) -> None:
        """Train the next segment, and keep the replies of its rounds."""
        training = self.training
        # If the mean is needed regularly, it comes with the replies, which saves two messages.
        is_needed = all(self._needed[-2:]) and bool(self._needed)
        is_early = is_needed and not training.planner.runtime.sequential
        training.mean.serves = "always" if is_early else "end"
        if not self._pace.is_ahead:
            training.scheduler.pauses = is_early
        self._needed.append(False)
        evaluations = self._loop.train(lambda first: self._pace.messages(first, written))
        self._is_complete = False
        for round, records in self.strategy.trained.items():
            self._replies[round, False] = records
        for round, evaluated in evaluations.items():
            self._keep(round, evaluated)

    def _complete(self, is_done: bool = False) -> None:
        if self.is_open and not self._is_complete:
            self._is_complete = True
            if self.training.is_over:
                self._save()
            self._loop.complete(is_done)

    def _save(self) -> None:
        """Let the nodes save the final model, unless an evaluation has done so."""
        if not self._is_saved:
            self._is_saved = True
            self.training.readmit()
            last = self.training.last
            drafts = self.training.evaluation_messages(last, ConfigRecord(), "Serverless", {})
            self.training.exchange(drafts)

    def _keep(self, round: int, replies: list[Message]) -> None:
        node_of = self.training.roster.node_of
        answered = (
            reply for reply in replies if not reply.has_error() and metrics_of(reply.content)
        )
        self._replies[round, True] = {node_of(r.metadata.src_node_id): r.content for r in answered}

    def _take(self, round: int, evaluating: bool, written: Mapping[int, RecordDict]) -> Replies:
        """Return the replies that were kept, and a reason for each other node that was asked."""
        roster, ids = self.training.roster, self.node_ids()
        sent = self._replies.pop((round, evaluating), {})
        replies: Replies = {ids[node]: RecordDict(dict(one.items())) for node, one in sent.items()}
        silent = written.keys() - replies.keys()
        if self.training.clock and not evaluating:  # an offline node is not asked, so cannot fail
            silent -= {ids[node] for node in roster.live - self.training.messenger.reports.keys()}
        for node_id in silent:
            replies[node_id] = roster.failures.get(roster.node_of(node_id), [_NO_REPLY])[-1]
        return replies

    def _fetch(self, round: int) -> ArrayRecord:
        """Return the mean model after ``round``."""
        result = self.result
        if self.is_open and round == self.training.last:
            self._needed[-1:] = [True]
            if result.served_round < round:
                self.training.mean.serves = "always"
                self.training.fetch_models()
                self.training.evaluations.add_distances()
        if result.served_round != round:
            raise PeerError(
                f"{self.strategy.traits.name} needs the mean model of round {round}, but no node "
                f"has delivered it. The newest one is from round {result.served_round}."
            )
        self._fetched.add(round)
        return result.arrays

    def _log_fetches(self) -> None:
        last = self.training.last
        count = len(self._fetched - {0, last})
        if count:
            size = size_text(count * self.training.planner.model_bytes)
            text = (
                "The code of %s needed the mean model after %s before the last: %s to the server."
            )
            log(INFO, text, self.strategy.traits.name, counted(count, "round"), size)
