"""``serverless`` for strategies of Flower's Message API."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import copy
from dataclasses import dataclass
from inspect import Parameter, signature
from typing import Any

from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Error,
    Message,
    MessageType,
    MetricRecord,
    RecordDict,
)
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedProx, Result, Strategy

from ...server_free.errors import PlanError
from ...server_free.flower_internals import ErrorCode, content_of, metrics_of, record_with
from ..loop.evaluating import EvaluateFn
from ..loop.start_arguments import OnRound, ShouldStop
from ..results import METRICS
from .driven_run import DrivenRun
from .facade import Facade
from .handed_arrays import Deferred
from .polling import PolledGrid

_START = [*signature(Strategy.start).parameters][1:]
_FIRST_ARGUMENTS: tuple[Callable[[object], bool], ...] = (
    lambda grid: hasattr(grid, "get_node_ids"),
    lambda arrays: isinstance(arrays, ArrayRecord),
    lambda rounds: type(rounds) is int,
)


class MessageApiStrategy(Facade):
    """The result of ``serverless`` for a strategy that has ``start``."""

    def start(
        self,
        *args: Any,
        should_stop: ShouldStop | None = None,
        on_round: OnRound | None = None,
        **kwargs: Any,
    ) -> Any:
        """Train as the strategy's own ``start`` would, which gets the same arguments.

        ``should_stop`` and ``on_round`` are as in :meth:`.Gossip.start`. Returns a
        :class:`.GossipResult` with the metrics that the strategy has aggregated.
        """
        strategy, rounds = self._strategy, DrivenRun(self._next_run())
        traits = rounds.strategy.traits
        given = _arguments(strategy, args, kwargs)
        if "start" in traits.overridden and rounds.strategy.settings.resume:
            raise PlanError(
                f"resume is given, but {traits.name} has a start of its own, which would begin "
                "with round 1. Leave resume out, or move that code to evaluate_fn or on_round."
            )
        start = dict(given, should_stop=should_stop, on_round=on_round)
        if isinstance(strategy, FedProx):  # for a rehearsal and for training alone
            mu = {"proximal-mu": strategy.proximal_mu}
            start["train_config"] = ConfigRecord({**(given.get("train_config") or {}), **mu})
        run = _Run(rounds, start.pop("grid"), given.get("evaluate_fn"))
        swaps = {id(run.grid): run} | (
            {id(run.evaluate_fn): run.evaluate} if run.evaluate_fn else {}
        )
        with rounds.guarded():
            rounds.open(run.grid, _stand_in(run), **start)
            if not rounds.is_open:
                return rounds.close()
            theirs = strategy.start(
                *(swaps.get(id(value), value) for value in args),
                **{name: swaps.get(id(value), value) for name, value in kwargs.items()},
            )
            if isinstance(theirs, Result) and theirs.arrays:
                rounds.models.check_mean(content_of(theirs.arrays))
        result = rounds.close()
        if type(theirs) is not Result:
            return theirs
        resumed = rounds.run.spec.resumed
        for name in METRICS:
            earlier = {
                t: one for t, one in getattr(result, name).items() if resumed and t <= resumed
            }
            setattr(result, name, earlier | getattr(theirs, name))
        return result


def _arguments(strategy: Strategy, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return those arguments of the strategy's ``start`` that Flower's has too, by its names.

    The first three may have other names, if they have the place and the type of Flower's.
    """
    own = signature(strategy.start)
    own.bind(*args, **kwargs)
    named = [n for n, one in own.parameters.items() if one.kind is Parameter.POSITIONAL_OR_KEYWORD]
    given = {n: one.default for n, one in own.parameters.items() if one.default is not one.empty}
    given |= dict(zip([*named, *_START[len(named) :]], args, strict=False)) | kwargs
    for name, theirs, fits in zip(_START, named, _FIRST_ARGUMENTS, strict=False):
        if name not in given and theirs not in _START and fits(given.get(theirs)):
            given[name] = given[theirs]
    if missing := [name for name in _START[:2] if name not in given]:
        raise PlanError(
            f"{type(strategy).__name__}.start has no argument {missing[0]!r}; give its arguments "
            f"the names that Flower's start has: {', '.join(_START)}."
        )
    return {name: given[name] for name in _START if name in given}


