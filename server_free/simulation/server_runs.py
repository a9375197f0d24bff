"""Run folders of strategies with a server, such as Flower's FedAvg.

The strategies of this package write a run folder themselves. For all others, ``flwr-gossip
simulate`` does so: :func:`recorded_starts` notices when a strategy starts and ends, and a
:class:`RecordingGrid` sees every message in between.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import wraps
from inspect import signature
from logging import INFO
from typing import Any

from flwr.app import ArrayRecord, Message, MessageType, MetricRecord
from flwr.serverapp.strategy import Result, Strategy

from ..aggregation import aggregate
from ..errors import one_line
from ..flower_internals import content_bytes, from_record, metrics_of
from ..logs import log
from ..runs.reader import RunConfig
from ..runs.rows import (
    EndRow,
    EvaluationRow,
    Metrics,
    RoundRow,
    Row,
    SegmentRow,
    ServerEvaluationRow,
    Status,
)
from ..runs.writer import RunWriter, claim, default_folder, now, recorded_settings
from ..versions import plugin_version
from .in_process import InProcessGrid

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]

_START = signature(Strategy.start).parameters

RUN_FOLDER = "_run_folder"
"""Attribute of a ``Result`` that was recorded: the path of its run folder."""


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
    """

    number: int = 0
    asked: dict[str, set[int]] = field(default_factory=dict)
    metrics: dict[str, dict[int, Metrics]] = field(default_factory=dict)
    seconds: dict[str, float] = field(default_factory=dict)
    failures: dict[int, str] = field(default_factory=dict)


class ServerRunRecorder:
    """Converts the messages between a server and its nodes into the rows of a run folder.

    The rows have the positions of the Flower node ids in ``nodes``. ``weighted_by_key`` is the
    metric with a node's number of examples.
    """

    def __init__(self, writer: RunWriter, nodes: Iterable[int], weighted_by_key: str) -> None:
        self.writer = writer
        self._nodes = {node_id: node for node, node_id in enumerate(nodes)}
        self._weighted_by_key = weighted_by_key
        self._began = time.monotonic()
        self._bytes = 0
        self._round = _Round()
        self._num_trained: list[int] = []  # for each round

    def sent(self, message: Message) -> None:
        """Record a message to a node. The first one of a round completes the round before."""
        kind = _kind(message)
        if message.has_content() and kind in (MessageType.TRAIN, MessageType.EVALUATE):
            node = self._nodes.get(message.metadata.dst_node_id, -1)
            number = self._number_of(message, kind, node)
            if number != self._round.number:
                self._complete_round()
                self._round = _Round(number)
            self._round.asked.setdefault(kind, set()).add(node)
        self._bytes += content_bytes(message.content) if message.has_content() else 0

    def received(self, reply: Message) -> None:
        """Record the reply of a node."""
        kind, node = _kind(reply), self._nodes.get(reply.metadata.src_node_id, -1)
        self._round.seconds[kind] = self._seconds()
        if reply.has_error():
            self._round.failures.setdefault(node, reply.error.reason or "no reason given")
            return
        self._bytes += content_bytes(reply.content)
        self._round.metrics.setdefault(kind, {})[node] = metrics_of(reply.content)

    def recorded(self, evaluate_fn: EvaluateFn) -> EvaluateFn:
        """Return ``evaluate_fn``, with a row for each of its results."""

        @wraps(evaluate_fn)
        def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
            metrics = evaluate_fn(server_round, arrays)
            if metrics is not None:
                self._complete_round()
                row = ServerEvaluationRow(server_round, self._seconds(), dict(metrics))
                self.writer.write([row])
            return metrics

        return evaluate

    def end(self, error: str | None) -> None:
        """Write the rows of the last round, and end the run, which failed if there is an error."""
        self._complete_round()
        status: Status = "finished" if error is None else "failed"
        self.writer.end(EndRow(self._round.number, self._seconds(), status, error))

    def _seconds(self) -> float:
        return round(time.monotonic() - self._began, 3)

    def _number_of(self, message: Message, kind: str, node: int) -> int:
        """Return the round of a message, which Flower's strategies write into the config."""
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
            return
        rows: list[Row] = []
        if trained := ended.asked.get(MessageType.TRAIN):
            metrics = ended.metrics.get(MessageType.TRAIN, {})
            seconds = ended.seconds.get(MessageType.TRAIN, self._seconds())
            merged = aggregate([*metrics.values()], self._weighted_by_key)
            rows.append(RoundRow(ended.number, seconds, merged))
            self._num_trained.append(len(trained))
        if metrics := ended.metrics.get(MessageType.EVALUATE, {}):
            seconds = ended.seconds[MessageType.EVALUATE]
            merged = aggregate([*metrics.values()], self._weighted_by_key, spread=True)
            rows.append(EvaluationRow(ended.number, seconds, merged, dict(sorted(metrics.items()))))
        segment = SegmentRow(
            first=ended.number,
            last=ended.number,
            seconds=max(ended.seconds.values(), default=self._seconds()),
            live=len(self._nodes),
            missing=dict(sorted(ended.failures.items())),
            bytes_through_server=self._bytes,
        )
        self.writer.write([*rows, segment])
        # The server may ask more nodes in some rounds than in others.
        mean = round(sum(self._num_trained) / max(1, len(self._num_trained)))
        if mean != self.writer.config.num_slots:
            self.writer.configure(num_slots=mean)


