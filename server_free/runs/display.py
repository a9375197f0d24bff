"""Shows the progress of a run, as a live display in a terminal or as lines of text.

:class:`RunProgress` folds the rows of the run's ``metrics.jsonl`` into its latest metrics.
``flwr-gossip watch`` displays them, and so do runs in one process unless they have ``--quiet`` or
``progress=False``.

In a deployment, each round appears as it ends. Bytes, missing models and the consensus distance
follow after each segment. If a node has no lease, the metrics also wait for the segment's end.
Meanwhile ``watch`` estimates the round, every 30 seconds if there is no terminal.

Control characters that a site has sent are printed as escapes, here as in all logs and errors.
"""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, TextIO

from flwr_gossip.server_free.support.logs import (
    format_count,
    node_list,
    printable,
    size_text,
    time_text,
)
from flwr_gossip.server_free.support.names import (
    capitalized,
    names_in,
    naming,
    node_name,
    with_names,
)

from .events import Event
from .log_table import MAIN, find_metric, metric_text, metric_texts, weighted
from .metric_names import is_loss
from .pace import Pace
from .reader import RunConfig
from .rows import (
    EndRow,
    EvaluationRow,
    EventRow,
    Metrics,
    RoundRow,
    Row,
    SegmentRow,
    ServerEvaluationRow,
    SimulatedRow,
    simulated_metrics,
)

if TYPE_CHECKING:
    from rich.console import Group


_MAX_MISSING = 3
_SIMULATED_REASONS = {
    "simulated: lost": "its model was lost",
    "simulated: sender offline": "offline",
    "simulated: receiver offline": "a receiver was offline",
    "simulated: untrained": "did not train",
}
"""A simulated network's reasons for a missing model -> their wording for users."""

Show = Callable[[Iterable[Row]], None]
"""Shows new rows."""


