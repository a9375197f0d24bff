"""The base class of all decentralized strategies.

``Decentralized.start`` has the signature of Flower's ``Strategy.start``. It splits a run into
segments of rounds. For each segment it sends one message to every active node, waits for the
replies, and saves a checkpoint if one was asked for.
"""

from __future__ import annotations

import math
import secrets
import time
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from logging import DEBUG, INFO, WARNING
from typing import Unpack

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from ..server_free.algorithms import Algorithm, Tensors, check_algorithm
from ..server_free.compression import Codec
from ..server_free.errors import GossipError, PlanError
from ..server_free.flower_internals import from_record, to_record
from ..server_free.logs import log
from ..server_free.plans import Plan
from ..server_free.validation import check_int
from .checkpoints import Checkpoint, SavedRun, open_checkpoint
from .client_errors import NO_EVALUATE, why_unevaluated
from .codec_choice import CodecChoice
from .initial import InitialModel
from .joining import assemble
from .mean_model import Serves
from .metrics import active_metrics, evaluate_metrics, missing_metrics, train_metrics
from .recording import Recording
from .rehearsal import MOST_ROUNDS, Rehearsal
from .results import GossipResult, SearchResult
from .roster import Roster
from .run import TrainingRun
from .run_log import RunLog
from .runtimes import open_runtime
from .segments import SegmentPlanner, SegmentScheduler
from .settings import Options, Settings, check_arguments
from .stopping import stop_requests

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]
ShouldStop = Callable[[int, Result], bool]
OnRound = Callable[[int, GossipResult], object]


@dataclass(frozen=True, slots=True)
class StartArguments:
    """The arguments of ``start``, with the recording, the log and the checkpoint of the run.

    See :meth:`.strategy.Decentralized.start` for the meaning of the arguments. ``evaluate_every``
    is None if nothing is evaluated.
    """

    initial: ArrayRecord
    num_rounds: int
    timeout_s: float
    train: ConfigRecord
    evaluate: ConfigRecord
    evaluate_every: int | None
    evaluate_fn: EvaluateFn | None
    should_stop: ShouldStop | None
    on_round: OnRound | None
    recording: Recording
    log: RunLog
    checkpoint: Checkpoint | None = None

    @property
    def saved(self) -> SavedRun | None:
        """The state of the earlier run to resume, or None for a new run."""
        return self.checkpoint.saved if self.checkpoint else None

    def roster(self, grid: Grid, settings: Settings) -> Roster:
        """Wait for the nodes and return them."""
        if self.saved:
            return self.saved.restore_roster(grid, settings)
        members = assemble(grid, settings.min_available_nodes, settings.join_timeout)
        return Roster(grid, members, settings.unreachable)


def evaluate_at_server(training: TrainingRun, evaluate_fn: EvaluateFn | None) -> None:
    """Evaluate the mean model with ``evaluate_fn``, if the models of this round were fetched."""
    result, last = training.result, training.last
    if result.served_round == last:
        if evaluate_fn is None or last in result.evaluate_metrics_serverapp:
            return
        metrics = evaluate_fn(last, result.arrays)
        if metrics is not None:
            result.evaluate_metrics_serverapp[last] = metrics
    elif training.mean.is_wanted(training.plan, last):
        text = "no model could be fetched after round %d; the newest one is from round %d."
        log(WARNING, text, last, result.served_round)


