"""Writes run folders (config, metrics, final model) for server-based strategies such as FedAvg.

The strategies of this package write a run folder themselves. All others get one on a grid with a
network, and in ``flwr-gossip simulate``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from logging import INFO
from threading import RLock
from typing import Any

from flwr.app import ArrayRecord, Message, MetricRecord
from flwr.serverapp.strategy import Strategy

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.flower_internals import from_record, old_evaluation
from flwr_gossip.server_free.runs.life_cycle import Ending, recorded_run
from flwr_gossip.server_free.runs.rows import Metrics, Row
from flwr_gossip.server_free.runs.server_config import model_size, server_run_config
from flwr_gossip.server_free.runs.writer import FOLDER_LINE, RunWriter, default_folder
from flwr_gossip.server_free.simulation.network.description import described
from flwr_gossip.server_free.support.logs import log

from .server_log import ServerLog, is_short, metrics_in
from .server_rows import ServerRows
from .timing import EXAMPLES_KEY, timing_of


class ServerRecorder:
    """Writes the rows of a server-based run to its folder and its log table, if it has them."""

    def __init__(self, rows: ServerRows, writer: RunWriter | None, table: ServerLog | None) -> None:
        self.folder = writer.folder if writer else None
        self._table = table
        self._rows = rows
        self._writer = writer
        self._lock = RLock()  # a server of the old API sends and receives in several threads

    def sent(self, message: Message) -> None:
        """Record a message to a node."""
        with self._lock:
            self._write(self._rows.sent(message))

    def received(self, replies: Iterable[Message]) -> None:
        """Record replies of nodes."""
        with self._lock:
            for reply in replies:
                self._rows.received(reply)

    def evaluated(self, server_round: int | None, metrics: Metrics, ends_round: bool) -> None:
        """Record the server's evaluation. In the old API, the nodes evaluate after it."""
        self._rows.evaluated(server_round, metrics)
        if ends_round:
            self._write(self._rows.complete_round())

    def returned(self, result: object) -> None:
        """Record the nodes' metrics in a ``Result`` or ``History``, which may hold anything."""
        if metrics := list(metrics_in(result).values()):
            train, test = (
                {
                    int(t): values
                    if isinstance(values, MetricRecord)
                    else old_evaluation(None, values)
                    for t, values in by_round.items()
                }
                for by_round in metrics[:2]
            )
            self._rows.returned(train, test)

    def measure(self, model: Model) -> None:
        """Record the size of the model, which is unknown at the start in the old API."""
        if self._writer:
            self._writer.configure(**model_size(model))

    def keep(self, model: Callable[[], Model]) -> None:
        """Write the final model."""
        if self._writer:
            self._writer.model(model, self._rows.last_round())

    def _write(self, rows: list[Row]) -> None:
        if self._table:
            self._table.add(rows)
        if not (rows and self._writer):
            return
        self._writer.write(rows)
        num_slots = self._rows.mean_trained()
        if num_slots != self._writer.config.num_slots:
            self._writer.configure(num_slots=num_slots)


_recorders: dict[str, ServerRecorder] = {}
"""The name of a grid -> the recorder of its current run."""


def recorder_of(grid: Any) -> ServerRecorder | None:
    """Return the recorder to which an ``InProcessGrid`` passes its messages, if there is one."""
    return _recorders.get(grid._name)


@contextmanager
def recorded_server(
    grid: Any,
    strategy: Any,
    num_rounds: int,
    arrays: object = None,
    train_config: Mapping[str, Any] | None = None,
) -> Iterator[ServerRecorder | None]:
    """Record the messages of an ``InProcessGrid`` in a new run folder during the block.

    Yields None if ``grid`` is None, if the run has neither a folder nor a table in the log, or if
    it is recorded already.
    """
    folder = default_folder(type(strategy).__name__)
    # A recorder exists already if a subclass's start() has called its base class's start().
    if not (folder or is_short()) or grid is None or recorder_of(grid) or records_itself(strategy):
        yield None
        return
    config = server_run_config(
        strategy,
        from_record(arrays) if isinstance(arrays, ArrayRecord) else {},
        {**grid.run.override_config, **(train_config or {})},
        runtime="in-process",
        num_nodes=grid.num_nodes,
        num_rounds=num_rounds,
        network=grid.network and described(grid.network),
    )
    timing = timing_of(grid)
    in_old_run = not isinstance(strategy, Strategy)
    with ExitStack() as stack:
        states = stack.enter_context(timing.tracked_devices()) if timing else None
        rows = ServerRows(grid._node_ids, examples_key_of(strategy), in_old_run, timing, states)
        table = ServerLog(config) if is_short() else None

        def ending(error: BaseException | None) -> Ending:
            run_end = rows.ending(error)
            if table:
                table.add(run_end.rows_before)
                table.end(run_end.row)
            return run_end

        writer = stack.enter_context(recorded_run(folder, config, ending))
        if table:
            table.start()
        if writer:
            log(INFO, "%s%s", FOLDER_LINE, writer.folder)
        if writer or table:
            _recorders[grid._name] = ServerRecorder(rows, writer, table)
            stack.callback(_recorders.pop, grid._name)
        yield recorder_of(grid)


def records_itself(strategy: object) -> bool:
    """Return True for a strategy of this package, or for its class."""
    return bool(getattr(strategy, "records_itself", False))


def examples_key_of(strategy: object) -> str:
    """Return the metric in which the strategy expects a node's number of examples."""
    return getattr(strategy, "weighted_by_key", EXAMPLES_KEY)
