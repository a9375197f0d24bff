"""A decentralized run that advances when the project's strategy asks for the next round.

If no code of the project can influence the next rounds, one Flower message asks for many of them,
as usual, and the strategy gets their replies one round after another.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from itertools import islice
from logging import INFO
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from msgspec.structs import replace

from ...server_free.errors import PeerError, PlanError
from ...server_free.flower_internals import metrics_of
from ...server_free.logs import counted, log, size_text
from ...server_free.messages import RECORD, SegmentRequest, read_request
from ...server_free.plans import VACANT
from ..hooks import with_records
from ..loop import Loop, add_evaluation, stop_requests
from ..results import GossipResult
from ..run import TrainingRun
from ..startup import StartArguments, open_run
from .models import Models
from .optimizers import server_optimizer
from .strategy import Serverless

Replies = dict[int, RecordDict | str]
"""Flower node id -> the records of its reply, or the reason why there is none."""

ConfigFn = Callable[[int, bool], dict[str, Any]]
"""Returns the config of a round for the training, or if the flag is set for the evaluation."""

_NO_REPLY = "the node has failed or is absent; the log says why"


@dataclass
class Rounds:
    """One run of a :class:`.Serverless` strategy.

    Attributes
    ----------
    config_of : callable, optional
        Supplies the configs of later rounds, if they are not all the same.
    is_ahead : bool
        Whether a segment may go on beyond the round that the strategy has asked for.
    is_open : bool
        False after the run, and if it has nothing to train: a rehearsal, or a complete run.
    """

    strategy: Serverless
    config_of: ConfigFn | None = None
    is_ahead: bool = False
    result: GossipResult = field(init=False)
    training: TrainingRun = field(init=False)
    is_open: bool = False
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
        self.arguments = arguments = dataclasses.replace(
            arguments, timeout_s=4 * arguments.timeout_s
        )
        self._config = arguments.train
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
        self._choose_segments(arguments, by_round)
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
            if plan.has_idle_nodes and not self.is_ahead and not written.keys() <= active:
                self.models.stop("replaces nodes that super() has sampled by others")
            if self.is_ahead and not plan.has_idle_nodes and len(written) < plan.num_nodes:
                _go_by_round(self)  # a callback has lowered the fraction, or it is 0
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
                    _go_by_round(self)  # with the new nodes, the strategy begins to sample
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

    def _choose_segments(self, arguments: StartArguments, by_round: str) -> None:
        """Make segments as long as the project's code allows, and say what prevents long ones."""
        traits, training = self.strategy.traits, self.training
        if traits.overridden:
            by_round = f"{traits.name} overrides {', '.join(sorted(traits.overridden))}"
        elif traits.keeps_state(evaluating=False):
            by_round = "the function for the train metrics may change the next config"
        self.is_ahead = not by_round and not training.planner.runtime.sequential
        # Within a segment, all nodes evaluate, and only those that train next have the model.
        is_partial = training.plan.has_idle_nodes or traits.strategy.fraction_evaluate < 1
        waits = traits.evaluates and (is_partial or traits.keeps_state(evaluating=True))
        waits = waits or bool(arguments.evaluate_fn or arguments.should_stop) or not self.is_ahead
        training.scheduler.by_round = not self.is_ahead
        training.scheduler.pauses = waits and self.is_ahead
        training.evaluations.waits_for_metrics = waits
        if by_round:  # that code may also begin to evaluate in a later round
            training.evaluations.every = self.strategy.settings.evaluate_every
        if training.planner.runtime.deployed and by_round:
            log(INFO, "Each round has a Flower message of its own, as with FedAvg: %s.", by_round)
        elif training.planner.runtime.deployed and waits and arguments.evaluate_every == 1:
            text = (
                "Each round has a Flower message of its own, as with FedAvg, since the server "
                "waits for its evaluation. For fewer: serverless(strategy, evaluate_every=10)."
            )
            log(INFO, "%s", text)

    def _advance(self, written: Mapping[int, RecordDict]) -> None:
        """Train the next segment, and keep the replies of its rounds."""
        training = self.training
        # If the mean is needed regularly, it comes with the replies, which saves two messages.
        is_needed = all(self._needed[-2:]) and bool(self._needed)
        is_early = is_needed and not training.planner.runtime.sequential
        training.mean.serves = "always" if is_early else "end"
        if not self.is_ahead:
            training.scheduler.pauses = is_early
        self._needed.append(False)
        evaluations = self._loop.train(lambda first: self._messages(first, written))
        self._is_complete = False
        for round, records in self.strategy.trained.items():
            self._replies[round, False] = records
        for round, evaluated in evaluations.items():
            self._keep(round, evaluated)

    def _messages(self, first: int, written: Mapping[int, RecordDict]) -> list[Message]:
        """Return the messages of the segment that begins with ``first``."""
        training, settings = self.training, self.strategy.settings
        if not self.is_ahead:
            drafts = training.start_segment(first, ConfigRecord())
            return with_records(drafts, written, settings)
        for content in islice(written.values(), 1):  # without a subclass, all get the same
            self._config = content.config_records[settings.configrecord_key]
        drafts = training.start_segment(first, self._config)
        if self.config_of:
            configs = {t: self.config_of(t, False) for t in range(first, training.last + 1)}
            due = training.evaluations.due if training.evaluations.enabled else []
            evaluate = {t: self.config_of(t, True) for t in due}
            for draft in drafts:
                request = read_request(dict(draft.content[RECORD].items()))
                if isinstance(request, SegmentRequest):
                    request = replace(request, train_configs=configs, evaluate_configs=evaluate)
                    draft.content[RECORD] = ConfigRecord(request.to_values())
        return drafts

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
        for node_id in written.keys() - replies.keys():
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


def _go_by_round(rounds: Rounds) -> None:
    """Ask the strategy before each further round, since it leaves nodes out."""
    rounds.is_ahead = False
    rounds.training.scheduler.by_round = True
    rounds.training.evaluations.waits_for_metrics = True
