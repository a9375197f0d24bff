"""The short log of ``flwr-gossip simulate``, which replaces the routine lines of Flower's loops.

Each round becomes a row of a table, and Flower's summary becomes the last value of each metric. The
strategies of this package log their table themselves. For any other strategy, the table has the
nodes' metrics from its run folder, weighted by their examples. The last values are always the ones
that the strategy itself has aggregated.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from logging import INFO
from numbers import Integral, Real
from typing import Any

from flwr.serverapp.strategy import Result

from flwr_gossip.server_free.flower_internals import is_flowers, without_routine_lines
from flwr_gossip.server_free.runs.log_table import (
    LogTable,
    evaluation_cells,
    finished_text,
    metric_text,
    time_cell,
    training_cells,
)
from flwr_gossip.server_free.runs.reader import RunConfig
from flwr_gossip.server_free.runs.rows import (
    EndRow,
    EvaluationRow,
    Metrics,
    RoundRow,
    Row,
    SegmentRow,
    ServerEvaluationRow,
)
from flwr_gossip.server_free.support.logs import format_count, log, sanitize, size_text
from flwr_gossip.server_free.support.patching import entered

_requests: list[object] = []
"""An entry for each open block of :func:`short_log`."""

_loops: list[object] = []
"""An entry for each running loop whose log is short."""


def short_log() -> AbstractContextManager[Any]:
    """Shorten the log of the loops that start in the block."""
    return entered(_requests, object())


def is_short() -> bool:
    """Return True while a loop runs whose log is short."""
    return bool(_loops)


@contextmanager
def shortened_loop() -> Iterator[bool]:
    """Leave out the routine lines of the loop in the block, if a short log was asked for.

    Yields True if the caller has to log the last metrics. If a subclass's ``start`` calls its base
    class's ``start``, only the outer call logs them.
    """
    if not _requests:
        yield False
        return
    is_outermost = not _loops
    with entered(_loops, object()), without_routine_lines():
        yield is_outermost


class ServerLog:
    """Logs the table of a run with a server, from the rows of its folder."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._table = LogTable(config.num_rounds)
        self._bytes = 0

    def start(self) -> None:
        """Log the strategy and the size of the run."""
        config = self._config
        sizes = [format_count(config.num_nodes, "node"), format_count(config.num_rounds, "round")]
        if config.model_bytes:  # the old API does not tell it at the start
            sizes.append(f"a model of {size_text(config.model_bytes)}")
        log(INFO, "%s with a server: %s", config.strategy["name"], ", ".join(sizes))

    def add(self, rows: Iterable[Row]) -> None:
        """Log the round that these rows describe, if they complete one."""
        trained: Metrics = {}
        on_nodes: Metrics = {}
        on_server: Metrics = {}
        segment = None
        for row in rows:
            if isinstance(row, RoundRow):
                trained = row.train
            elif isinstance(row, EvaluationRow):
                on_nodes = row.metrics
            elif isinstance(row, ServerEvaluationRow):
                on_server = row.metrics
            elif isinstance(row, SegmentRow):
                segment = row
        if segment is None:
            return
        self._bytes = segment.bytes_through_server or 0
        simulated = segment.simulated_seconds
        seconds = segment.seconds if simulated is None else simulated
        cost = {"exchanged": size_text(self._bytes)} | time_cell(seconds, simulated is not None)
        evaluated = evaluation_cells(on_nodes, on_server)
        cells = evaluated or training_cells(trained)
        self._table.add(segment.last, cells | cost, is_evaluation=bool(evaluated))

    def end(self, row: EndRow) -> None:
        """Log the time and the traffic of a run that has finished."""
        if row.status == "finished":
            log(INFO, "%s.", finished_text(row.seconds, row.simulated_seconds))
            log(INFO, "%s went through the server.", size_text(self._bytes))


def log_last_metrics(result: object) -> None:
    """Log the last value of each metric in a ``Result`` or ``History`` of Flower."""
    by_round = metrics_in(result)
    parts = []
    for location, rounds in by_round.items():
        last = {name: value for round in sorted(rounds) for name, value in rounds[round].items()}
        if last:
            values = ", ".join(f"{sanitize(str(k))} {_value_text(k, v)}" for k, v in last.items())
            parts.append(f"{values} {location}")
    if parts:
        log(INFO, "Last metrics: %s.", "; ".join(parts))


def metrics_in(result: Any) -> dict[str, Mapping[int, Mapping[str, Any]]]:
    """Return the metrics of a ``Result`` or ``History``: where measured -> round -> metrics."""
    metrics: list[Mapping[int, Mapping[str, Any]]]
    if isinstance(result, Result):
        metrics = [
            result.train_metrics_clientapp,
            result.evaluate_metrics_clientapp,
            result.evaluate_metrics_serverapp,
        ]
    elif is_flowers(result, "History"):
        metrics = [
            _by_round(result.metrics_distributed_fit),
            _by_round({"loss": result.losses_distributed, **result.metrics_distributed}),
            _by_round({"loss": result.losses_centralized, **result.metrics_centralized}),
        ]
    else:  # the start of a project may return anything
        return {}
    return dict(zip(("in training", "on the nodes", "on the server"), metrics, strict=True))


def _by_round(history: Mapping[str, Iterable[tuple[int, Any]]]) -> dict[int, dict[str, Any]]:
    rounds: dict[int, dict[str, Any]] = {}
    for name, values in history.items():
        for round, value in values:
            rounds.setdefault(round, {})[name] = value
    return rounds


def _value_text(name: object, value: object) -> str:
    if isinstance(value, Real) and not isinstance(value, Integral):
        return metric_text(str(name), float(value))
    return sanitize(str(value))
