"""A decentralized run that advances when the project's strategy asks for the next round."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from itertools import islice
from logging import INFO
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp import Grid

from ...server_free.errors import PeerError, PlanError
from ...server_free.flower_internals import metrics_of
from ...server_free.plans import VACANT
from ...server_free.support.logs import counted, log, size_text
from ..loop.evaluating import Evaluated, add_evaluation, evaluate_at_nodes
from ..loop.fetching import mix_again
from ..loop.preparation import readmit
from ..loop.segments import SegmentLoop
from ..loop.startup import RunKind, open_run
from ..loop.stop_requests import stop_requests
from ..loop.training_run import TrainingRun
from ..results import GossipResult
from ..run.order import Policy, SegmentOrder, UserRecords
from ..run.outcome import Outcome
from .facade import Serverless
from .handed_arrays import Models
from .pace import ConfigFn, log_pace, policy_for, round_by_round, why_by_round
from .server_steps import server_optimizer

Replies = dict[int, RecordDict | str]
"""Flower node id -> the records of its reply, or the reason why there is none."""

_NO_REPLY = "the node has failed or is absent; the log says why"


@dataclass
class DrivenRun:
    """One run of a :class:`.Serverless` strategy."""

    strategy: Serverless
    result: GossipResult = field(init=False)
    run: TrainingRun = field(init=False)
    is_open: bool = False
    """False after the run, and if it has nothing to train: a rehearsal, or a complete run."""
    _policy: Policy = field(init=False)  # for the next segment
    _loop: SegmentLoop = field(init=False)
    _config: ConfigRecord = field(init=False)  # the latest one for the training
    _config_of: ConfigFn | None = None
    _is_complete: bool = True  # the loop has completed the latest segment
    _replies: dict[tuple[int, bool], dict[int, RecordDict]] = field(default_factory=dict)
    _needed: list[bool] = field(default_factory=list)  # per segment: the strategy read the mean
    _fetched: set[int] = field(default_factory=set)  # the rounds whose mean it has read
    _is_saved: bool = False  # the nodes were asked to save the final model

    def __post_init__(self) -> None:
        self.models = Models(self.strategy.traits, self._fetch)
        self._stack = ExitStack()
        self._run_stack = ExitStack()

    def open(
        self,
        grid: Grid,
        stand_in: type[Any],
        by_round: str = "",
        config_of: ConfigFn | None = None,
        **start: Any,
    ) -> None:
        """Begin the run with the arguments of ``start``.

        ``stand_in`` replaces the strategy's base class of Flower. ``by_round`` names code besides
        the strategy's methods that may steer each round, if there is any. ``config_of`` supplies
        the configs of later rounds, if they are not all the same.
        """
        strategy = self.strategy
        arguments = self._stack.enter_context(strategy._starting(grid, **start))
        # The strategy gives a slow node the whole timeout, but neighbours wait a quarter of ours.
        self.arguments = arguments = replace(arguments, timeout_s=4 * arguments.timeout_s)
        self._stack.enter_context(self._run_stack)
        if finished := strategy._finished_result(arguments):
            self.result = finished
            return
        roster = arguments.roster(grid, strategy.settings, strategy.traits.least_nodes)
        if strategy.settings.rehearsal:
            self.result = strategy._execute(roster, arguments)
            return
        plan = strategy._plan_of(roster, arguments)
        strategy.log_plan(plan)
        reason = why_by_round(strategy.traits) or by_round
        policy = policy_for(strategy.traits, strategy.settings, plan, arguments, bool(reason))
        kind = RunKind(counts_idle=False, admits=strategy.admits(plan))
        enter = self._run_stack.enter_context
        run = self.run = enter(open_run(strategy, roster, plan, arguments, policy, kind))
        log_pace(policy, run.runtime, reason)
        self.result = run.state.result
        self.models.next_round(run.state.last)
        self._policy = round_by_round(policy) if run.runtime.sequential else policy
        self._config = arguments.train
        self._config_of = config_of
        is_stop_requested = enter(stop_requests(run.runtime, arguments.recording.written))
        enter(strategy.traits.rebased(stand_in))
        self._loop = SegmentLoop(
            strategy, run, arguments, self._policy, lambda _: self._save(), is_stop_requested
        )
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
        if not self.is_open or 0 < self.run.spec.resumed >= round:
            return False
        state = self.run.state
        if round > state.last:
            self._complete()
        if round > state.last and not state.is_over:
            self._loop.prepare()
        is_due = not evaluating or self._policy.evaluates(round, state.plan.num_rounds)
        return round <= state.plan.num_rounds and (is_due or round == 0)

    def check_count(self, round: int) -> None:
        """Raise ``PlanError`` if a loop of the project goes on beyond the last round."""
        if round > self.arguments.num_rounds:
            raise PlanError(
                f"{self.strategy.traits.name} trains in round {round}, but num_rounds is "
                f"{self.arguments.num_rounds}; pass the real number of rounds to start."
            )

    def check_mean(self, content: Any) -> None:
        """Stop unless a loop passes on the mean model; after a checkpoint it has none yet."""
        if not 0 < self.run.spec.resumed == self.models.round:
            self.models.check_mean(content)

    def node_ids(self) -> list[int]:
        """Return the Flower node ids of all nodes."""
        return [member.node_id for member in self.run.roster.members]

    def sampled(self, round: int, node_ids: list[int]) -> list[int]:
        """Return the nodes that train instead of those that Flower's code has drawn."""
        plan, ids = self.run.state.plan, self.node_ids()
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
        plan, ids = self.run.state.plan, self.node_ids()
        if round > self.run.state.last:
            active = {ids[node] for node in plan.active(round) if node != VACANT}
            if plan.has_idle_nodes and self._policy.by_round and not written.keys() <= active:
                self.models.stop("replaces nodes that super() has sampled by others")
            if not plan.has_idle_nodes and len(written) < plan.num_nodes:
                # A callback has lowered the fraction, or it is 0.
                self._policy = round_by_round(self._policy)
            self._advance(written)
        return self._take(round, False, written)

    def evaluate(self, round: int, written: Mapping[int, RecordDict]) -> Replies:
        """Return the replies of an evaluation after the current round."""
        run, state = self.run, self.run.state
        if not written:
            return {}
        if not self._policy.waits_for_metrics:
            if round == state.last and not state.is_over:
                self._complete()
            if round == state.last and not state.is_over:
                self._loop.prepare()
                count = state.plan.num_nodes
                if state.plan.joined and self.strategy.traits.num_trained(count) < count:
                    # With the new nodes, the strategy begins to sample.
                    self._policy = round_by_round(self._policy)
                else:
                    self._advance({})  # the nodes evaluate a model before they train it
            if round < state.last:
                return self._take(round, True, written)
        if state.is_over:
            readmit(run)  # a removed node must not get the final model
        by_node = _by_node(run, written)
        slots = run.evaluations.evaluators.candidates(
            state.plan, round, range(state.plan.num_slots)
        )
        able = sorted(slots.keys() & run.roster.evaluating & by_node.keys())
        evaluated = _evaluate(run, {node: slots[node] for node in able}, by_node)
        self._is_saved = state.is_over
        if able:
            add_evaluation(self.strategy, run, evaluated)
        self._replies[round, True] = _with_metrics(evaluated)
        run.roster.check_alive()
        return self._take(round, True, written)

    def add_server_metrics(self, round: int, metrics: MetricRecord) -> None:
        """Record the metrics of the strategy's own evaluation of the mean model."""
        self.run.apply(Outcome(server_metrics={round: metrics}))

    def end_round(self, round: int) -> None:
        """Log and save the segment if it ends with this round, for which all code has run."""
        if self.is_open and round == self.run.state.last:
            self._complete()

    def close(self) -> GossipResult:
        """End the run after the current round, and return its result."""
        with self.guarded():
            if self.is_open:
                self._complete(is_done=True)
                self.models.next_round(self.models.round)
                self.is_open = False
                is_stopped = self._loop.is_stop_requested()
                self._run_stack.close()
                _log_fetches(self.strategy.traits.name, self.run, self._fetched)
                if not is_stopped:
                    self.strategy._compare(self.run, self.arguments)
            self._stack.close()
            self.arguments.log.end(self.result, self.arguments.recording.written)
        return self.result

    def _advance(self, written: Mapping[int, RecordDict]) -> None:
        """Train the next segment, and keep the replies of its rounds."""
        # If the mean is needed regularly, it comes with the replies, which saves two messages.
        is_needed = all(self._needed[-2:]) and bool(self._needed)
        is_early = is_needed and not self.run.runtime.sequential
        policy = replace(self._policy, fetches_mean=is_early)
        if policy.by_round:
            policy = replace(policy, pauses=is_early)
        self._needed.append(False)
        evaluations = self._loop.train(policy, lambda order: self._records(order, written))
        self._is_complete = False
        for round, records in self.strategy.trained.items():
            self._replies[round, False] = records
        for evaluated in evaluations:
            self._replies[evaluated.round, True] = _with_metrics(evaluated)

    def _records(self, order: SegmentOrder, written: Mapping[int, RecordDict]) -> UserRecords:
        """Return the records for a segment, which may go on beyond the round that was written."""
        if self._policy.by_round:
            return UserRecords(ConfigRecord(), _by_node(self.run, written))
        for content in islice(written.values(), 1):  # without a subclass, all get the same
            self._config = content.config_records[self.strategy.settings.configrecord_key]
        config_of = self._config_of
        if config_of is None:
            return UserRecords(self._config)
        evaluated = order.evaluated if self.run.evaluations.enabled else []
        return UserRecords(
            self._config,
            train_configs={t: config_of(t, False) for t in range(order.first, order.last + 1)},
            evaluate_configs={t: config_of(t, True) for t in evaluated},
        )

    def _complete(self, is_done: bool = False) -> None:
        if self.is_open and not self._is_complete:
            self._is_complete = True
            if self.run.state.is_over:
                self._save()
            self._loop.complete(is_done)

    def _save(self) -> None:
        """Let the nodes save the final model, unless an evaluation has done so."""
        if not self._is_saved:
            self._is_saved = True
            readmit(self.run)
            _evaluate(self.run, {}, {})

    def _take(self, round: int, evaluating: bool, written: Mapping[int, RecordDict]) -> Replies:
        """Return the replies that were kept, and a reason for each other node that was asked."""
        roster, ids = self.run.roster, self.node_ids()
        sent = self._replies.pop((round, evaluating), {})
        replies: Replies = {ids[node]: RecordDict(dict(one.items())) for node, one in sent.items()}
        silent = written.keys() - replies.keys()
        if self.run.runtime.network and not evaluating:
            # An offline node is not asked, so it cannot fail.
            silent -= {ids[node] for node in roster.live - self.run.answers.reports.keys()}
        for node_id in silent:
            replies[node_id] = roster.failures.get(roster.node_of(node_id), [_NO_REPLY])[-1]
        return replies

    def _fetch(self, round: int) -> ArrayRecord:
        """Return the mean model after ``round``."""
        result = self.result
        if self.is_open and round == self.run.state.last:
            self._needed[-1:] = [True]
            if result.served_round < round:
                mix_again(self.run, with_mean=True)
        if result.served_round != round:
            raise PeerError(
                f"{self.strategy.traits.name} needs the mean model of round {round}, but no node "
                f"has delivered it. The newest one is from round {result.served_round}."
            )
        self._fetched.add(round)
        return result.arrays


