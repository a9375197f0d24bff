"""Calls the user's ``on_round`` and ``should_stop``, and records the metrics that they add."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from itertools import islice

from flwr_gossip.server_free.support.logs import format_list, warn_once
from flwr_gossip.strategies.results import METRICS
from flwr_gossip.strategies.values.order import Policy
from flwr_gossip.strategies.values.outcome import (
    MetricChange,
    ProgressChange,
)

from .start_arguments import OnRound, StartArguments
from .training_run import TrainingRun

_CHANGED_LATE = (
    "on_round has changed %s, but the nodes need not wait for it: the change can apply rounds "
    "later, and differently on real machines. Make it in configure_train or configure_evaluate of "
    'a subclass, or compute the value in the ClientApp from config["server-round"].'
)


class Callbacks:
    """The callbacks of one run.

    ``attributes`` is a live view of those of a project's strategy, which ``on_round`` may change.
    """

    def __init__(
        self,
        run: TrainingRun,
        arguments: StartArguments,
        policy: Policy,
        attributes: Mapping[str, object],
    ) -> None:
        self.run = run
        self.arguments = arguments
        self.attributes = attributes
        self._last_complete = run.evaluations.last_complete(run.state, policy, run.state.last)
        self._runs_ahead = not policy.by_round  # on real machines, if not in this simulation
        self._stop_checked_after = -1  # the round after which should_stop was last called
        self._warned: set[str] = set()

    def complete_rounds(self, policy: Policy, last: int, on_round: OnRound | None) -> None:
        """Pass the rounds up to ``last`` that have all metrics to the log and to ``on_round``."""
        run = self.run
        last_complete = run.evaluations.last_complete(run.state, policy, last)
        run.apply(ProgressChange(last_complete=last_complete))
        if on_round:
            with _recording_added_metrics(run):
                for round in range(self._last_complete + 1, last_complete + 1):
                    with self._warning_of_changes():
                        on_round(round, run.state.result)
            self._last_complete = last_complete

    def wants_stop(self) -> bool:
        """Return whether ``should_stop`` ends the run after the latest round."""
        run, should_stop = self.run, self.arguments.should_stop
        # A stop may complete a segment a second time, and should_stop may count its calls.
        if should_stop is None or self._stop_checked_after >= run.state.last:
            return False
        self._stop_checked_after = run.state.last
        run.checkpointer.note_before_stop()
        with _recording_added_metrics(run):
            return should_stop(run.state.last, run.state.result)

    @contextmanager
    def _warning_of_changes(self) -> Iterator[None]:
        """Warn if the block changes the nodes' configuration, since they may be rounds ahead."""
        snapshot = deepcopy(self._configs())
        yield
        changed = [name for name, config in self._configs().items() if config != snapshot[name]]
        if changed and self._runs_ahead:
            warn_once(self._warned, "on_round", _CHANGED_LATE, format_list(changed))

    def _configs(self) -> dict[str, object]:
        numbers = {
            name: value for name, value in self.attributes.items() if isinstance(value, int | float)
        }
        return {
            "train_config": dict(self.arguments.train),
            "evaluate_config": dict(self.arguments.evaluate),
            "the strategy": numbers,
        }


@contextmanager
def _recording_added_metrics(run: TrainingRun) -> Iterator[None]:
    """Record the metrics that user code adds to the result in the block as a ``MetricChange``."""
    by_field = [getattr(run.state.result, name) for name in METRICS]
    lengths = [len(by_round) for by_round in by_field]
    yield
    train, evaluate, server = (
        dict(islice(by_round.items(), length, None)) if len(by_round) > length else {}
        for by_round, length in zip(by_field, lengths, strict=True)
    )
    run.apply(MetricChange(train, evaluate, server))