class Decentralized(Strategy):
    """Base class of the serverless strategies.

    A subclass defines the plan: which nodes are active in which round, and the topology along
    which they exchange models. The ServerApp sends each active node one message per segment of
    rounds; the models travel directly between clients. See :class:`Settings` for the options.
    """

    records_itself = True
    """``flwr-gossip simulate`` writes a run folder for all strategies without this attribute."""

    metrics_at_end = False
    """If true, the metrics are recorded when the run ends, because they can change until then."""

    def __init__(self, **options: Unpack[Options]) -> None:
        self.settings = Settings.of(options)
        self._training: TrainingRun | None = None

    @property
    def codec(self) -> Codec:
        """The compression of the models that clients exchange."""
        return Codec(self.settings.codec)

    @abstractmethod
    def plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return the plan for ``num_nodes`` nodes; raise ``PlanError`` if they do not fit it."""

    def rehearsal_plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return a plan like that of the run, but with all nodes active in every round."""
        return self.plan(num_nodes, num_rounds)

    # --- Flower's contract ------------------------------------------------------------------

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: EvaluateFn | None = None,
        should_stop: ShouldStop | None = None,
        on_round: OnRound | None = None,
    ) -> GossipResult:
        """Train for ``num_rounds`` rounds of local training and exchange.

        Parameters
        ----------
        grid : Grid
            The grid that Flower passes to ``@app.main()``, or an ``InProcessGrid``.
        initial_arrays : ArrayRecord
            The model from which all slots start. In a deployment it is sent to each node
            once, and again if the node returns after a failure.
        num_rounds : int (default: 3)
            Rounds of local training and exchange. One Flower message can ask for many of them.
        timeout : float (default: 3600)
            Seconds to wait for the replies to one Flower message.
        train_config, evaluate_config : ConfigRecord, optional
            Passed to the train and evaluate functions, with "server-round" set to the round.
        evaluate_fn : callable, optional
            ``(round, arrays) -> MetricRecord | None``. Called with the initial arrays at round 0,
            then with the mean of the fetched models after every evaluation round.
        should_stop : callable, optional
            ``(round, result) -> bool``. Return true to stop after this round; the final models
            are then fetched and evaluated as after the last round. Called after every segment. With
            this argument, segments also end after every evaluation round. Not every segment ends
            with one: read the metrics with ``result.evaluate_metrics_clientapp.get(round)``.
        on_round : callable, optional
            ``(round, result) -> None``. Called once for each round, in order, when its metrics are
            complete: for the rounds of a segment soon after its end. For logging.

        Returns
        -------
        GossipResult
            Flower's ``Result`` with additional fields for decentralized training.

        Raises
        ------
        PlanError, RosterError, ModError, ModelError, RunError, CheckpointError, PeerUnreachable,
        NoNodesLeft
            The message names the field or node, the value, and what to do.
        """
        num_rounds = check_int("num_rounds", num_rounds, least=0)
        check_arguments(
            grid,
            initial_arrays,
            timeout,
            train_config=train_config,
            evaluate_config=evaluate_config,
        )
        # Mistakes are reported at once.
        initial = InitialModel.of(initial_arrays, self.settings.private)
        if isinstance(self.settings.algorithm, Algorithm):
            check_algorithm(self.settings.algorithm, Tensors(from_record(initial.shared)))
        if evaluate_fn is not None and self.settings.private:
            text = "evaluate_fn gets the private layers %s with their initial values."
            log(WARNING, text, list(self.settings.private))
        evaluating = self.settings.fraction_evaluate > 0 or evaluate_fn is not None
        every = self._evaluate_every(num_rounds) if evaluating else None
        run_log = RunLog(num_rounds)
        settings = self.settings
        if settings.rehearsal:
            settings = replace(settings, folder="", tensorboard=False, checkpoint=None)
        recording = Recording(type(self).__name__, settings)
        try:
            with closing(recording), open_checkpoint(settings, recording.folder) as checkpoint:
                if checkpoint and checkpoint.saved:
                    self._follow(checkpoint.saved.plan)
                self.summary()
                run_log.start(initial_arrays, every)
                arguments = StartArguments(
                    initial=initial_arrays,
                    num_rounds=num_rounds,
                    timeout_s=timeout,
                    train=train_config or ConfigRecord(),
                    evaluate=evaluate_config or ConfigRecord(),
                    evaluate_every=every,
                    evaluate_fn=evaluate_fn,
                    should_stop=should_stop,
                    on_round=on_round,
                    recording=recording,
                    log=run_log,
                    checkpoint=checkpoint,
                )
                result = self._finished_result(arguments)
                if result is None:
                    roster = arguments.roster(grid, self.settings)
                    result = self._execute(roster, arguments)
        except GossipError as error:
            # The message says what to do; our own frames would only bury the user's line.
            raise error.with_traceback(None) from None
        if result.forecast:
            for line in str(result.forecast).splitlines():
                log(INFO, "%s", line)
        else:
            run_log.end(result, recording.written)
        return result

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the messages of the segment that starts with ``server_round``."""
        return self._current.start_segment(server_round, config)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Add the train metrics of each round of the segment to the result.

        Returns the mean of the models that came with the replies, if any, and the metrics of
        the segment's last round.
        """
        training = self._current
        replies = list(replies)
        aggregate = self.settings.train_metrics_aggr_fn or train_metrics
        last: MetricRecord | None = None
        key = self.settings.weighted_by_key
        for round, records in training.messenger.metrics_by_round(replies).items():
            last = aggregate(list(records.values()), key)
            history = training.result.train_metrics_clientapp
            history[round] = last
            if len(history) == 1 and (line := missing_metrics(list(records.values()), key)):
                log(WARNING, "%s", line)  # once per run
        return (training.mean.arrays(training.plan) if training.mean.served else None), last

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return the messages that ask the sampled nodes to evaluate a mixed model.

        They are needed after the last round, and with ``should_stop``. Otherwise nodes evaluate as
        they train, and report the metrics with their segment. After the last round, the messages
        also ask all nodes that save the final model to do so.
        """
        training, planner = self._current, self._current.planner
        evaluators = (
            planner.evaluators(training.plan, server_round) if training.evaluations.enabled else {}
        )
        return planner.evaluation_messages(
            training.plan,
            server_round,
            config,
            evaluators,
            mean_holder=training.mean.holder if training.shares_mean else None,
            digest=training.result.digest,
            save_as=type(self).__name__
            if training.is_over and training.mean.has_final_model
            else "",
        )

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        """Return the mean, weighted mean, minimum and maximum of each metric over the nodes.

        Idle nodes count too. They have evaluated earlier, so they are not among the ``replies``.
        """
        training = self._current
        answered = [reply.content for reply in replies if not reply.has_error()]
        contents = [
            content
            for content in answered
            if isinstance(record := content.get("metrics"), MetricRecord) and record
        ]
        if not contents:
            return None
        aggregate = self.settings.evaluate_metrics_aggr_fn or evaluate_metrics
        key, idle = (
            self.settings.weighted_by_key,
            training.evaluations.idle_after(training.plan, server_round).values(),
        )
        older = [RecordDict({"metrics": MetricRecord(one.metrics)}) for one in idle]
        metrics = aggregate(contents + older, key)
        if training.evaluations.idle and aggregate is evaluate_metrics:
            metrics.update(active_metrics(contents, key))
        training.result.evaluate_metrics_clientapp[server_round] = metrics
        return metrics

    def summary(self) -> None:
        """Log the active nodes, the topology and the options that differ from their defaults."""
        defaults = Settings().plain()
        changed = [f"; {k}={v!r}" for k, v in self.settings.plain().items() if v != defaults[k]]
        log(INFO, "%s: %s%s", type(self).__name__, self.describe(), "".join(changed))

    @abstractmethod
    def describe(self) -> str:
        """Return one line about the active nodes and the topology."""

    def initialize_parameters(self, client_manager: object) -> None:
        """Raise ``PlanError``: only Flower's old ``server_fn`` API calls this method."""
        raise PlanError(
            f"{type(self).__name__} needs Flower's current ServerApp API; instead of server_fn "
            "write app = ServerApp() and @app.main() above def main(grid, context), which calls "
            "strategy.start(grid=grid, initial_arrays=ArrayRecord(...), num_rounds=...)."
        )

    # --- the run ----------------------------------------------------------------------------

    def _follow(self, earlier: Plan) -> None:
        """Take what the user has left open from the plan of the run to resume."""

    def _finished_result(self, arguments: StartArguments) -> GossipResult | None:
        """Return the result of the run to resume if that run is complete, else None.

        A run is complete after its last round, or when ``should_stop`` or ``max_epsilon`` ended it
        early. Raises ``CheckpointError`` if its settings differ from those of this run.
        """
        saved, rounds = arguments.saved, arguments.num_rounds
        if saved is None:
            return None
        plan = self.plan(len(saved.head.roster), rounds)
        saved.check(type(self).__name__, self.settings, plan, arguments.initial)
        # The plan of a run that should_stop ended was cut to the rounds that it completed.
        stop = arguments.should_stop if saved.plan.num_rounds == saved.last else None
        is_spent = len(saved.result.without_budget) == len(saved.head.roster)
        if saved.last < rounds and not is_spent and not (stop and stop(saved.last, saved.result)):
            return None
        log(INFO, "The run in %s was completed after round %d.", saved.folder, saved.last)
        if self.settings.compare != "none":
            text = "To compare it, train with Gossip('alone'), and name both runs for the report."
            log(WARNING, "%s", text)
        return saved.result

    def _execute(self, roster: Roster, arguments: StartArguments) -> GossipResult:
        """Run the strategy's plan from the first round, or the resumed one, to the end."""
        plan = self.plan(len(roster.members), arguments.num_rounds)
        if self.settings.rehearsal:
            return self._rehearse(roster, plan, arguments)
        if self.settings.compare != "none" and plan.num_rounds == 0:
            raise PlanError("compare needs a run with 1 or more rounds; num_rounds is 0.")
        if arguments.saved:
            plan = replace(plan, live=arguments.saved.plan.live)
        with self._open_run(roster, plan, arguments) as training:
            if training.last == 0:
                evaluate_at_server(training, arguments.evaluate_fn)  # the initial arrays
            folder = next(iter(arguments.recording.written), None)
            in_process = not training.planner.runtime.by_flower
            with stop_requests(folder, in_process) as is_stop_requested:
                self._run(training, arguments, is_stop_requested)
                is_stopped = is_stop_requested()
        if self.settings.compare != "none" and training.evaluations.enabled and not is_stopped:
            from .alone import Alone  # it is a strategy too, so it imports this module

            alone = Alone(self.settings, folder)
            try:
                training.result.alone = alone.compare(roster, arguments, training.plan)
            except GossipError as error:  # the app still gets the model that it has trained
                log(WARNING, "The nodes could not be compared: %s", error)
        return training.result

    def _rehearse(self, roster: Roster, plan: Plan, arguments: StartArguments) -> GossipResult:
        """Train a few rounds on all nodes, and add the forecast for ``plan`` to the result."""
        if plan.num_rounds == 0:
            raise PlanError("num_rounds is 0, which leaves nothing to rehearse; allowed is 1..")
        short = replace(arguments, evaluate_every=None, should_stop=None, on_round=None)
        whole = self.rehearsal_plan(plan.num_nodes, MOST_ROUNDS + 1)
        with self._open_run(roster, whole, short) as training:
            evaluate_at_server(training, arguments.evaluate_fn)
            rehearsal = Rehearsal(training, plan, arguments)
            self._run(training, short, rehearsal.is_over)
            training.result.forecast = rehearsal.forecast()
        return training.result

    @contextmanager
    def _open_run(
        self,
        roster: Roster,
        plan: Plan,
        arguments: StartArguments,
        search: SearchResult | None = None,
    ) -> Iterator[TrainingRun]:
        """Yield a run. One that adds to a ``search`` pauses to evaluate each candidate's models."""
        initial, timeout_s = arguments.initial, arguments.timeout_s
        checkpoint, saved = arguments.checkpoint, arguments.saved
        concurrent = getattr(roster.grid, "max_workers", 1) >= plan.num_nodes
        training_id, key, resumed, run_no = secrets.token_hex(16), secrets.token_bytes(32), 0, 0
        if checkpoint and saved:
            # The peers store the models under the training id. The key is new for every run.
            training_id, resumed = saved.head.training, saved.last
            run_no = checkpoint.begin_resumed(saved)
            initial = to_record(saved.initial)
        model = InitialModel.of(initial, self.settings.private)
        store = checkpoint.folder / "peer" if checkpoint else None
        with open_runtime(
            roster.members,
            training_id,
            key,
            from_record(model.shared),
            plan.num_slots,
            concurrent,
            getattr(roster.grid, "shared_peer", None),
            store,
            resumed,
            run_no,
        ) as runtime:
            log(INFO, "%d nodes, runtime: %s", len(roster.members), runtime.kind)
            fixed = self.settings.rounds_per_message
            if runtime.sequential:
                if fixed is not None and fixed > 1:
                    log(INFO, "This runtime runs clients sequentially; using rounds_per_message=1.")
                fixed = 1
            every = arguments.evaluate_every
            waits = arguments.should_stop is not None or search is not None
            pauses = arguments.evaluate_fn is not None or waits
            training = TrainingRun(
                plan=plan,
                planner=SegmentPlanner(
                    settings=self.settings,
                    roster=roster,
                    runtime=runtime,
                    initial=model,
                    training=training_id,
                    key=key,
                    evaluate_config=arguments.evaluate,
                    timeout_s=timeout_s,
                    resumed=resumed,
                    run_no=run_no,
                    checkpoint=resumed if checkpoint else -1,
                    whole_models=saved is not None and saved.head.whole_models,
                ),
                scheduler=SegmentScheduler(
                    plan.num_rounds, every, fixed, timeout_s, pauses, resumed
                ),
                result=search or (saved.result if saved else GossipResult(arrays=initial)),
                serves=self._serves(arguments),
                waits_for_metrics=waits,
                counts_idle=search is None,
            )
            if self.settings.fraction_evaluate > 0 and not training.evaluations.enabled:
                log(
                    WARNING,
                    "No node evaluates: the ClientApp has no evaluate function. %s",
                    NO_EVALUATE,
                )
            training.result.failures = roster.failures
            self._training = training
            about = {
                "name": type(self).__name__,
                "description": self.describe(),
                "settings": self.settings.plain(),
            }
            try:
                with arguments.recording.record(
                    training, about, arguments.train, self.metrics_at_end
                ):
                    yield training
            finally:
                training.result.plan = training.plan
                self._training = None

    def _serves(self, arguments: StartArguments) -> Serves:
        return "always" if arguments.evaluate_fn else "end"

    def _evaluate_every(self, num_rounds: int) -> int:
        return self.settings.evaluate_every or max(1, math.ceil(num_rounds / 10))

    def _run(
        self,
        training: TrainingRun,
        arguments: StartArguments,
        is_stop_requested: Callable[[], bool] = lambda: False,
    ) -> None:
        checkpoint, recorder = arguments.checkpoint, arguments.recording.recorder
        codec_choice = CodecChoice(training.planner, training.result.codecs)
        if checkpoint and not arguments.saved:
            checkpoint.begin(type(self).__name__, training)
        if training.plan.num_rounds:
            training.connect(arguments.train, resumed=arguments.saved is not None)
        complete = training.last_complete_round
        while not training.is_over:
            first, grid, arrays = training.last + 1, training.roster.grid, training.result.arrays
            messages = self.configure_train(first, arrays, arguments.train, grid)
            sent = time.monotonic()
            replies = training.exchange(list(messages))
            wall_s = time.monotonic() - sent
            if first == training.planner.resumed + 1:
                training.check_resumed()
            num_rounds = training.last - first + 1
            training.scheduler.record_duration(
                num_rounds, training.messenger.segment_s(training.last), wall_s
            )
            if not training.is_over:
                codec_choice.update(training.last + 1, training.messenger.reports.values())
            self.aggregate_train(first, replies)
            training.roster.check_alive()
            due = training.evaluations.split(
                training.plan, first, training.last, training.messenger, replies
            )
            for round, evaluations in due.items():
                self._add_evaluation(training, round, evaluations)
            if training.pauses:
                training.fetch_models(arguments.train)
            training.evaluations.add_distances()
            log(DEBUG, "[ROUND %d/%d]", training.last, training.plan.num_rounds)
            recorder.add_rounds()
            if training.pauses:
                self._run_evaluation(training, arguments)
            should_stop = arguments.should_stop
            is_done = should_stop is not None and should_stop(training.last, training.result)
            is_spent = training.roster.live <= training.result.without_budget
            if is_spent:
                log(INFO, "No node has a privacy budget for another round.")
            if is_done or is_stop_requested() or is_spent:
                self._stop_early(training, arguments)
            arguments.log.add_segment(training)
            if arguments.on_round:
                for round in range(complete + 1, training.last_complete_round + 1):
                    arguments.on_round(round, training.result)
                complete = training.last_complete_round
            recorder.add_segment()
            if checkpoint:  # last, so that the checkpoint includes the evaluation
                checkpoint.save(training)

    def _stop_early(self, training: TrainingRun, arguments: StartArguments) -> None:
        """End the run with the current round: fetch and evaluate the models as after the last."""
        if training.is_over:
            return
        # Without should_stop, a pause is only for the server's evaluation. Idle nodes have not
        # evaluated the models of this round in any case.
        evaluated = (
            training.pauses
            and training.evaluations.waits_for_metrics
            and not training.evaluations.idle
        )
        if not self.settings.rehearsal:
            log(INFO, "Stopping early after round %d", training.last)
        training.plan = replace(training.plan, num_rounds=training.last)
        if training.result.served_round < training.last:
            training.fetch_models(arguments.train)
            training.evaluations.add_distances()
        if training.shares_mean or training.roster.saving or not evaluated:
            self._run_evaluation(training, arguments)

    def _run_evaluation(self, training: TrainingRun, arguments: StartArguments) -> None:
        """Evaluate at the nodes and at the server after the current round."""
        round, grid = training.last, training.roster.grid
        arrays, config = training.result.arrays, arguments.evaluate
        if training.is_over and training.mean.has_final_model and training.roster.saving:
            training.readmit()  # so that nodes that came back save the final model too
        if training.is_over:
            training.result.node_evaluations.clear()  # the final models replace the older ones
        if training.is_over or training.evaluations.waits_for_metrics:
            messages = list(self.configure_evaluate(round, arrays, config, grid))
            if messages:
                self._add_evaluation(training, round, training.exchange(messages))
                training.roster.check_alive()
        evaluate_at_server(training, arguments.evaluate_fn)

    def _add_evaluation(self, training: TrainingRun, round: int, replies: list[Message]) -> None:
        """Add the nodes' metrics after ``round`` to the result."""
        if not training.evaluations.enabled:
            return
        metrics = self.aggregate_evaluate(round, replies)
        if metrics is None:
            training.evaluations.enabled = bool(training.roster.evaluating)
            why = why_unevaluated(training.messenger.reasons)
            log(WARNING, "no node evaluated after round %d: %s", round, why)

    @property
    def _current(self) -> TrainingRun:
        if self._training is None:
            raise PlanError(
                f"{type(self).__name__} works only inside its own start(...): call that method "
                "directly, since another strategy cannot wrap this one."
            )
        return self._training
