"""Run folders of strategies with a server, such as Flower's FedAvg.

The strategies of this package write a run folder themselves. All others get one on a grid with a
network, and in ``flwr-gossip simulate``. Flower has no hook for the start and the end of a run, so
its loops are wrapped while such a grid is open, to record and to time them. On other grids the
wrappers pass the call on.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial, wraps
from inspect import getattr_static, isfunction, signature
from io import BytesIO
from logging import INFO
from threading import Event, RLock
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import ArrayRecord, Message, MessageType, MetricRecord
from flwr.serverapp.strategy import Result, Strategy

from ...aggregation import aggregate
from ...errors import one_line
from ...flower_internals import (
    content_bytes,
    from_record,
    is_old,
    is_protocol_step,
    lost_old_loop,
    metrics_of,
    missing,
    old,
    old_evaluation,
    old_loops,
    old_metrics_of,
    running_server,
    warn_missing,
    workflow_tensors,
)
from ...runs.devices import DeviceStates
from ...runs.rows import (
    EndRow,
    EvaluationRow,
    Metrics,
    RoundRow,
    Row,
    SegmentRow,
    ServerEvaluationRow,
    Status,
)
from ...runs.server_config import RUN_FOLDER, model_size, server_run_config
from ...runs.writer import RunWriter, claim, default_folder
from ...support.logs import log
from ..network.description import described
from ..network.server_clock import OutOfTime
from ..wrapping import wrapped
from .timed_runs import ServerTiming, kind_of, take_result, timed, timed_old, timing_of

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]

_START = signature(Strategy.start).parameters

_STEP = "step"
"""In place of a message type: a "train" message that asks for no training."""

_always_recorded: list[Any] = []
"""The grid of ``flwr-gossip simulate``, while its app runs."""


@dataclass(slots=True)
class _Round:
    """The messages of one round: those of type "train" and those of type "evaluate".

    Attributes
    ----------
    asked : dict of str to set of int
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
    asked: dict[str, set[int]] = field(default_factory=dict)
    metrics: dict[str, dict[int, Metrics]] = field(default_factory=dict)
    seconds: dict[str, float] = field(default_factory=dict)
    failures: dict[int, str] = field(default_factory=dict)
    on_server: list[Row] = field(default_factory=list)


