"""Runs a project's strategy of Flower's Message API."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from inspect import Parameter, signature
from logging import WARNING
from math import inf
from typing import Any, NoReturn

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, FedProx, Result, Strategy

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import content_of, record_with
from flwr_gossip.server_free.flower_internals.polling import start_without_polling
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.loop.evaluating import EvaluateFn
from flwr_gossip.strategies.loop.start_arguments import OnRound, ShouldStop
from flwr_gossip.strategies.results import METRICS, GossipResult
from flwr_gossip.strategies.values.outcome import Change, MetricChange, merged

from .arrays.patches import Method
from .facade import Facade
from .flower_loop_run import FlowerLoopRun
from .strategy_grid import StrategyGrid, model_key
from .strategy_info import Setting, unwrapped

_TRAIN, _EVALUATE, _SERVER = METRICS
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
        strategy = unwrapped(self._strategy)
        if should_stop and _has_own_should_stop(strategy):
            kwargs, should_stop = {**kwargs, "should_stop": should_stop}, None
        given = start_arguments(strategy, args, kwargs)
        given.pop("should_stop", None)
        real, evaluate_fn = given.pop("grid"), given.get("evaluate_fn")
        has_network = getattr(real, "network", None) is not None
        setting = Setting(has_callbacks=bool(evaluate_fn or should_stop), has_network=has_network)
        driven = FlowerLoopRun(self._next_run(setting))
        traits = driven.strategy.strategy_info
        if "start" in traits.overridden and driven.strategy.settings.resume:
            raise PlanError(
                f"resume is given, but {traits.name} has a start of its own, which would begin "
                "with round 1. Leave resume out, or move that code to evaluate_fn or on_round."
            )
        start = dict(given, should_stop=should_stop, on_round=on_round)
        is_rehearsal = driven.strategy.settings.rehearsal
        if is_rehearsal and evaluate_fn and not takes_flowers_arguments(evaluate_fn):
            text = (
                "The rehearsal leaves out evaluate_fn, since only the start of %s knows its "
                "arguments. Its forecast lacks the time and the traffic of that evaluation."
            )
            log(WARNING, text, traits.name)
            start["evaluate_fn"] = None
        if isinstance(strategy, FedProx) and driven.strategy.trains_by_itself:
            mu = {"proximal-mu": strategy.proximal_mu}
            # Not a copy: the checkpoint has what the strategy changes in it.
            config = given.get("train_config")
            start["train_config"] = ConfigRecord() if config is None else config
            start["train_config"].update(mu)
        # A start without that argument may have a deadline of its own, of any length.
        timeout = given.get("timeout", 0.0 if has_network else None)
        grid = StrategyGrid(driven, real, inf if timeout is None else timeout)
        swaps: dict[int, object] = {id(real): grid}
        if evaluate_fn:
            swaps[id(evaluate_fn)] = _ServerEvaluation(driven, grid, evaluate_fn)
        methods: dict[tuple[type, str], Method] = {
            (Strategy, "start"): partial(_start, driven, grid),
            (FedAvg, "configure_train"): partial(_configure_drawn, driven, grid, False),
            (FedAvg, "configure_evaluate"): partial(_configure_drawn, driven, grid, True),
        }
        initial = given["initial_arrays"]
        with driven.guarded():
            content = content_of(initial) if isinstance(initial, ArrayRecord) else None
            driven.open(real, content, methods, **start)
            if not driven.is_open:
                return _without_rounds(driven)
            theirs = _call_with(swaps, strategy.start, args, kwargs)
            has_own = isinstance(theirs, Result) and "start" in traits.overridden and theirs.arrays
        result = driven.close(content_of(theirs.arrays) if has_own else None)
        if type(theirs) is not Result:
            return theirs
        if has_own:
            result.arrays = record_with(dict(theirs.arrays.items()))
        for name in METRICS:
            setattr(result, name, dict(getattr(theirs, name)))
        return result

    def _only_in_start(self, *_: Any, **__: Any) -> NoReturn:
        name, label = type(self._strategy).__name__, self._label
        raise PlanError(
            f"a loop or a wrapper calls a method of {label}({name}), and would then send all "
            f"models through the server. Put {label}(...) around the outermost strategy, and "
            "call its start; a subclass may have the loop in a start of its own."
        )

    configure_train = configure_evaluate = _only_in_start


def _earlier_metrics(outcome: Sequence[Change]) -> dict[str, dict[int, MetricRecord]]:
    """Return field of the result -> round -> the metrics that Flower's loop got in earlier runs.

    That loop begins with round 1, and passes through these without any code of the project.
    """
    saved = merged(MetricChange, outcome)
    left_out = set(saved.unaggregated)  # the checkpoint has the nodes' own means for these
    return {
        name: {round: one for round, one in by_round.items() if (name, round) not in left_out}
        for name, by_round in saved.by_field().items()
    }


def _without_rounds(driven: FlowerLoopRun) -> GossipResult:
    """Return the result of a rehearsal, or that of a checkpoint whose run was complete."""
    result = driven.close()
    if driven.arguments.resuming.state:
        for name, by_round in _earlier_metrics(driven.arguments.resuming.outcome).items():
            setattr(result, name, by_round)
    return result


def _has_own_should_stop(strategy: Strategy) -> bool:
    """Return whether a ``start`` of the project has that argument, and so calls it itself."""
    is_own = type(strategy).start is not Strategy.start
    return is_own and "should_stop" in signature(strategy.start).parameters


def takes_flowers_arguments(evaluate_fn: Any) -> bool:
    """Return whether a function can be called with a round and a model."""
    try:
        signature(evaluate_fn).bind(0, ArrayRecord())
    except TypeError:
        return False
    except ValueError:  # a builtin has no signature
        pass
    return True


def start_arguments(
    strategy: Strategy, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> dict[str, Any]:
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


def _handed(driven: FlowerLoopRun, arrays: ArrayRecord) -> ArrayRecord:
    """Return the model for the project's code, which the loop has given as ``arrays``."""
    return _with_content(arrays, driven.rounds.for_project(content_of(arrays)))


