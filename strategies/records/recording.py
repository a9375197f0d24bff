"""Records a run: rows for its folder and its display.

The run folder is read by ``flwr-gossip watch`` and ``flwr-gossip report``. An error in writing it,
such as a full disk, never ends the run.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from logging import INFO, WARNING
from pathlib import Path

import numpy as np

from ...server_free.errors import one_line
from ...server_free.flower_internals import from_record
from ...server_free.runs.display import Show, run_display
from ...server_free.runs.pending import PendingSegment, write_pending
from ...server_free.runs.reader import RunConfig
from ...server_free.runs.rows import (
    CrossSiteRow,
    EndRow,
    EvaluationRow,
    Metrics,
    MissingModelRow,
    RoundRow,
    Row,
    SegmentRow,
    ServerEvaluationRow,
    Status,
)
from ...server_free.runs.tensorboard import EventFiles, check_installed
from ...server_free.runs.writer import RunWriter, claim, default_folder, now, recorded_settings
from ...server_free.simulation.network.description import described
from ...server_free.support.logs import log
from ...server_free.support.versions import plugin_version
from ..contract import SegmentStrategy
from ..results import METRICS, storable, take_new, take_relayed
from ..run import TrainingRun
from ..settings import Settings

MAX_MISSING_ROWS = 10_000
"""Limit of the rows about missing models; the last row has the number of the others."""

_EVERY_S = 0.5
"""Minimum interval between two writes, in seconds. Shorter segments are written together."""

_LONG_S = 10.0
"""A segment that is expected to take this long is announced in the run folder."""


@dataclass(slots=True)
class RunRecorder:
    """Converts the new entries of a run's result into rows.

    Parameters
    ----------
    training : TrainingRun
        The run whose result is read.
    sinks : list of callables
        They get all rows, except for the last one.
    metrics_at_end : bool
        Write the metrics only when the run ends.
    folder : Path, optional
        The run folder.
    began : float
        Start of the run on the monotonic clock, in seconds.
    is_due : bool
        False if the newest segment is written together with the next one.
    written_s : float
        Seconds from the start until the last write.
    first : int
        First round that is in no segment's row yet.
    counts : dict of str to int
        Field -> number of entries that were converted already; see :func:`.take_new`.
    marks : list of (int, float)
        The last round of each segment, and the seconds from the start until its end.
    """

    training: TrainingRun
    sinks: list[Show]
    metrics_at_end: bool = False
    folder: Path | None = None
    began: float = field(init=False)
    is_due: bool = False
    written_s: float = -_EVERY_S
    first: int = 0
    counts: dict[str, int] = field(default_factory=dict)
    marks: list[tuple[int, float]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.began = time.monotonic()
        self.first = self.training.last + 1
        self.marks.append((self.training.last, 0.0))
        # A resumed run begins with the entries of the earlier one, which has rows for them.
        for name in METRICS:
            self._new(name)
        take_new(self.counts, "missing_models", self.training.result.missing_models)
        take_new(self.counts, "distances", self.training.result.consensus_distance.items())
        self._new_failures()

    def seconds(self) -> float:
        """Return the wall seconds since the start."""
        return round(time.monotonic() - self.began, 3)

    @contextmanager
    def pending(self, first: int) -> Iterator[None]:
        """Announce the segment that begins with round ``first`` until the end of the block."""
        last = self.training.last
        seconds = self.training.scheduler.expected_s(last - first + 1)
        folder = self.folder if seconds >= _LONG_S else None
        if folder:
            write_pending(folder, PendingSegment(first, last, time.time(), seconds))
        try:
            yield
        finally:
            if folder:
                write_pending(folder, None)

    def add_rounds(self) -> None:
        """Record the rounds of a segment, before the evaluation."""
        training, now_s = self.training, self.seconds()
        evaluated = training.pauses or training.evaluations.due
        self.is_due = bool(evaluated) or now_s - self.written_s >= _EVERY_S
        if self.is_due:
            self.marks.append((training.last, now_s))
            if not self.metrics_at_end:
                self._emit(self._rounds())

    def add_segment(self) -> None:
        """Record the end of a segment, after the evaluation: its metrics, failures and costs."""
        training, result = self.training, self.training.result
        if not self.is_due and not training.is_over:
            return
        rows = [] if self.metrics_at_end else self._evaluations()
        missing = self._new_failures()
        num_before = self.counts["missing_models"]
        missing_models = take_new(self.counts, "missing_models", result.missing_models)
        for one in missing_models:
            missing.setdefault(one.holder, one.reason)
        rows += map(MissingModelRow, missing_models[: max(0, MAX_MISSING_ROWS - num_before)])
        costs = training.messenger.take_per_node()
        segment = SegmentRow(
            first=self.first,
            last=training.last,
            seconds=self.seconds(),
            live=len(training.roster.live),
            missing=dict(sorted(missing.items())),
            returned=tuple(costs.returned),
            bytes_between_clients=result.traffic.bytes_between_clients,
            bytes_through_server=result.traffic.bytes_through_server,
            consensus_distances=dict(
                take_new(self.counts, "distances", result.consensus_distance.items())
            ),
            node_bytes=dict(sorted(costs.bytes.items())),
            node_seconds={node: round(s, 4) for node, s in sorted(costs.seconds.items())},
            epsilon=result.epsilon,
            outliers=result.outliers(training.plan, training.last),
            relayed=take_relayed(self.counts, result),
        )
        self._emit([*rows, segment])
        self.first, self.written_s = training.last + 1, self.seconds()

    def end(self, error: str | None) -> EndRow:
        """Record the metrics that have no row yet, and return the last row."""
        clock, result = self.training.clock, self.training.result
        if clock:
            clock.finish(is_complete=False)
        cross_site = result.cross_site.items()
        rows = (CrossSiteRow(owner, self.seconds(), nodes) for owner, nodes in cross_site)
        self._emit([*self._rounds(), *self._evaluations(), *rows])
        left_out = max(0, self.counts["missing_models"] - MAX_MISSING_ROWS)
        status: Status = "finished" if error is None else "failed"
        last, simulated_s = self.training.last, result.simulated_seconds
        if clock and clock.states and simulated_s:
            self._emit([clock.states.row(simulated_s)])
        return EndRow(last, self.seconds(), status, error, left_out, result.verdict, simulated_s)

    def _emit(self, rows: list[Row]) -> None:
        if self.training.clock:
            rows = self.training.clock.totals.timed(rows)
        for sink in self.sinks:
            sink(rows)

    def _rounds(self) -> list[Row]:
        return [RoundRow(*entry) for entry in self._new("train_metrics_clientapp")]

    def _evaluations(self) -> list[Row]:
        rows: list[Row] = []
        for round, seconds, metrics in self._new("evaluate_metrics_clientapp"):
            idle = self.training.evaluations.idle_after(self.training.plan, round)
            active = self.training.messenger.per_node.metrics.get(round, {})
            nodes = {node: one.metrics for node, one in idle.items()} | active
            older = {node: one.round for node, one in idle.items()}
            rows.append(EvaluationRow(round, seconds, metrics, dict(sorted(nodes.items())), older))
        server = self._new("evaluate_metrics_serverapp")
        return [*rows, *(ServerEvaluationRow(*entry) for entry in server)]

    def _new_failures(self) -> dict[int, str]:
        """Return node -> its first new failure since the last call."""
        found = {}
        for node, reasons in self.training.roster.failures.items():
            fresh = take_new(self.counts, f"failures {node}", reasons)
            found.update({node: fresh[0]} if fresh else {})
        return found

    def _new(self, name: str) -> list[tuple[int, float, Metrics]]:
        """Return the new entries of a field: the round, the seconds until its end, the metrics.

        The end of a round is interpolated within its segment.
        """
        entries = take_new(self.counts, name, getattr(self.training.result, name).items())
        rounds, seconds = zip(*self.marks, strict=True)
        ends = np.interp([t for t, _ in entries], rounds, seconds)
        return [
            (t, round(s, 3), storable(m)) for (t, m), s in zip(entries, ends.tolist(), strict=True)
        ]


class Recording:
    """Writes the run folder and shows the progress, for one call of ``start``.

    In a search, each pass gets a run folder of its own.

    Parameters
    ----------
    name : str
        The name of the strategy.
    settings : Settings
        The options ``folder`` and ``tensorboard`` are used.

    Attributes
    ----------
    folder : RunFolder, optional
        The folder that is reserved for the next run, if there is one.
    recorder : RunRecorder
        Records the current run.
    written : list of Path
        The folders of the runs so far.
    """

    recorder: RunRecorder

    def __init__(self, name: str, settings: Settings) -> None:
        self.written: list[Path] = []
        if settings.tensorboard:
            check_installed()
        default = settings.folder is None
        folder = default_folder(name) if default else settings.folder
        self._wanted = Path(folder).expanduser().absolute() if folder else None
        self.folder = claim(self._wanted, required=not default)

    def close(self) -> None:
        """Release the run folder if no run has used it."""
        if self.folder:
            self.folder.release()

    @contextmanager
    def record(self, strategy: SegmentStrategy, training: TrainingRun) -> Iterator[None]:
        """Record and show a run until the end of the block; see :class:`RunRecorder`."""
        config = _config(strategy, training)
        folder, self.folder = self.folder or claim(self._wanted), None
        writer = None
        with ExitStack() as stack:
            sinks: list[Show] = []
            self.recorder = RunRecorder(training, sinks, strategy.metrics_at_end)
            if folder:
                stack.callback(folder.release)
                log(INFO, "The run's folder: %s", folder.path)
                self.written.append(folder.path)
                self.recorder.folder = folder.path
                writer = RunWriter(folder.path, config)
                sinks += [partial(_add_newcomers, writer, training), writer.write]
                training.arrivals.folder = folder.path
                if training.clock:
                    training.clock.is_recorded = True
            if folder and training.planner.settings.tensorboard:
                try:
                    events = stack.enter_context(closing(EventFiles(folder.path)))
                    sinks.append(events.take)
                except OSError as error:
                    text = "could not write TensorBoard event files to %s: %s"
                    log(WARNING, text, folder.path, error.strerror)
            shown = getattr(training.roster.grid, "progress", False)
            show = stack.enter_context(run_display(config, shown))
            sinks.append(show)
            failure = None
            try:
                yield
            except BaseException as error:
                failure = one_line(error)
                raise
            finally:
                end = self.recorder.end(failure)
                show([end])
                if writer:
                    result, round = training.result, training.result.served_round
                    if round or (failure is None and training.mean.serves != "never"):
                        metrics = result.evaluate_metrics_clientapp.get(round)
                        slots = ",".join(map(str, result.served_slots))
                        model = partial(from_record, result.arrays)
                        writer.model(model, round, metrics, result.digest, slots=slots)
                    writer.end(end, training.plan.to_json())


def _add_newcomers(writer: RunWriter, training: TrainingRun, _: object) -> None:
    """Write the configuration again if nodes have joined, before the first row about them."""
    plan = training.plan
    if plan.num_nodes > writer.config.num_nodes:
        writer.configure(
            num_nodes=plan.num_nodes,
            num_slots=plan.num_slots,
            plan_json=plan.to_json(),
            nodes=tuple(member.identity for member in training.roster.members),
        )


def _config(strategy: SegmentStrategy, training: TrainingRun) -> RunConfig:
    plan, runtime = training.plan, training.planner.runtime
    arrays = from_record(training.planner.initial.whole).values()
    run = getattr(training.roster.grid, "run", None)  # a wrapped grid may not know its run
    run_id = getattr(run, "run_id", None) if runtime.by_flower else None
    run_config = getattr(run, "override_config", {})
    return RunConfig(
        version=plugin_version(),
        training=training.planner.training,
        flower_run=None if run_id is None else int(run_id),
        runtime=runtime.kind,
        strategy={
            "name": type(strategy).__name__,
            "description": strategy.describe(),
            "settings": strategy.settings.plain(),
        },
        num_nodes=plan.num_nodes,
        num_slots=plan.num_slots,
        num_rounds=plan.num_rounds,
        plan_json=plan.to_json(),
        nodes=tuple(member.identity for member in training.roster.members),
        parameters=sum(array.size for array in arrays),
        model_bytes=sum(array.nbytes for array in arrays),
        started=now(),
        resumed_after=training.last,
        network=described(runtime.network) if runtime.network else None,
        hyperparameters=recorded_settings({**run_config, **training.config}),
    )