class ServerRunRecorder:
    """Converts the messages between a server and its nodes into the rows of a run folder.

    The rows have the positions of the Flower node ids in ``nodes``. ``weighted_by_key`` is the
    metric with a node's number of examples. A ``timing`` gives simulated times and traffic.
    ``in_old_run`` is True for a strategy of Flower's old API.
    """

    def __init__(
        self,
        writer: RunWriter,
        nodes: Iterable[int],
        weighted_by_key: str,
        timing: ServerTiming | None = None,
        in_old_run: bool = False,
    ) -> None:
        self.writer = writer
        self.lock = RLock()  # for sent and received: an old server calls them from several threads
        self._timing = timing
        self._in_old_run = in_old_run
        self._steps: set[str] = set()  # the ids of those in the current round
        self._nodes = {node_id: node for node, node_id in enumerate(nodes)}
        self._weighted_by_key = weighted_by_key
        self._began = time.monotonic()
        self._bytes = 0
        self._round = _Round()
        self._num_trained: list[int] = []  # for each round

    def sent(self, message: Message) -> None:
        """Record a message to a node. The first one of a round completes the round before."""
        kind = _STEP if is_protocol_step(message, self._in_old_run) else kind_of(message)
        if message.has_content() and kind in (MessageType.TRAIN, MessageType.EVALUATE, _STEP):
            node = self._nodes.get(message.metadata.dst_node_id, -1)
            number = self._number_of(message, kind, node)
            if number != self._round.number:
                self._complete_round()
                self._round = _Round(number)
                self._steps.clear()
            if kind == _STEP:
                self._steps.add(message.metadata.message_id)
            self._round.asked.setdefault(kind, set()).add(node)
        self._bytes += content_bytes(message.content) if message.has_content() else 0

    def received(self, reply: Message) -> None:
        """Record the reply of a node."""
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

    def evaluated(self, server_round: int, metrics: Metrics) -> None:
        """Record the server's evaluation."""
        row = ServerEvaluationRow(server_round, self._seconds(), metrics, self._simulated())
        self._round.on_server.append(row)

    def recorded(self, evaluate_fn: EvaluateFn) -> EvaluateFn:
        """Return ``evaluate_fn``, with a row for each of its results."""

        @wraps(evaluate_fn)
        def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
            metrics = evaluate_fn(server_round, arrays)
            if metrics is not None:
                self.evaluated(server_round, dict(metrics))
                self._complete_round()
            return metrics

        return evaluate

    def last_round(self) -> int:
        """Return the round of the final model. A run may end before its planned last round."""
        return self._round.number - self._is_cut_short()

    def _is_cut_short(self) -> bool:
        """Return True if the time ran out within the round, and not in the wait before the next."""
        timing = self._timing
        return bool(timing and timing.clock.is_out_of_time and timing.is_waiting)

    def _simulated(self) -> float | None:
        return self._timing.elapsed() if self._timing else None

    def end(self, error: str | None) -> None:
        """Write the rows of the last round, and end the run, which failed if there is an error."""
        if self._is_cut_short():
            self._round = _Round(self._round.number - 1)
        self._complete_round()
        if self._timing and self._timing.states:
            self.writer.write([self._timing.states.row(self._timing.seconds)])
            self._timing.states = None
        status: Status = "finished" if error is None else "failed"
        self.writer.end(
            EndRow(
                self._round.number,
                self._seconds(),
                status,
                error,
                simulated_seconds=self._simulated(),
            )
        )

    def _seconds(self) -> float:
        return round(time.monotonic() - self._began, 3)

    def _number_of(self, message: Message, kind: str, node: int) -> int:
        """Return the round of a message, which Flower's strategies write into the config."""
        if (self._in_old_run or is_old(message)) and message.metadata.group_id.isdecimal():
            return int(message.metadata.group_id)
        for config in message.content.config_records.values():
            if isinstance(told := config.get("server-round"), int):
                return told
        # A strategy of the user may not do so. Then a round ends when a node is to train again.
        asked = self._round.asked
        is_next = kind == MessageType.TRAIN and (
            not asked or MessageType.EVALUATE in asked or node in asked[MessageType.TRAIN]
        )
        return self._round.number + is_next

    def _complete_round(self) -> None:
        """Write the rows of the current round, unless that was done."""
        ended, self._round = self._round, _Round(self._round.number)
        if not ended.asked:
            self.writer.write(ended.on_server)
            return
        rows: list[Row] = []
        simulated = self._simulated()
        if trained := ended.asked.get(MessageType.TRAIN):
            metrics = ended.metrics.get(MessageType.TRAIN, {})
            seconds = ended.seconds.get(MessageType.TRAIN, self._seconds())
            merged = aggregate([*metrics.values()], self._weighted_by_key)
            rows.append(RoundRow(ended.number, seconds, merged, simulated))
            self._num_trained.append(len(trained))
        if metrics := ended.metrics.get(MessageType.EVALUATE, {}):
            seconds = ended.seconds[MessageType.EVALUATE]
            merged = aggregate([*metrics.values()], self._weighted_by_key, spread=True)
            nodes = dict(sorted(metrics.items()))
            rows.append(EvaluationRow(ended.number, seconds, merged, nodes, {}, simulated))
        segment = SegmentRow(
            first=ended.number,
            last=ended.number,
            seconds=max(ended.seconds.values(), default=self._seconds()),
            live=len(self._nodes),
            missing=dict(sorted(ended.failures.items())),
            bytes_through_server=self._timing.moved_bytes if self._timing else self._bytes,
            simulated_seconds=simulated,
        )
        self.writer.write([*rows, segment, *ended.on_server])
        # The server may ask more nodes in some rounds than in others.
        mean = round(sum(self._num_trained) / max(1, len(self._num_trained)))
        if mean != self.writer.config.num_slots:
            self.writer.configure(num_slots=mean)


@contextmanager
def _recording(
    grid: Any, strategy: Any, num_rounds: int, arrays: object = None, config: Any = None
) -> Iterator[ServerRunRecorder | None]:
    """Record the messages of the block in a new run folder, if they need one and have none yet."""
    timing = timing_of(grid)
    grid = timing.grid if timing else next(reversed(_always_recorded), None)
    # If there is a recorder, the start of a subclass has called that of its base class.
    needs_none = grid is None or grid._recorder or getattr(strategy, "records_itself", False)
    folder = None if needs_none else claim(default_folder(type(strategy).__name__))
    if folder is None:
        yield None
        return
    log(INFO, "The run's folder: %s", folder.path)
    about = server_run_config(
        strategy,
        from_record(arrays) if isinstance(arrays, ArrayRecord) else {},
        {**grid.run.override_config, **(config or {})},
        runtime="in-process",
        num_nodes=grid.num_nodes,
        num_rounds=num_rounds,
        network=grid.network and described(grid.network),
    )
    key = getattr(strategy, "weighted_by_key", "num-examples")
    if timing := timing_of(grid):
        timing.states = DeviceStates(grid.num_nodes, timing.network.online)
    in_old_run = not isinstance(strategy, Strategy)
    run = ServerRunRecorder(RunWriter(folder.path, about), grid._node_ids, key, timing, in_old_run)
    grid._recorder = run
    failure = None
    try:
        yield run
    except BaseException as error:
        failure = None if isinstance(error, OutOfTime) else one_line(error)
        raise
    finally:
        grid._recorder = None
        run.end(failure)
        folder.release()


@contextmanager
def recorded_starts(grid: Any) -> Iterator[None]:
    """Write a run folder for each run on this grid in the block, also without a network."""
    _always_recorded.append(grid)
    try:
        with wrapped_loops():
            yield
    finally:
        _always_recorded.pop()


