"""The ServerApp's loop: what happens in each segment of a run, and how a run ends early."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from logging import DEBUG, INFO, WARNING
from pathlib import Path

from flwr.app import Message, MessageType
from flwr.serverapp.strategy import Strategy

from ..server_free.algorithms.registry import warn_of_bias
from ..server_free.runs.reader import STOP
from ..server_free.support.logs import log
from .contract import SegmentStrategy
from .hooks import Hooks
from .quorum import ends_run
from .records.provenance import Provenance
from .run import TrainingRun
from .startup import StartArguments


def run_segments(
    strategy: SegmentStrategy,
    training: TrainingRun,
    arguments: StartArguments,
    is_stop_requested: Callable[[], bool] = lambda: False,
    evaluate: Callable[[], None] | None = None,
    is_done: Callable[[], bool] = lambda: False,
) -> None:
    """Train to the end of the run, with the messages and the aggregation of ``strategy``.

    Parameters
    ----------
    is_stop_requested : callable, optional
        If it returns true, the run ends with the current segment, which a deployment shortens.
    evaluate : callable, optional
        Replaces the evaluation at the nodes and at the server whenever the run pauses for one.
    is_done : callable, optional
        Called once after each segment. If it returns true, the run ends.
    """
    hooks = Hooks(strategy, training, arguments)
    loop = Loop(
        strategy, training, arguments, evaluate or (lambda: _evaluate(hooks)), is_stop_requested
    )
    while not training.is_over:
        loop.train(hooks.train_messages)
        if training.pauses:
            loop.evaluate()
        loop.complete(is_done())
    hooks.close()


@dataclass
class Loop:
    """The two halves of each segment. Between them, the caller evaluates if the run pauses.

    ``evaluate`` is called here only if the run ends early.
    """

    strategy: SegmentStrategy
    training: TrainingRun
    arguments: StartArguments
    evaluate: Callable[[], None]
    is_stop_requested: Callable[[], bool]

    def __post_init__(self) -> None:
        training, arguments = self.training, self.arguments
        if arguments.checkpoint and not arguments.saved:
            arguments.checkpoint.begin(type(self.strategy).__name__, training)
        if arguments.checkpoint:
            training.arrivals.on_change = partial(arguments.checkpoint.note_members, training)
        if training.plan.num_rounds:
            training.connect()
        if arguments.saved:
            arguments.saved.restore_failures(training)
        self._complete = training.last_complete_round
        self._provenance = Provenance(training)
        self._has_gaps = False

    def train(self, messages: Callable[[int], list[Message]]) -> dict[int, list[Message]]:
        """Train the next segment, with the ``messages`` for its first round.

        Returns the replies to the evaluations within the segment, by round.
        """
        training, roster = self.training, self.training.roster
        first = training.last + 1
        outgoing = messages(first)
        with self.arguments.recording.recorder.pending(first):
            replies = training.train(first, outgoing, self.is_stop_requested)
        self._provenance.add_segment(first, replies)
        self.strategy.aggregate_train(first, replies)
        roster.check_alive()
        plan, last = training.plan, training.last
        due = training.evaluations.split(plan, first, last, training.messenger, replies)
        for round, evaluations in due.items():
            add_evaluation(self.strategy, training, round, evaluations)
        if training.pauses:
            training.fetch_models()
        training.evaluations.add_distances()
        log(DEBUG, "[ROUND %d/%d]", last, plan.num_rounds)
        self.arguments.recording.recorder.add_rounds()
        self.arguments.log.end_rounds()
        self._provenance.check_exchange()
        has_gaps = bool(training.result.missing_models) or len(roster.live) < plan.num_nodes
        if has_gaps and not self._has_gaps:
            self._has_gaps = True
            warn_of_bias(plan.algorithm)
        return due

    def complete(self, is_done: bool = False) -> None:
        """End the run if that is asked for, and log, record and save the segment."""
        training, arguments, result = self.training, self.arguments, self.training.result
        if arguments.should_stop is not None and arguments.should_stop(training.last, result):
            is_done = True
        if training.clock and training.clock.is_out_of_time:
            is_done = True
        is_spent = not training.is_over and ends_run(
            training.roster.live, result.without_budget, training.quorum
        )
        if (is_done or self.is_stop_requested() or is_spent) and not training.is_over:
            _stop_early(training, self.evaluate, self._provenance)
        if training.clock and training.is_over:
            training.clock.finish()
        self._provenance.judge()

        arguments.log.add_segment(training)
        if arguments.on_round:
            for round in range(self._complete + 1, training.last_complete_round + 1):
                arguments.on_round(round, result)
            self._complete = training.last_complete_round
        arguments.recording.recorder.add_segment()
        if arguments.checkpoint:  # last, so that the checkpoint includes the evaluation
            arguments.checkpoint.save(training)


def _evaluate(hooks: Hooks) -> None:
    """Evaluate at the nodes and at the server after the current round."""
    training = hooks.training
    if training.is_over:
        if training.mean.has_final_model:
            training.readmit()  # nodes that came back get the final model too, removed ones do not
        training.result.node_evaluations.clear()  # the final models replace the older ones
    if training.is_over or training.evaluations.waits_for_metrics:
        messages = hooks.evaluation_messages()
        if messages:
            replies = training.exchange(messages)
            if any(message.metadata.message_type == MessageType.EVALUATE for message in messages):
                add_evaluation(hooks.strategy, training, training.last, replies)
            training.roster.check_alive()
    evaluate_at_server(training, hooks.arguments)


def add_evaluation(
    strategy: Strategy, training: TrainingRun, round: int, replies: list[Message]
) -> None:
    """Add the nodes' metrics after ``round`` to the result."""
    if training.evaluations.enabled and strategy.aggregate_evaluate(round, replies) is None:
        training.evaluations.add_failure(round, training.messenger.reasons)