def _by_node(run: TrainingRun, written: Mapping[int, RecordDict]) -> dict[int, RecordDict]:
    """Return records by node number instead of by Flower node id."""
    return {run.roster.node_of(node_id): content for node_id, content in written.items()}


def _evaluate(
    run: TrainingRun, evaluators: Mapping[int, int], written: Mapping[int, RecordDict]
) -> Evaluated:
    """Let the ``evaluators``, node -> slot, evaluate; after the last round, nodes also save."""
    holder = run.collected.holder
    order = run.planner.evaluation_order(run.spec, run.state, evaluators, holder, "Serverless")
    return evaluate_at_nodes(run, order, UserRecords(ConfigRecord(), written))


def _with_metrics(evaluated: Evaluated) -> dict[int, RecordDict]:
    """Return node -> the contents of its reply, if that has metrics."""
    contents = {node: one.content for node, one in evaluated.replies.items() if not one.has_error()}
    return {node: content for node, content in contents.items() if metrics_of(content)}


def _log_fetches(name: str, run: TrainingRun, rounds: set[int]) -> None:
    if count := len(rounds - {0, run.state.last}):
        size = size_text(count * run.spec.model_bytes)
        text = "The code of %s needed the mean model after %s before the last: %s to the server."
        log(INFO, text, name, counted(count, "round"), size)
