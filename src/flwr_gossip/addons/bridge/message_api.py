"""The adapter that runs a project's strategy of Flower's Message API on decentralized rounds.

At the ServerApp, :meth:`MessageApiStrategy.start` opens a :class:`.FlowerLoopRun`, and calls the
strategy's own ``start`` with a :class:`.StrategyGrid`, which turns train and evaluate messages into
rounds. Meanwhile Flower's loop and FedAvg's sampling are patched for this strategy object, to skip
calls that are not *due* (as after a resume) and to let a plan or seed pick the nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from inspect import Parameter, signature
from math import inf
from typing import Any, NoReturn

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, FedProx, Result, Strategy

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import content_of, record_with
from flwr_gossip.server_free.flower_internals.polling import known_timeout, start_without_polling
from flwr_gossip.strategies.control.stopping import Interrupted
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
_INTERRUPTED: Any = object()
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
        """Call the strategy's ``start`` with these arguments, and train on decentralized rounds.

        ``should_stop`` and ``on_round`` are as in :meth:`.Gossip.start`. Returns a
        :class:`.GossipResult` with the metrics that the strategy has aggregated.
        """
        strategy = unwrapped(self._strategy)
        if should_stop and _has_own_should_stop(strategy):
            kwargs, should_stop = {**kwargs, "should_stop": should_stop}, None
        arguments = start_arguments(strategy, args, kwargs)
        arguments.pop("should_stop", None)
        real_grid, evaluate_fn = arguments.pop("grid"), arguments.get("evaluate_fn")
        has_network = getattr(real_grid, "network", None) is not None
        setting = Setting(
            has_callbacks=bool(evaluate_fn or should_stop),
            has_on_round=bool(on_round),
            has_network=has_network,
        )
        flower_run = FlowerLoopRun(self._new_run(setting))
        info = flower_run.strategy.strategy_info
        if "start" in info.overridden and flower_run.strategy.settings.resume:
            raise PlanError(
                f"resume is given, but {info.name} has a start of its own, which would begin "
                "with round 1. Leave resume out, or move that code to evaluate_fn or on_round."
            )
        run_arguments = dict(arguments, should_stop=should_stop, on_round=on_round)
        if isinstance(strategy, FedProx) and flower_run.strategy.trains_by_itself:
            mu = {"proximal-mu": strategy.proximal_mu}
            # Do not copy the config: the checkpoint must see the strategy's changes to it.
            config = arguments.get("train_config")
            run_arguments["train_config"] = ConfigRecord() if config is None else config
            run_arguments["train_config"].update(mu)
        timeout = known_timeout(arguments) if has_network else arguments.get("timeout")
        grid = StrategyGrid(flower_run, real_grid, inf if timeout is None else timeout)
        swaps: dict[int, object] = {id(real_grid): grid}
        if evaluate_fn:
            swaps[id(evaluate_fn)] = _ServerEvaluation(flower_run, grid, evaluate_fn)
        methods: dict[tuple[type, str], Method] = {
            (Strategy, "start"): partial(_start, flower_run, grid),
            (FedAvg, "configure_train"): partial(_configure_drawn, flower_run, grid, False),
            (FedAvg, "configure_evaluate"): partial(_configure_drawn, flower_run, grid, True),
        }
        initial = arguments["initial_arrays"]
        with flower_run.guarded():
            content = content_of(initial) if isinstance(initial, ArrayRecord) else None
            flower_run.open(real_grid, content, methods, **run_arguments)
            if not flower_run.is_open:
                return _close_without_rounds(flower_run)
            start = partial(_call_with, swaps, strategy.start, args, kwargs)
            returned = flower_run.unless_interrupted(start, _INTERRUPTED)
            has_custom_model = (
                isinstance(returned, Result) and "start" in info.overridden and returned.arrays
            )
        result = flower_run.close(content_of(returned.arrays) if has_custom_model else None)
        if returned is _INTERRUPTED:
            return result
        if type(returned) is not Result:
            return returned
        if has_custom_model:
            result.arrays = record_with(dict(returned.arrays.items()))
        for name in METRICS:
            setattr(result, name, dict(getattr(returned, name)))
        return result

    def _only_in_start(self, *_: Any, **__: Any) -> NoReturn:
        name, label = type(self._strategy).__name__, self._label
        raise PlanError(
            f"a loop or a wrapper calls a method of {label}({name}), and would then send all "
            f"models through the server. Put {label}(...) around the outermost strategy, and "
            "call its start; a subclass may have the loop in a start of its own."
        )

    configure_train = configure_evaluate = _only_in_start


def _checkpoint_metrics(outcome: Sequence[Change]) -> dict[str, dict[int, MetricRecord]]:
    """Return the checkpointed metrics of Flower's loop, by result field and round.

    A resumed loop begins with round 1, and replays these metrics without running project code.
    """
    saved = merged(MetricChange, outcome)
    skipped = set(saved.unaggregated)  # for these, the checkpoint has only the nodes' means
    return {
        name: {round: record for round, record in by_round.items() if (name, round) not in skipped}
        for name, by_round in saved.by_field().items()
    }


def _close_without_rounds(flower_run: FlowerLoopRun) -> GossipResult:
    """Return the result of a resumed run that was already complete."""
    result = flower_run.close()
    if flower_run.arguments.resuming.state:
        for name, by_round in _checkpoint_metrics(flower_run.arguments.resuming.outcome).items():
            setattr(result, name, by_round)
    return result


def _has_own_should_stop(strategy: Strategy) -> bool:
    """Return whether a custom ``start`` takes ``should_stop``, and so calls it itself."""
    is_custom = type(strategy).start is not Strategy.start
    return is_custom and "should_stop" in signature(strategy.start).parameters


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
    """Return the arguments of the strategy's ``start`` that Flower's also has, by Flower's names.

    The first three may have other names, if their position and type match Flower's.
    """
    declared = signature(strategy.start)
    declared.bind(*args, **kwargs)
    positional = [
        n for n, p in declared.parameters.items() if p.kind is Parameter.POSITIONAL_OR_KEYWORD
    ]
    arguments = {n: p.default for n, p in declared.parameters.items() if p.default is not p.empty}
    arguments |= dict(zip([*positional, *_START[len(positional) :]], args, strict=False)) | kwargs
    for name, alias, fits in zip(_START, positional, _FIRST_ARGUMENTS, strict=False):
        if name not in arguments and alias not in _START and fits(arguments.get(alias)):
            arguments[name] = arguments[alias]
    if missing := [name for name in _START[:2] if name not in arguments]:
        raise PlanError(
            f"{type(strategy).__name__}.start has no argument {missing[0]!r}; give its arguments "
            f"the names that Flower's start has: {', '.join(_START)}."
        )
    return {name: arguments[name] for name in _START if name in arguments}


def _for_project(flower_run: FlowerLoopRun, arrays: ArrayRecord) -> ArrayRecord:
    """Return the loop's model ``arrays`` in the form that the project's code gets."""
    return _with_content(arrays, flower_run.rounds.for_project(content_of(arrays)))


def _with_content(arrays: ArrayRecord, content: Any) -> ArrayRecord:
    return arrays if content is content_of(arrays) else record_with(content)


class _ServerEvaluation:
    """Calls an ``evaluate_fn`` when it is due, and records its metrics.

    A custom ``start`` may pass it any arguments, and count rounds in any way, so the metrics are
    recorded under the round of the latest training.
    """

    __slots__ = ("__wrapped__", "_flower_run", "_grid")

    def __init__(self, flower_run: FlowerLoopRun, grid: StrategyGrid, function: EvaluateFn) -> None:
        self._flower_run = flower_run
        self._grid = grid
        self.__wrapped__ = function

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        flower_run, round = self._flower_run, self._grid.latest_round
        if not flower_run.is_due(round, evaluating=True):
            return None
        metrics = self.__wrapped__(*args, **kwargs)
        if metrics is not None:
            flower_run.add_server_metrics(round, metrics)
        return metrics


def _call_with(
    swaps: Mapping[int, object],
    function: Callable[..., Any],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
) -> Any:
    """Call ``function``, replacing each argument whose ``id()`` is a key of ``swaps``."""
    return function(
        *(swaps.get(id(value), value) for value in args),
        **{name: swaps.get(id(value), value) for name, value in kwargs.items()},
    )


@dataclass
class _ForFlowersLoop(Strategy):
    """Forwards the calls of Flower's loop to the strategy if they are due."""

    strategy: Strategy
    flower_run: FlowerLoopRun
    grid: StrategyGrid
    evaluate_fn: EvaluateFn | None
    result: Result = field(default_factory=Result)  # mirrors the loop's, for an early exit

    def __post_init__(self) -> None:
        self._saved_metrics = _checkpoint_metrics(self.flower_run.arguments.resuming.outcome)

    def configure_train(self, server_round: int, *args: Any) -> list[Message]:
        """Return the strategy's train messages."""
        flower_run, round = self.flower_run, self.grid.round_of(server_round)
        if not flower_run.is_due(round):
            if round > flower_run.run.state.plan.num_rounds:
                raise Interrupted
            return []
        with self.grid.sampling(round):
            messages = self._configure(self.strategy.configure_train, server_round, *args)
        self.grid.expect(self.grid.round_of(server_round))  # the strategy may have trained
        if not messages:  # the round counts, but a polling loop would push nothing
            self.grid.send_and_receive([])
        return messages

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Return the next model and the strategy's metrics."""
        flower_run, round = self.flower_run, self.grid.round_of(server_round)
        if round <= flower_run.run.spec.resumed:
            return None, self._replay_metrics(_TRAIN, round)
        if not flower_run.is_due(round):
            return None, None
        arrays, metrics = self.strategy.aggregate_train(server_round, replies)
        flower_run.rounds.check_metrics(metrics, evaluating=False)
        content = flower_run.rounds.aggregated(None if arrays is None else content_of(arrays))
        if content is not None:
            arrays = record_with(content) if arrays is None else _with_content(arrays, content)
            self.result.arrays = arrays
        round = self.grid.round_of(server_round)  # the strategy may have trained again
        if metrics is None:
            self._mark_unaggregated(_TRAIN, round)
        else:
            self.result.train_metrics_clientapp[server_round] = metrics
            flower_run.run.remember(MetricChange(train_metrics={round: metrics}))
        return arrays, metrics

    def configure_evaluate(self, server_round: int, *args: Any) -> list[Message]:
        """Return the strategy's evaluate messages."""
        if not self.flower_run.is_due(self.grid.round_of(server_round), evaluating=True):
            return []
        return self._configure(self.strategy.configure_evaluate, server_round, *args)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Return the strategy's metrics."""
        flower_run, round = self.flower_run, self.grid.round_of(server_round)
        is_due = flower_run.is_due(round, evaluating=True)
        if not is_due and round <= flower_run.run.spec.resumed:
            return self._replay_metrics(_EVALUATE, round)
        metrics = self.strategy.aggregate_evaluate(server_round, replies) if is_due else None
        flower_run.rounds.check_metrics(metrics, evaluating=True)
        if metrics is None:
            self._mark_unaggregated(_EVALUATE, round)
        else:
            self.result.evaluate_metrics_clientapp[server_round] = metrics
            # Only for the checkpoint: the run folder keeps the means of the nodes' metrics.
            flower_run.run.remember(MetricChange(evaluate_metrics={round: metrics}))
        if self.evaluate_fn is None:
            flower_run.end_round(self.grid.round_of(server_round))
        return metrics

    def evaluate(self, server_round: int, arrays: ArrayRecord) -> MetricRecord | None:
        """Return the metrics of ``evaluate_fn``, which the loop calls last in each round."""
        if self.evaluate_fn is None:
            return None
        if 0 < self.flower_run.run.spec.resumed >= server_round:
            return self._replay_metrics(_SERVER, server_round)
        metrics = self.evaluate_fn(server_round, _for_project(self.flower_run, arrays))
        if metrics is not None:
            self.result.evaluate_metrics_serverapp[server_round] = metrics
        self.flower_run.end_round(self.grid.round_of(server_round))
        return metrics

    def summary(self) -> None:
        """Log the strategy's summary, after which the loop begins with its rounds."""
        self.strategy.summary()
        self.flower_run.skip_earlier_log()

    def _replay_metrics(self, name: str, round: int) -> MetricRecord | None:
        """Copy a round's checkpointed metrics to the result field ``name``, and return them."""
        metrics = self._saved_metrics[name].get(round)
        if metrics is not None:
            getattr(self.result, name)[round] = metrics
        return metrics

    def _mark_unaggregated(self, name: str, round: int) -> None:
        """Keep a resumed run from mistaking the nodes' mean metrics for the strategy's."""
        if round in getattr(self.flower_run.result, name):
            self.flower_run.run.remember(MetricChange(unaggregated=((name, round),)))

    def _configure(self, method: Any, round: int, arrays: ArrayRecord, *args: Any) -> list[Message]:
        flower_run = self.flower_run
        messages = list(method(round, _for_project(flower_run, arrays), *args))
        if flower_run.run.spec.orders_models:
            return messages
        # Copy the messages, since the strategy may keep them and read their arrays later.
        copies = [copy(message) for message in messages]
        models: dict[int, ArrayRecord] = {}
        for message in copies:
            key = model_key(message.content, flower_run.strategy.settings.arrayrecord_key)
            if key is not None:
                record: Any = message.content[key]
                if id(record) not in models:
                    models[id(record)] = record_with(flower_run.rounds.for_loop(content_of(record)))
                message.content = RecordDict({**message.content, key: models[id(record)]})
        return copies