@contextmanager
def wrapped_loops() -> Iterator[None]:
    """Wrap the loops of the old API, and ``start`` of each strategy class that exists by now."""
    wrappers: dict[str, Callable[..., Any]] = {
        "run_fl": _serve,
        "DefaultWorkflow": _work,
        "_handle_finished_future_after_fit": take_result,
    }
    with ExitStack() as stack:
        classes: list[type[Any]] = [Strategy]
        for one in classes:  # grows meanwhile
            classes += [sub for sub in one.__subclasses__() if sub not in classes]
            start = vars(one).get("start")
            if isfunction(start) and not getattr(one, "records_itself", False):
                stack.enter_context(wrapped(start, _start))
        for name, function in old_loops().items():
            stack.enter_context(wrapped(function, wrappers[name]))
        yield


def check_unrecorded(grid: Any, message: Message) -> None:
    """Tell the user if a message is not recorded because Flower's old loops have changed."""
    is_timed = timing_of(grid) is not None
    if not ((is_timed or _always_recorded) and is_old(message)):
        return
    if lost := lost_old_loop():
        feature = f"{'Timing' if is_timed else 'Recording'} a strategy of Flower's old API"
        warn_missing(lost, feature)  # Flower's threads only count an exception as a failure
        if is_timed:
            raise missing(lost, feature)


def _start(start: Callable[..., Any], strategy: Any, *args: Any, **kwargs: Any) -> Any:
    grid = next(filter(timing_of, (*args, *kwargs.values())), None)
    given = dict(zip([*_START][1:], args, strict=False)) | kwargs
    num_rounds = given.get("num_rounds", _START["num_rounds"].default)
    arrays, config = given.get("initial_arrays"), given.get("train_config")
    with _recording(grid, strategy, num_rounds, arrays, config) as run:
        if run and (evaluate_fn := given.get("evaluate_fn")):
            own = run.recorded(evaluate_fn)
            args = tuple(own if value is evaluate_fn else value for value in args)
            kwargs = {k: own if value is evaluate_fn else value for k, value in kwargs.items()}
        loop = partial(start, strategy, *args, **kwargs)
        if timing := timing_of(grid):
            key = getattr(strategy, "weighted_by_key", "num-examples")
            timeout = given.get("timeout", _START["timeout"].default) if _polls(start) else None
            with timing.pull_timeout(timeout):
                result = timed(timing, loop, Result, examples_key=key)
        else:
            result = loop()
        if run and isinstance(result, Result):
            vars(result)[RUN_FOLDER] = run.writer.folder
            run.writer.model(lambda: from_record(result.arrays), run.last_round())
        return result


def _polls(start: Callable[..., Any]) -> bool:
    """Return True for a loop of Flower that waits for replies itself, as it may from 1.43 on."""
    is_flowers = start.__module__ == Strategy.__module__
    return is_flowers and "send_and_receive" not in start.__code__.co_names


def _serve(run_fl: Callable[..., Any], server: Any, config: Any) -> Any:
    grid = (running_server() or [None])[-1]
    loop = partial(run_fl, server=server, config=config)
    strategy = server.strategy
    with _recording_old(grid, strategy, config.num_rounds, lambda: server.parameters.tensors):
        return timed_old(grid, strategy, server.client_manager(), loop, old.History)


def _work(call: Callable[..., None], workflow: Any, grid: Any, context: Any) -> None:
    loop = partial(call, workflow, grid, context)
    if not hasattr(context, "strategy"):  # Flower refuses it
        loop()
        return
    tensors = partial(workflow_tensors, context)
    with _recording_old(grid, context.strategy, context.config.num_rounds, tensors):
        timed_old(grid, context.strategy, context.client_manager, loop, Event)


@contextmanager
def _recording_old(
    grid: Any, strategy: Any, num_rounds: int, tensors: Callable[[], list[bytes]]
) -> Iterator[None]:
    """Write a run folder for the block, in which a strategy of the old API runs."""
    with _recording(grid, strategy, num_rounds) as run:
        if run is None:
            yield
            return
        evaluate = getattr_static(type(strategy), "evaluate")

        def recorded(self: Any, server_round: int, *args: Any, **kwargs: Any) -> Any:
            found = evaluate.__get__(self)(server_round, *args, **kwargs)
            if found is not None and self is strategy:  # and not one that it wraps
                run.evaluated(server_round, old_evaluation(found[0], found[1]))
            return found

        # In the class, since a strategy may copy or pickle itself.
        with patch.object(type(strategy), "evaluate", recorded):
            yield
        # A project may serialize its model in its own way, as those with XGBoost do.
        if all(tensor.startswith(np.lib.format.MAGIC_PREFIX) for tensor in tensors()):
            model = {str(place): np.load(BytesIO(one)) for place, one in enumerate(tensors())}
            run.writer.configure(**model_size(model))
            run.writer.model(lambda: model, run.last_round())