@dataclass
class _Run:
    """The grid that the strategy gets. Its train and evaluate messages drive the ``rounds``."""

    rounds: DrivenRun
    grid: Grid
    evaluate_fn: EvaluateFn | None
    round: int = 0  # that of the next train messages, if Flower's loop has said so

    def __getattr__(self, name: str) -> Any:
        return getattr(self.grid, name)

    def begin_round(self, round: int) -> bool:
        """Note that Flower's loop begins a round, and return whether the strategy is to run."""
        self.round = round
        return self.rounds.has(round)

    def get_node_ids(self) -> list[int]:
        """Return the nodes of the run, also absent ones: Flower would wait for them forever."""
        return self.rounds.node_ids()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages that are no part of a round."""
        messages = list(messages)
        if any(map(_kind, messages)):
            self.rounds.models.stop("sends models with push_messages")
        return self.grid.push_messages(messages)

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Train or evaluate, and return the replies; other messages go to the nodes as they are."""
        messages, rounds, models = list(messages), self.rounds, self.rounds.models
        kinds = {message.metadata.message_type for message in messages}
        if messages and not any(map(_kind, messages)):
            return self.grid.send_and_receive(messages, timeout=timeout)
        if len(kinds) > 1 or not kinds <= {MessageType.TRAIN, MessageType.EVALUATE}:
            models.stop(f"sends messages of the types {sorted(kinds)}")
        trains = MessageType.TRAIN in kinds or self.round > models.round
        round = max(self.round, models.round + 1) if trains else models.round
        self.round = 0
        rounds.check_count(round)
        if not (messages or trains) or not rounds.has(round, evaluating=not trains):
            return []
        key = rounds.strategy.settings.arrayrecord_key
        for record in {id(r): r for m in messages for r in [m.content.get(key)]}.values():
            rounds.check_mean(content_of(record) if isinstance(record, ArrayRecord) else None)
        written = {message.metadata.dst_node_id: message.content for message in messages}
        replies = (rounds.train if trains else rounds.evaluate)(round, written)
        return [self._reply(node_id, reply, trains) for node_id, reply in replies.items()]

    def evaluate(self, round: int, arrays: ArrayRecord) -> MetricRecord | None:
        """Call ``evaluate_fn``, and record its metrics."""
        if self.evaluate_fn is None or not self.rounds.has(round, evaluating=True):
            return None
        metrics = self.evaluate_fn(round, self.handed(arrays))
        if metrics is not None:
            self.rounds.add_server_metrics(round, metrics)
        if "start" not in self.rounds.strategy.traits.overridden:  # Flower's loop calls this last
            self.rounds.end_round(round)
        return metrics

    def handed(self, arrays: ArrayRecord) -> ArrayRecord:
        """Return the mean model for the project's code, which the loop has given as ``arrays``."""
        self.rounds.check_mean(content_of(arrays))
        return record_with(self.rounds.models.mean())

    def for_flower(self, arrays: Any) -> Any:
        """Return ``arrays`` without a reference that would count as the project's."""
        content = content_of(arrays) if isinstance(arrays, ArrayRecord) else None
        if isinstance(content, Deferred) and content.is_mean and not content.is_loaded:
            return record_with(self.rounds.models.mean(for_flower=True))
        return arrays

    def _reply(self, node_id: int, reply: RecordDict | str, trains: bool) -> Message:
        asked = Message(
            RecordDict(), node_id, MessageType.TRAIN if trains else MessageType.EVALUATE
        )
        if isinstance(reply, str):
            return Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reply), reply_to=asked)
        if trains:
            settings = self.rounds.strategy.settings
            sealed = self.rounds.models.sealed(metrics_of(reply).get(settings.weighted_by_key))
            reply[settings.arrayrecord_key] = record_with(sealed)
        return Message(reply, reply_to=asked)


def _kind(message: Message) -> bool:
    """Return whether the message asks for a training or an evaluation."""
    return message.metadata.message_type.split(".")[0] in (MessageType.TRAIN, MessageType.EVALUATE)