def evaluate_at_server(training: TrainingRun, arguments: StartArguments) -> None:
    """Evaluate the mean model with ``evaluate_fn``, if the models of this round were fetched."""
    result, last, evaluate_fn = training.result, training.last, arguments.evaluate_fn
    if result.served_round == last:
        if evaluate_fn is None or last in result.evaluate_metrics_serverapp:
            return
        metrics = evaluate_fn(last, result.arrays)
        if metrics is not None:
            result.evaluate_metrics_serverapp[last] = metrics
    elif training.mean.is_wanted(training.plan, last):
        text = "no model could be fetched after round %d; the newest one is from round %d."
        log(WARNING, text, last, result.served_round)


def _stop_early(
    training: TrainingRun, evaluate: Callable[[], None], provenance: Provenance
) -> None:
    """End the run with the current round: fetch and evaluate the models as after the last."""
    evaluations = training.evaluations
    # Without should_stop, a pause is only for the server's evaluation. Idle nodes have not
    # evaluated the models of this round in any case.
    evaluated = training.pauses and evaluations.waits_for_metrics and not evaluations.idle
    if not training.planner.settings.rehearsal:
        log(INFO, "Stopping early after round %d", training.last)
    training.end_now()
    provenance.check_exchange()
    if training.shares_mean or training.roster.saving or not evaluated:
        evaluate()


@contextmanager
def stop_requests(training: TrainingRun, folders: Sequence[Path]) -> Iterator[Callable[[], bool]]:
    """Yield a function that returns True once the user has asked to end the run.

    ``flwr-gossip stop`` creates the file ``stop`` in the first of the run's ``folders``. If the
    clients run in this process, the first Ctrl-C is such a request too, and the second one aborts
    the run. If the app handles or ignores Ctrl-C itself, that is not changed.
    """
    file = folders[0] / STOP if folders else None
    in_process = not training.planner.runtime.by_flower
    process, is_pressed = os.getpid(), False

    def on_ctrl_c(*_: object) -> None:
        nonlocal is_pressed
        is_pressed = True
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if os.getpid() == process:  # forked workers of a data loader get the signal too
            text = (
                "Stopping after the rounds in progress, which may take a minute; the common model "
                "is kept. Press Ctrl-C again to abort at once."
            )
            log(WARNING, "%s", text)

    is_main = threading.current_thread() is threading.main_thread()
    if in_process and is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, on_ctrl_c)
    try:
        yield lambda: is_pressed or (file is not None and file.exists())
    finally:
        if signal.getsignal(signal.SIGINT) is on_ctrl_c:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        if file:
            with suppress(OSError):  # usually there is none
                file.unlink()