def _with_content(arrays: ArrayRecord, content: Any) -> ArrayRecord:
    return arrays if content is content_of(arrays) else record_with(content)


class _ServerEvaluation:
    """Calls an ``evaluate_fn`` when it is due, and records its metrics.

    A ``start`` of the project may give it any arguments, and count its rounds in any way. So the
    round is that of the latest training.
    """

    __slots__ = ("__wrapped__", "_driven", "_grid")

    def __init__(self, driven: FlowerLoopRun, grid: StrategyGrid, function: EvaluateFn) -> None:
        self._driven = driven
        self._grid = grid
        self.__wrapped__ = function

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        driven, round = self._driven, self._grid.latest_round
        if not driven.is_due(round, evaluating=True):
            return None
        metrics = self.__wrapped__(*args, **kwargs)
        if metrics is not None:
            driven.add_server_metrics(round, metrics)
        return metrics


def _call_with(
    swaps: Mapping[int, object],
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> Any:
    """Call a function with other values for the arguments whose ids are in ``swaps``."""
    return function(
        *(swaps.get(id(value), value) for value in args),
        **{name: swaps.get(id(value), value) for name, value in kwargs.items()},
    )


class _Ended(BaseException):
    """Leaves Flower's loop once the run is over. It is no error that the project could catch."""


@dataclass
class _ForFlowersLoop(Strategy):
    """Passes the calls of Flower's loop to the strategy, as far as they are due."""

    strategy: Strategy
    driven: FlowerLoopRun
    grid: StrategyGrid
    evaluate_fn: EvaluateFn | None
    result: Result = field(default_factory=Result)  # that of the loop, in case it is left early

    def __post_init__(self) -> None:
        self._saved_metrics = _earlier_metrics(self.driven.arguments.resuming.outcome)

    def configure_train(self, server_round: int, *args: Any) -> list[Message]:
        """Return the strategy's train messages."""
        driven, round = self.driven, self.grid.round_of(server_round)
        if not driven.is_due(round):
            if round > driven.run.state.plan.num_rounds:
                raise _Ended
            return []
        with self.grid.sampling(round):
            messages = self._configure(self.strategy.configure_train, server_round, *args)
        self.grid.expect(self.grid.round_of(server_round))  # the strategy may have trained
        if not messages:  # the round counts, although a loop that polls has nothing to push
            self.grid.send_and_receive([])
        return messages

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Return the next model and the strategy's metrics."""
        driven, round = self.driven, self.grid.round_of(server_round)
        if round <= driven.run.spec.resumed:
            return None, self._earlier(_TRAIN, round)
        if not driven.is_due(round):
            return None, None
        arrays, metrics = self.strategy.aggregate_train(server_round, replies)
        driven.rounds.check_metrics(metrics, evaluating=False)
        content = driven.rounds.aggregated(None if arrays is None else content_of(arrays))
        if content is not None:
            arrays = record_with(content) if arrays is None else _with_content(arrays, content)
            self.result.arrays = arrays
        round = self.grid.round_of(server_round)  # the strategy may have trained again
        if metrics is None:
            self._leave_out(_TRAIN, round)
        else:
            self.result.train_metrics_clientapp[server_round] = metrics
            driven.run.remember(MetricChange(train_metrics={round: metrics}))
        return arrays, metrics

    def configure_evaluate(self, server_round: int, *args: Any) -> list[Message]:
        """Return the strategy's evaluate messages."""
        if not self.driven.is_due(self.grid.round_of(server_round), evaluating=True):
            return []
        return self._configure(self.strategy.configure_evaluate, server_round, *args)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Return the strategy's metrics."""
        driven, round = self.driven, self.grid.round_of(server_round)
        is_due = driven.is_due(round, evaluating=True)
        if not is_due and round <= driven.run.spec.resumed:
            return self._earlier(_EVALUATE, round)
        metrics = self.strategy.aggregate_evaluate(server_round, replies) if is_due else None
        driven.rounds.check_metrics(metrics, evaluating=True)
        if metrics is None:
            self._leave_out(_EVALUATE, round)
        else:
            self.result.evaluate_metrics_clientapp[server_round] = metrics
            # The run folder has the nodes' own means.
            driven.run.remember(MetricChange(evaluate_metrics={round: metrics}))
        if self.evaluate_fn is None:
            driven.end_round(self.grid.round_of(server_round))
        return metrics

    def evaluate(self, server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        """Return the metrics of ``evaluate_fn``, which the loop calls last in each round."""
        if self.evaluate_fn is None:
            return None
        if 0 < self.driven.run.spec.resumed >= server_round:
            return self._earlier(_SERVER, server_round)
        metrics = self.evaluate_fn(server_round, _handed(self.driven, arrays))
        if metrics is not None:
            self.result.evaluate_metrics_serverapp[server_round] = metrics
        self.driven.end_round(self.grid.round_of(server_round))
        return metrics

    def summary(self) -> None:
        """Log the strategy's summary, after which the loop begins with its rounds."""
        self.strategy.summary()
        self.driven.skip_earlier_log()

    def _earlier(self, name: str, round: int) -> MetricRecord | None:
        """Return the metrics of a round before the checkpoint, by their field in the result."""
        metrics = self._saved_metrics[name].get(round)
        if metrics is not None:
            getattr(self.result, name)[round] = metrics
        return metrics

    def _leave_out(self, name: str, round: int) -> None:
        """Keep a resumed run from taking the nodes' own means for metrics of the strategy."""
        if round in getattr(self.driven.result, name):
            self.driven.run.remember(MetricChange(unaggregated=((name, round),)))

    def _configure(self, method: Any, round: int, arrays: ArrayRecord, *args: Any) -> list[Message]:
        driven = self.driven
        messages = list(method(round, _handed(driven, arrays), *args))
        if driven.run.spec.orders_models:
            return messages
        # Copies, since the strategy may keep its messages and read their arrays later.
        copies = [copy(message) for message in messages]
        models: dict[int, ArrayRecord] = {}
        for message in copies:
            key = model_key(message.content, driven.strategy.settings.arrayrecord_key)
            if key is not None:
                record: Any = message.content[key]
                if id(record) not in models:
                    models[id(record)] = record_with(driven.rounds.for_loop(content_of(record)))
                message.content = RecordDict({**message.content, key: models[id(record)]})
        return copies


def _start(
    driven: FlowerLoopRun,
    grid: StrategyGrid,
    original: Method,
    strategy: Strategy,
    /,
    *args: Any,
    **kwargs: Any,
) -> Result:
    """Run Flower's own loop for the strategy."""
    given = dict(zip(_START, args, strict=False)) | kwargs
    if driven.run.checkpointer.is_saving:  # Flower's loop would make records that it does not have
        ours = {
            "train_config": driven.arguments.train,
            "evaluate_config": driven.arguments.evaluate,
        }
        given |= {name: one for name, one in ours.items() if given.get(name) is None}
    grid.begin_loop()
    num_rounds = given.get("num_rounds", signature(original).parameters["num_rounds"].default)
    driven.reach(grid.round_of(num_rounds))
    named = type(driven.strategy.strategy_info.name, (_ForFlowersLoop,), {"records_itself": True})
    loop = named(strategy, driven, grid, given.get("evaluate_fn"))  # Flower logs that name
    if loop.evaluate_fn:
        given["evaluate_fn"] = loop.evaluate
    with suppress(_Ended):
        return start_without_polling(original, loop, **given)  # type: ignore[no-any-return]
    return loop.result  # type: ignore[no-any-return]


def _configure_drawn(
    driven: FlowerLoopRun,
    own_grid: StrategyGrid,
    evaluating: bool,
    original: Method,
    strategy: FedAvg,
    server_round: int,
    arrays: ArrayRecord,
    config: ConfigRecord,
    grid: Any,
) -> Iterable[Message]:
    """Return Flower's messages; for other nodes, if a seed draws from all of them."""
    messages = list(original(strategy, server_round, arrays, config, grid))
    is_flowers = "_construct_messages" not in driven.strategy.strategy_info.overridden
    if not (messages and grid is own_grid and is_flowers):
        return messages
    node_ids = driven.drawn(own_grid.round_of(server_round), len(messages), evaluating)
    if node_ids is None:
        return messages
    first = messages[0]
    return [Message(first.content, node_id, first.metadata.message_type) for node_id in node_ids]