def _kind(message: Message) -> str:
    """Return "train" also for the message type "train.my_function"."""
    return message.metadata.message_type.split(".")[0]


class RecordingGrid(InProcessGrid):
    """An in-process grid that shows all messages to its ``recorder``, if there is one."""

    recorder: ServerRunRecorder | None = None

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Hand the messages to the clients."""
        messages = list(messages)
        if self.recorder:
            for message in messages:
                self.recorder.sent(message)
        return super().push_messages(messages)

    def pull_messages(self, *args: Any, **kwargs: Any) -> Iterable[Message]:
        """Return the replies that are ready; each is returned only once."""
        replies = list(super().pull_messages(*args, **kwargs))
        if self.recorder:
            for reply in replies:
                self.recorder.received(reply)
        return replies


@contextmanager
def recorded_starts(grid: RecordingGrid) -> Iterator[None]:
    """Write a run folder for each call of a strategy's ``start`` until the end of the block.

    Flower has no hook for this, so ``start`` is replaced in each class that defines it: strategies
    of users may have a ``start`` of their own. Those of this package write their folder themselves.
    """
    classes: list[type[Any]] = [Strategy]
    for one in classes:  # grows meanwhile
        classes += [sub for sub in one.__subclasses__() if sub not in classes]
    with ExitStack() as stack:
        for one in classes:
            if "start" in vars(one) and not getattr(one, "records_itself", False):
                stack.callback(setattr, one, "start", one.start)
                one.start = _recorded(one.start, grid)
        yield


def server_run_config(
    strategy: Strategy | str, arrays: object, settings: Mapping[str, Any], **known: Any
) -> RunConfig:
    """Return the description of a run with a server; numbers that are not ``known`` are 0.

    If ``arrays`` is no ``ArrayRecord``, the size of the model is unknown. The ``settings`` are the
    app's run config and the train config, and ``known`` are other fields of :class:`RunConfig`.
    """
    name, options = strategy, dict[str, Any]()
    if not isinstance(strategy, str):
        name, options = type(strategy).__name__, recorded_settings(vars(strategy))
    bases = (one.__name__ for one in type(strategy).__mro__ if one.__module__.startswith("flwr."))
    plain = {k: v for k, v in options.items() if isinstance(v, bool | int | float | str)}
    model = from_record(arrays) if isinstance(arrays, ArrayRecord) else {}
    config = RunConfig(
        version=plugin_version(),
        training="",
        flower_run=None,
        runtime="unknown",
        strategy={"name": name, "base": next(bases, name), "description": name, "settings": plain},
        num_nodes=0,
        num_slots=0,
        num_rounds=0,
        plan_json="",
        nodes=(),
        parameters=sum(array.size for array in model.values()),
        model_bytes=sum(array.nbytes for array in model.values()),
        started=now(),
        hyperparameters=recorded_settings(settings),
    )
    return replace(config, **known)


def _recorded(start: Callable[..., Result], grid: RecordingGrid) -> Callable[..., Result]:
    """Return a strategy's ``start`` that also writes a run folder."""

    @wraps(start)
    def recorded(strategy: Strategy, *args: Any, **kwargs: Any) -> Result:
        # If there is a recorder, the start of a subclass has called this one.
        is_recorded = grid.recorder or getattr(strategy, "records_itself", False)
        folder = None if is_recorded else claim(default_folder(type(strategy).__name__))
        if folder is None:
            return start(strategy, *args, **kwargs)
        log(INFO, "The run's folder: %s", folder.path)
        given = dict(zip([*_START][1:], args, strict=False)) | kwargs
        config = server_run_config(
            strategy,
            given.get("initial_arrays"),
            {**grid.run.override_config, **(given.get("train_config") or {})},
            runtime="in-process",
            num_nodes=grid.num_nodes,
            num_rounds=given.get("num_rounds", _START["num_rounds"].default),
        )
        writer = RunWriter(folder.path, config)
        key = getattr(strategy, "weighted_by_key", "num-examples")
        grid.recorder = run = ServerRunRecorder(writer, grid.get_node_ids(), key)
        if evaluate_fn := given.get("evaluate_fn"):
            own = run.recorded(evaluate_fn)
            args = tuple(own if value is evaluate_fn else value for value in args)
            kwargs = {k: own if value is evaluate_fn else value for k, value in kwargs.items()}
        failure = None
        try:
            result = start(strategy, *args, **kwargs)
            if isinstance(result, Result):
                vars(result)[RUN_FOLDER] = folder.path
                writer.model(lambda: from_record(result.arrays), config.num_rounds)
            return result
        except BaseException as error:
            failure = one_line(error)
            raise
        finally:
            grid.recorder = None
            run.end(failure)
            folder.release()

    return recorded