def _start(
    flower_run: FlowerLoopRun,
    grid: StrategyGrid,
    original: Method,
    strategy: Strategy,
    /,
    *args: Any,
    **kwargs: Any,
) -> Result:
    """Replace ``Strategy.start``: run Flower's loop on a :class:`_ForFlowersLoop`."""
    arguments = dict(zip(_START, args, strict=False)) | kwargs
    if flower_run.run.checkpointer.is_saving:  # else the loop creates configs that are not saved
        configs = {
            "train_config": flower_run.arguments.train,
            "evaluate_config": flower_run.arguments.evaluate,
        }
        arguments |= {
            name: config for name, config in configs.items() if arguments.get(name) is None
        }
    if flower_run.arguments.resuming.has_first_start:
        arguments["num_rounds"] = flower_run.arguments.num_rounds
    if flower_run.first_model is not None:
        arguments["initial_arrays"] = record_with(flower_run.first_model)
    grid.begin_loop()
    num_rounds = arguments.get("num_rounds", signature(original).parameters["num_rounds"].default)
    flower_run.reach(grid.round_of(num_rounds))
    # Flower logs the class name.
    subclass = type(
        flower_run.strategy.strategy_info.name, (_ForFlowersLoop,), {"records_itself": True}
    )
    loop = subclass(strategy, flower_run, grid, arguments.get("evaluate_fn"))
    if loop.evaluate_fn:
        arguments["evaluate_fn"] = loop.evaluate
    start = partial(start_without_polling, original, loop, **arguments)
    result: Result = flower_run.unless_interrupted(start, loop.result)
    return result


def _configure_drawn(
    flower_run: FlowerLoopRun,
    strategy_grid: StrategyGrid,
    evaluating: bool,
    original: Method,
    strategy: FedAvg,
    server_round: int,
    arrays: ArrayRecord,
    config: ConfigRecord,
    grid: Any,
) -> Iterable[Message]:
    """Return FedAvg's messages, readdressed if a plan or a seed draws from all nodes."""
    messages = list(original(strategy, server_round, arrays, config, grid))
    is_flowers = "_construct_messages" not in flower_run.strategy.strategy_info.overridden
    if not (messages and grid is strategy_grid and is_flowers):
        return messages
    node_ids = flower_run.drawn(strategy_grid.round_of(server_round), len(messages), evaluating)
    if node_ids is None:
        return messages
    first = messages[0]
    return [Message(first.content, node_id, first.metadata.message_type) for node_id in node_ids]