@dataclass(slots=True)
class RunProgress:
    """The latest metrics of a run."""

    config: RunConfig
    round: int = 0
    seconds: float = 0.0
    simulated_seconds: float | None = None
    live: int = 0
    active: int = 0
    absent: set[int] = field(default_factory=set)
    """The nodes that are absent or removed, by the events so far."""
    train: Mapping[str, Any] = field(default_factory=dict)
    evaluated: Metrics = field(default_factory=dict)
    evaluated_after: int = 0
    global_metrics: Mapping[str, Any] = field(default_factory=dict)
    global_after: int = 0
    distance: float | None = None
    bytes_between: int = 0
    bytes_through: int | None = None
    missing: dict[int, str] = field(default_factory=dict)
    missing_models: int = 0
    epsilon: Mapping[str, Mapping[int, float]] = field(default_factory=dict)
    end: EndRow | None = None
    slow: tuple[int, ...] = ()
    _names: dict[int, str] = field(init=False)
    _pace: Pace = field(init=False, default_factory=Pace)

    def __post_init__(self) -> None:
        self.round = self.config.resumed_after
        self._names = names_in(self.config.nodes)
        self.live, self.active = self.config.num_nodes, self.config.num_slots

    def update(self, rows: Iterable[Row]) -> None:
        """Update the metrics with new rows."""
        for row in rows:
            if (simulated := getattr(row, "simulated_seconds", None)) is not None:
                # The evaluation of an earlier round may come after the rows of later ones.
                self.simulated_seconds = max(simulated, self.simulated_seconds or 0.0)
            if isinstance(row, RoundRow):
                self._apply_round(row)
            elif isinstance(row, SegmentRow):
                self._apply_segment(row)
            elif isinstance(row, EvaluationRow):
                self.evaluated, self.evaluated_after = weighted(row.metrics), row.round
            elif isinstance(row, ServerEvaluationRow):
                self.global_metrics, self.global_after = row.metrics, row.round
            elif isinstance(row, SimulatedRow):
                self._apply_simulated(row.record)
            elif isinstance(row, EventRow):
                self._apply_event(row.event)
            elif isinstance(row, EndRow):
                self.seconds, self.end = row.seconds, row

    def _apply_round(self, row: RoundRow) -> None:
        self.round, self.seconds = row.round, row.seconds
        self._pace.add(row.round, row.seconds)
        self.train = weighted(row.train)
        if row.active is not None:  # nodes may have joined or returned since the last segment
            self.active = row.active
            self.live = max(self.live, row.active)
            self._grow_to(self.live)

    def _apply_event(self, event: Event) -> None:
        """Update the node counts at once, since the next segment's row may be minutes away."""
        if event.kind in ("absence", "removal"):
            self.absent.update(event.nodes)
        elif event.kind in ("return", "join"):
            self._names |= dict(event.names)
            self.absent.difference_update(event.nodes)
            self.missing = {n: why for n, why in self.missing.items() if n not in event.nodes}
            self._grow_to(max(event.nodes, default=0) + 1)
        else:
            return
        self.live = self.config.num_nodes - len(self.absent)
        self.active = min(self.active, self.live)

    def _grow_to(self, num_nodes: int) -> None:
        if num_nodes > (config := self.config).num_nodes:  # nodes have joined
            slots = num_nodes if config.num_slots == config.num_nodes else config.num_slots
            self.config = replace(config, num_nodes=num_nodes, num_slots=slots)

    def _apply_segment(self, row: SegmentRow) -> None:
        self.round, self.seconds = row.last, row.seconds
        if row.first == self.config.resumed_after + 1:
            # The times of these rounds may be interpolated, so each has a part of the start-up.
            self._pace = Pace()
        self._pace.add(row.last, row.seconds)
        self.live = row.live
        self.slow = row._slow or ()
        self._grow_to(row.live)
        self.active = min(row.live, self.config.num_slots) if row.active is None else row.active
        self.missing, self.epsilon = row.missing, row.epsilon
        self.bytes_between, self.bytes_through = row.bytes_between_clients, row.bytes_through_server
        for distance in row.consensus_distances.values():
            self.distance = distance

    def _apply_simulated(self, record: Mapping[str, float]) -> None:
        self.round, self.active = int(record["round"]), int(record.get("active", self.active))
        self.live = self.config.num_nodes - int(record.get("offline", 0))
        self.train = {"loss": record.get("train_loss", math.nan)}
        self.bytes_between += int(record.get("bytes", 0))
        self.missing_models += int(record.get("missing", 0))
        self.simulated_seconds = record.get("seconds")
        self.distance = record.get("consensus_distance", self.distance)
        if tested := simulated_metrics(record, "test_"):
            self.evaluated = tested
            self.evaluated_after = self.round

    @property
    def share(self) -> float:
        """Completed fraction of the run, 0 to 1."""
        return self.round / max(1, self.config.num_rounds)

    def seconds_left(self) -> float | None:
        """Return the estimated remaining time; None if it is unknown or the run has ended."""
        round_s = self._pace.round_s
        if round_s is None or self.end:
            return None
        return round_s * (self.config.num_rounds - self.round)

    def lines(self) -> list[tuple[str, str]]:
        """Return (label, value) for each known metric, as text."""
        with naming(self._names):
            return self._lines()

    def _lines(self) -> list[tuple[str, str]]:
        fields = [("active", self._nodes())]
        if name := find_metric(self.train, ["loss"]):
            # Many apps begin the name with "train" already.
            label = name if name.lower().startswith("train") else f"train {name}"
            fields.append((label, metric_text(name, self.train[name])))
        if name := find_metric(self.evaluated, MAIN):
            spread = _spread(self.evaluated, name)
            fields.append((name, f"{spread}, after round {self.evaluated_after}"))
        if name := find_metric(self.global_metrics, MAIN):
            value = f"{name} {metric_text(name, self.global_metrics[name])}"
            fields.append(("global model", f"{value}, after round {self.global_after}"))
        if self.distance is not None:
            fields.append(("consensus distance", f"{self.distance:.3g}"))
        if self.bytes_between or self.bytes_through:
            through = (
                ""
                if self.bytes_through is None
                else f", {size_text(self.bytes_through)} through the server"
            )
            fields.append(("bytes", f"{size_text(self.bytes_between)} between clients{through}"))
        if self.epsilon:
            fields.append(("largest epsilon", epsilon_text(self.epsilon)))
        if self.missing or self.missing_models:
            fields.append(("missing", with_names(self._missing())))
        if self.slow:
            fields.append(
                ("slow", f"{node_list(self.slow)} (end local updates after the same time)")
            )
        if self.simulated_seconds is not None:
            fields.append(("simulated time", time_text(self.simulated_seconds)))
        if self.seconds:
            fields.append(("time" if self.simulated_seconds is None else "real time", self._time()))
        return [(printable(label), printable(value)) for label, value in fields]

    def line(self) -> str:
        """Return all metrics in one line, for a log."""
        done = f"round {self.round}/{self.config.num_rounds}"
        return ", ".join([done, *(f"{label}: {value}" for label, value in self.lines())])

    def _nodes(self) -> str:
        nodes = self.config.num_nodes
        absent = "" if self.live == nodes else f", {nodes - self.live} absent"
        return f"{self.active} of {format_count(nodes, 'node')}{absent}"

    def _missing(self) -> str:
        if self.missing_models:
            return format_count(self.missing_models, "model")
        texts = [
            f"{node_name(node)} ({_SIMULATED_REASONS.get(why, why)})"
            for node, why in self.missing.items()
        ]
        more = len(texts) - _MAX_MISSING
        return ", ".join(texts[:_MAX_MISSING]) + (f" and {more} more" if more > 0 else "")

    def _time(self) -> str:
        remaining_s = self.seconds_left()
        spent = time_text(self.seconds)
        round_s = self._pace.round_s
        if not (remaining_s and round_s):
            return spent
        speed = self.active / round_s
        rate = f"{speed:,.0f}" if speed >= 10 else f"{speed:.2g}"
        return f"{spent}, about {time_text(remaining_s)} left, {rate} local updates/s"


