"""Writes run folders (config, metrics, final model) for server-based strategies such as FedAvg.

The strategies of this package write a run folder themselves. All others get one on a grid with a
network, and in ``flwr-gossip simulate``. They do not report their rounds, so their messages and
replies are grouped into rounds here, and their metrics are aggregated.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from logging import INFO
from threading import RLock
from typing import Any

from flwr.app import ArrayRecord, Message, MessageType, MetricRecord
from flwr.serverapp.strategy import Strategy

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.flower_internals import (
    content_bytes,
    from_record,
    is_old,
    is_protocol_step,
    metrics_of,
    old_evaluation,
    old_metrics_of,
)
from flwr_gossip.server_free.runs.devices import DeviceStates
from flwr_gossip.server_free.runs.frames import Cells, strategy_cells
from flwr_gossip.server_free.runs.life_cycle import Ending, end_row, recorded_run
from flwr_gossip.server_free.runs.rows import (
    EvaluationRow,
    Metrics,
    RoundRow,
    Row,
    SegmentRow,
    ServerEvaluationRow,
)
from flwr_gossip.server_free.runs.server_config import model_size, server_run_config
from flwr_gossip.server_free.runs.unsaved import note_unsaved
from flwr_gossip.server_free.runs.writer import FOLDER_LINE, RunWriter, default_folder
from flwr_gossip.server_free.simulation.network.description import described
from flwr_gossip.server_free.simulation.network.server_clock import OutOfTime
from flwr_gossip.server_free.support.aggregation import aggregate
from flwr_gossip.server_free.support.logs import log

from .round_trips import kind_of
from .server_log import ServerLog, is_short, metrics_in
from .timing import EXAMPLES_KEY, ServerTiming, timing_of

_STEP = "step"
"""A pseudo message type for a "train" message that asks for no training, such as a key exchange."""


@dataclass(slots=True)
class _Round:
    """The train and evaluate messages of one round.

    Attributes
    ----------
    recipients : dict of str to set of int
        Message type -> nodes that got such a message.
    metrics : dict of str to dict
        Message type -> node -> metrics in its reply.
    seconds : dict of str to float
        Message type -> time of the last reply, in seconds since the start of the run.
    failures : dict of int to str
        Node -> the reason of its first error reply.
    on_server : list of Row
        The server's evaluation. In the old API it comes before that of the nodes.
    """

    number: int = 0
    recipients: dict[str, set[int]] = field(default_factory=dict)
    metrics: dict[str, dict[int, Metrics]] = field(default_factory=dict)
    seconds: dict[str, float] = field(default_factory=dict)
    failures: dict[int, str] = field(default_factory=dict)
    on_server: list[Row] = field(default_factory=list)


@dataclass(eq=False, repr=False)
class ServerRows:
    """Converts the messages between a server and its nodes into the rows of a run folder.

    The rows identify a node by its index in Flower's ``node_ids``. ``weighted_by_key`` is the
    metric with a node's number of examples. ``in_old_run`` is True for a strategy of Flower's old
    API. With a network, ``timing`` has the simulated times and traffic, and ``states`` the work of
    the devices.
    """

    node_ids: Iterable[int]
    weighted_by_key: str
    in_old_run: bool
    timing: ServerTiming | None
    states: DeviceStates | None

    def __post_init__(self) -> None:
        self._steps: set[str] = set()  # the ids of the current round's _STEP messages
        self._nodes = {node_id: node for node, node_id in enumerate(self.node_ids)}
        self._started_at = time.monotonic()
        self._bytes = 0
        self._round = _Round()
        self._num_trained: list[int] = []  # for each round
        self._cells: dict[int, Cells] = {}

    def sent(self, message: Message) -> list[Row]:
        """Record a message to a node. If it opens a round, return the previous round's rows."""
        rows: list[Row] = []
        kind = _STEP if is_protocol_step(message, self.in_old_run) else kind_of(message)
        if message.has_content() and kind in (MessageType.TRAIN, MessageType.EVALUATE, _STEP):
            node = self._nodes.get(message.metadata.dst_node_id, -1)
            number = self._number_of(message, kind, node)
            if number != self._round.number:
                rows = self.complete_round()
                self._round = _Round(number)
                self._steps.clear()
            if kind == _STEP:
                self._steps.add(message.metadata.message_id)
            self._round.recipients.setdefault(kind, set()).add(node)
        self._bytes += content_bytes(message.content) if message.has_content() else 0
        return rows

    def received(self, reply: Message) -> None:
        """Note the reply of a node."""
        kind, node = kind_of(reply), self._nodes.get(reply.metadata.src_node_id, -1)
        if reply.metadata.reply_to_message_id in self._steps:
            kind = _STEP
        self._round.seconds[kind] = self._seconds()
        if reply.has_error():
            self._round.failures.setdefault(node, reply.error.reason or "no reason given")
            self._round.metrics.get(kind, {}).pop(node, None)  # the clock may withdraw a reply
            return
        self._bytes += content_bytes(reply.content)
        metrics = (old_metrics_of if is_old(reply) else metrics_of)(reply.content)
        if isinstance(metrics, str):
            self._round.failures.setdefault(node, metrics)
        else:
            self._round.metrics.setdefault(kind, {})[node] = metrics

    def evaluated(self, server_round: int | None, metrics: Metrics) -> None:
        """Record the server's evaluation; by default for the round of the latest messages."""
        number = self._round.number if server_round is None else server_round
        row = ServerEvaluationRow(number, self._seconds(), metrics, self._simulated())
        self._round.on_server.append(row)

    def returned(self, train: Mapping[int, Metrics], test: Mapping[int, Metrics]) -> None:
        """Note the metrics as the strategy has aggregated them, for the run's frame."""
        self._cells = strategy_cells(train, test)

    def mean_trained(self) -> int:
        """Return the mean number of nodes that were asked to train in a round."""
        return round(sum(self._num_trained) / max(1, len(self._num_trained)))

    def last_round(self) -> int:
        """Return the round of the final model. A run may end before its planned last round."""
        return self._round.number - self._is_cut_short()

    def _is_cut_short(self) -> bool:
        """Return True if the time ran out within the round, and not in the wait before the next."""
        timing = self.timing
        return bool(timing and timing.trips.clock.is_out_of_time and timing.trips.awaits())

    def _simulated(self) -> float | None:
        return self.timing.elapsed() if self.timing else None

    def ending(self, error: BaseException | None) -> Ending:
        """Return the rows of the last round and the end. Reaching ``max_seconds`` is no failure."""
        if self._is_cut_short():
            self._round = _Round(self._round.number - 1)
        rows = self.complete_round()
        simulated = self._simulated()
        if self.states and simulated is not None:
            rows.append(self.states.row(simulated))
        failure = None if isinstance(error, OutOfTime) else error
        row = end_row(
            self._round.number,
            self._seconds(),
            failure,
            simulated_seconds=simulated,
            _cells=self._cells,
        )
        return Ending(row, rows, config_changes={"num_slots": self.mean_trained()})

    def _seconds(self) -> float:
        return round(time.monotonic() - self._started_at, 3)

    def _number_of(self, message: Message, kind: str, node: int) -> int:
        """Return the round of a message, which Flower's strategies write into the config."""
        if (self.in_old_run or is_old(message)) and message.metadata.group_id.isdecimal():
            return int(message.metadata.group_id)
        for config in message.content.config_records.values():
            if isinstance(server_round := config.get("server-round"), int):
                return server_round
        # A strategy of the user may not do so. Then a round ends when a node is to train again.
        recipients = self._round.recipients
        is_next = kind == MessageType.TRAIN and (
            not recipients
            or MessageType.EVALUATE in recipients
            or node in recipients[MessageType.TRAIN]
        )
        return self._round.number + is_next

    def complete_round(self) -> list[Row]:
        """Return the rows of the current round, unless they were returned already."""
        ended, self._round = self._round, _Round(self._round.number)
        if not ended.recipients:
            return ended.on_server
        rows: list[Row] = []
        simulated = self._simulated()
        active = len(ended.metrics.get(MessageType.TRAIN, {}))
        if trained := ended.recipients.get(MessageType.TRAIN):
            metrics = ended.metrics.get(MessageType.TRAIN, {})
            seconds = ended.seconds.get(MessageType.TRAIN, self._seconds())
            merged = aggregate([*metrics.values()], self.weighted_by_key)
            rows.append(RoundRow(ended.number, seconds, merged, simulated, active))
            self._num_trained.append(len(trained))
        if metrics := ended.metrics.get(MessageType.EVALUATE, {}):
            seconds = ended.seconds[MessageType.EVALUATE]
            merged = aggregate([*metrics.values()], self.weighted_by_key, spread=True)
            nodes = dict(sorted(metrics.items()))
            rows.append(EvaluationRow(ended.number, seconds, merged, nodes, {}, simulated))
        segment = SegmentRow(
            first=ended.number,
            last=ended.number,
            seconds=max(ended.seconds.values(), default=self._seconds()),
            live=len(self._nodes),
            missing=dict(sorted(ended.failures.items())),
            bytes_through_server=self.timing.trips.transferred_bytes
            if self.timing
            else self._bytes,
            simulated_seconds=simulated,
            active=active,
        )
        return [*rows, segment, *ended.on_server]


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
        is_saved = self._writer and self._writer.model(model, self._rows.last_round())
        if not is_saved and default_folder(""):  # or the user wants no run folders
            note_unsaved(model)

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
        _recorders[grid._name] = ServerRecorder(rows, writer, table)
        stack.callback(_recorders.pop, grid._name)
        yield recorder_of(grid)


def records_itself(strategy: object) -> bool:
    """Return True for a strategy of this package, or for its class."""
    return bool(getattr(strategy, "records_itself", False))


def examples_key_of(strategy: object) -> str:
    """Return the metric in which the strategy expects a node's number of examples."""
    return getattr(strategy, "weighted_by_key", EXAMPLES_KEY)