@dataclass
class _ForFlowersLoop(Strategy):
    """Passes the calls of Flower's loop to the strategy, and checks what comes back."""

    strategy: Strategy
    run: _Run

    def configure_train(self, server_round: int, *args: Any) -> list[Message]:
        """Return the strategy's train messages."""
        if not self.run.begin_round(server_round):
            return []
        return self._configure(self.strategy.configure_train, server_round, *args)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Return the mean model and the strategy's metrics."""
        if not self.run.rounds.has(server_round):
            return None, None
        replies = list(replies)
        has_trained = any(not reply.has_error() for reply in replies)
        arrays, metrics = self.strategy.aggregate_train(server_round, replies)
        if has_trained or arrays is not None:
            self.run.rounds.models.check_mean(None if arrays is None else content_of(arrays))
        return record_with(self.run.rounds.models.mean(for_flower=True)), metrics

    def configure_evaluate(self, server_round: int, *args: Any) -> list[Message]:
        """Return the strategy's evaluate messages."""
        if not self.run.rounds.has(server_round, evaluating=True):
            return []
        return self._configure(self.strategy.configure_evaluate, server_round, *args)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Return the strategy's metrics."""
        is_due = self.run.rounds.has(server_round, evaluating=True)
        metrics = self.strategy.aggregate_evaluate(server_round, replies) if is_due else None
        if self.run.evaluate_fn is None:
            self.run.rounds.end_round(server_round)
        return metrics

    def summary(self) -> None:
        """Log the strategy's summary."""
        self.strategy.summary()

    def _configure(self, method: Any, round: int, arrays: ArrayRecord, *args: Any) -> list[Message]:
        run = self.run
        # Copies, since the strategy may keep its messages and read their arrays later.
        messages = [copy(message) for message in method(round, run.handed(arrays), *args)]
        key = run.rounds.strategy.settings.arrayrecord_key
        for message in messages:
            if key in message.content:
                own = {key: run.for_flower(message.content[key])}
                message.content = RecordDict({**message.content, **own})
        return messages


def _stand_in(run: _Run) -> type[Any]:
    """Return the class that ``super()`` finds in place of Flower's during the run."""
    rounds, traits = run.rounds, run.rounds.strategy.traits
    named = type(traits.name, (_ForFlowersLoop,), {"records_itself": True})  # for Flower's log

    def start(self: Any, *args: Any, **kwargs: Any) -> Result:
        given = dict(zip(_START, args, strict=False)) | kwargs
        if (own := given.get("evaluate_fn")) not in (None, run.evaluate):  # from a subclass
            given["evaluate_fn"] = lambda round, arrays: own(round, run.handed(arrays))
        given["grid"] = PolledGrid(given["grid"])
        return Strategy.start(named(self, run), **given)

    def configure_train(self: Any, server_round: int, *args: Any, **kwargs: Any) -> list[Message]:
        drawn = list(traits.averaging.configure_train(self, server_round, *args, **kwargs))
        node_ids = rounds.sampled(server_round, [one.metadata.dst_node_id for one in drawn])
        if not rounds.run.state.plan.has_idle_nodes:
            return drawn
        return [Message(drawn[0].content, node_id, MessageType.TRAIN) for node_id in node_ids]

    def aggregate_train(self: Any, server_round: int, replies: Iterable[Message]) -> Any:
        replies, key = [copy(reply) for reply in replies], self.arrayrecord_key
        found = []
        for reply in (one for one in replies if not one.has_error()):
            arrays = reply.content.get(key)
            content = content_of(arrays) if isinstance(arrays, ArrayRecord) else None
            found.append((content, metrics_of(reply.content).get(self.weighted_by_key)))
            reply.content = RecordDict({**reply.content, key: ArrayRecord()})
        rounds.models.check_replies(found)
        _, metrics = traits.averaging.aggregate_train(self, server_round, replies)
        return (record_with(rounds.models.mean()) if found else None), metrics

    def _check_and_log_replies(
        self: Any, replies: Iterable[Message], is_train: bool, validate: bool = True
    ) -> Any:
        # Validation would read the nodes' arrays. aggregate_train validates copies without them.
        replies = list(replies)
        records = [r for m in replies if m.has_content() for r in m.content.array_records.values()]
        validate = validate and not any(isinstance(content_of(r), Deferred) for r in records)
        return traits.averaging._check_and_log_replies(self, replies, is_train, validate)

    own = (start, configure_train, aggregate_train, _check_and_log_replies)
    methods = {one.__name__: one for one in own}
    return type(traits.base.__name__, (traits.base,), methods | rounds.models.optimizer_state())