def _spread(metrics: Mapping[str, Any], name: str) -> str:
    """Return the mean and the worst value: the largest loss, or the smallest of another metric."""
    mean = metrics[name]
    worst = metrics.get(f"{name}-max" if is_loss(name) else f"{name}-min")
    if not isinstance(worst, int | float):
        return f"mean {metric_text(name, mean)}"
    return "mean {}, worst {}".format(*metric_texts(name, [mean, worst]))


def outlier_text(node: int, clipped: int, sent: int) -> str:
    """Return the warning about a node whose models were mostly clipped by robust mixing."""
    return (
        f"{capitalized(node_name(node))} differs from its neighbours: they clipped {clipped} of "
        f"the {sent} models that it sent. Check its data and its code."
    )


def epsilon_text(epsilon: Mapping[str, Mapping[int, float]]) -> str:
    """Return the largest epsilon of a node for each mechanism, such as ``"4.98 (LocalDpMod)"``."""
    return ", ".join(
        f"{max(nodes.values()):.3g} ({name})" for name, nodes in epsilon.items() if nodes
    )


@contextmanager
def run_display(
    config: RunConfig,
    enabled: bool | None = None,
    file: TextIO | None = None,
    note: Callable[[], str] = str,
    stays: bool = True,
) -> Iterator[Show]:
    """Show a live display of a run, and yield the function that updates it with new rows.

    Flower's log lines appear above the display.

    Parameters
    ----------
    config : RunConfig
        Description of the run.
    enabled : bool, optional
        Whether to show the display; by default only if ``file`` is a terminal.
    file : TextIO (default: stderr)
        The output.
    note : callable, optional
        Returns a further line, or "", whenever the display is drawn.
    stays : bool (default: True)
        Whether to leave the last state in a terminal; needless if the log ends with the result.
    """
    terminal = file or sys.stderr
    if not (terminal.isatty() if enabled is None else enabled):
        yield lambda rows: None
        return
    from rich.console import Console
    from rich.live import Live

    progress = RunProgress(config)
    console = Console(file=file, stderr=file is None)
    live = Live(
        console=console,
        get_renderable=lambda: _render(progress, note()),
        refresh_per_second=4,
        transient=not stays and console.is_terminal,
    )
    with live, _logs_above(terminal, sys.stderr):
        yield progress.update


def line_printer(config: RunConfig) -> Show:
    """Return a function that prints one line for each batch of new rows; needs no terminal."""
    progress = RunProgress(config)

    def show(rows: Iterable[Row]) -> None:
        progress.update(rows)
        print(progress.line(), flush=True)

    return show


def _render(progress: RunProgress, note: str) -> Group:
    from rich.console import Group
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    config = progress.config
    header = Table.grid(padding=(0, 1))
    bar = ProgressBar(total=1.0, completed=progress.share, width=40)
    done = f"round {progress.round} of {config.num_rounds}"
    name = printable(config.strategy.get("name", "run"))
    header.add_row(Text(name, "bold"), done, bar, f"{progress.share:.0%}")
    table = Table.grid(padding=(0, 2))
    for label, value in progress.lines():
        table.add_row(Text(f"  {label}", "cyan"), Text(value))
    if note:
        table.add_row(Text("  now", "cyan"), Text(note))
    failed = progress.end and progress.end.error
    return Group(
        header, table, *([Text(f"  failed: {printable(failed)}", "red")] if failed else [])
    )


@contextmanager
def _logs_above(terminal: TextIO, above: TextIO) -> Iterator[None]:
    """Redirect Flower's log while the display is shown.

    rich replaces ``sys.stderr`` and prints what is written there above the display.
    """
    handlers = [
        handler
        for handler in logging.getLogger("flwr").handlers
        if isinstance(handler, logging.StreamHandler) and handler.stream is terminal
    ]
    for handler in handlers:
        handler.setStream(above)
    try:
        yield
    finally:
        for handler in handlers:
            handler.setStream(terminal)
