"""The adapter that runs a strategy of Flower's old API on decentralized rounds.

Flower's ``Server`` or workflow calls :class:`OldApiStrategy` like any strategy. But
``configure_fit`` and ``configure_evaluate`` already run the step at the nodes, and return client
proxies that only replay the results. The project's strategy then aggregates these as usual.

``gossip_result`` has the numbers of the ``History``, and the nodes' means for metrics that the
strategy does not aggregate. After ``start``, its arrays have the names of ``initial_arrays``, while
the saved model numbers them, as the older API does.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from logging import WARNING
from threading import get_ident
from time import monotonic
from typing import Any
from unittest.mock import patch

from flwr.app import ArrayRecord, ConfigRecord, MessageType, MetricRecord, RecordDict
from flwr.serverapp import Grid

from flwr_gossip.server_free.errors import GossipError, PlanError, RosterError
from flwr_gossip.server_free.flower_internals import (
    OldCaller,
    WorkflowCaller,
    content_of,
    is_flowers,
    is_serving,
    old,
    old_caller,
    old_evaluation,
    record_with,
    start_grid,
)
from flwr_gossip.server_free.flower_internals.record_contents import OWN_BYTES, WatchedValues
from flwr_gossip.server_free.messages import OLD_METRICS, OLD_RESULT
from flwr_gossip.server_free.migrations.pickles import state_of_release
from flwr_gossip.server_free.options.needs_server import SECAGG_WORKFLOW
from flwr_gossip.server_free.support.logs import format_list, log
from flwr_gossip.server_free.support.patching import wrapped
from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.strategies.control.grid import Hooks, intercepting
from flwr_gossip.strategies.control.stopping import current_stop
from flwr_gossip.strategies.control.superlink import joining_first_model
from flwr_gossip.strategies.loop.training_run import Checkpointer
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.settings import Options
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.strategies.values.order import Header
from flwr_gossip.strategies.values.outcome import MetricChange

from .arrays.patches import Method
from .facade import Facade
from .flower_loop_run import FlowerLoopRun
from .project_strategy import OF_THE_STRATEGY
from .rounds import Reply, Sent
from .strategy_info import Setting, StrategyInfo, is_central_dp, unwrapped

_TIMEOUT_S = 12 * 3600.0
"""Without a ``round_timeout``, Flower waits until its message expires."""

_DAY_S = 86400.0
"""Flower's default wait for clients."""
_WAIT_STEP_S = 0.5

_KEYS = ("arrays", "config")
_NUMPY = "numpy.ndarray"

_OPEN_FIRST_MODEL = (
    "the strategy has no initial_parameters, so all sites would get the first model from one "
    "site's get_parameters, without a mask or noise. Create that model in the ServerApp, and give "
    "it to the strategy, as in FedAvg(initial_parameters=ndarrays_to_parameters(arrays)). "
    "Gossip and Teleportation take that FedAvg as strategy=."
)

_TWO_MODELS = (
    "initial_arrays has no effect, since the strategy has other initial_parameters. Leave one of "
    "them out."
)

_OK = old.Status(old.Code.OK, "Success")


class OldApiStrategy(Facade, old.Strategy):  # type: ignore[misc, name-defined]
    """The result of ``serverless`` for a strategy of the old API.

    Flower's server calls its methods. After the run, ``gossip_result`` is a :class:`.GossipResult`.
    """

    _run: _Run | None = None
    _gossip_before_run: ExitStack | None = None
    _gossip_initial: Any = None  # the Parameters that were passed to start
    gossip_result: GossipResult | None = None

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._strategy)  # a Server of the project may use isinstance

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        state = state_of_release({"gossip_result": self.gossip_result})
        return facade_of, (self._strategy, *self._arguments, self._planner), state

    @property
    def start(self) -> Any:
        """The method that trains on a grid, unless the strategy has its own ``start``."""
        return getattr(self._strategy, "start", self._gossip_start)

    def _gossip_start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord | None = None,
        num_rounds: int = 3,
        timeout: float | None = None,
        **extra: object,
    ) -> GossipResult | None:
        """Run Flower's server on ``grid``, as a ``server_fn`` would, and return ``gossip_result``.

        ``initial_arrays`` is the first model if the strategy has none; without both, Flower asks a
        client. ``timeout`` is the ``round_timeout`` in seconds. Raises ``PlanError`` for the other
        arguments of the Message API.
        """
        if extra:
            raise PlanError(
                f"start got {', '.join(extra)}, but a strategy of Flower's older API has its own "
                "configs and callbacks: write FedAvg(evaluate_fn=..., on_fit_config_fn=...)."
            )
        if not isinstance(initial_arrays, ArrayRecord | None):
            raise PlanError(
                f"initial_arrays must be an ArrayRecord, got a {type(initial_arrays).__name__}: "
                "write ArrayRecord(list_of_arrays), or leave it out."
            )
        initial = _parameters(initial_arrays) if initial_arrays else None
        weights = getattr(self._strategy, "current_weights", None)  # an adaptive optimizer's model
        has_optimizer = StrategyInfo.of(unwrapped(self._strategy), Setting()).has_optimizer
        if has_optimizer and weights and initial is None:
            initial = old.ndarrays_to_parameters(weights)
        object.__setattr__(self, "_gossip_initial", initial)
        strategy_initial = getattr(self._strategy, "initial_parameters", None)
        try:
            start_grid(grid=grid, strategy=self, config=old.ServerConfig(num_rounds, timeout))
        finally:
            object.__setattr__(self, "_gossip_initial", None)
            # FedAvg clears its initial parameters, but a notebook's cell may run again. An
            # optimizer goes on from its own model instead, to which its moments belong.
            if strategy_initial is not None and not has_optimizer:
                self._strategy.initial_parameters = strategy_initial
        result = self.gossip_result
        if result and initial_arrays and _shapes(result.arrays) == _shapes(initial_arrays):
            # The old API numbers the arrays, but load_state_dict needs their names.
            named = zip(initial_arrays, result.arrays.values(), strict=True)
            result.arrays = record_with(dict(named))
        return result

    def initialize_parameters(self, client_manager: Any) -> Any:
        """Return the strategy's initial parameters; without any, Flower asks a client."""
        caller = _caller(self._label)
        if isinstance(caller, WorkflowCaller):
            _check_workflow(caller, self)
        parameters = self._strategy.initialize_parameters(client_manager=client_manager)
        if parameters is None:
            parameters = self._gossip_initial
        elif self._gossip_initial and self._gossip_initial.tensors != parameters.tensors:
            log(WARNING, _TWO_MODELS)  # a server optimizer has started from the strategy's model
        _, options = self._arguments
        is_protected = options.get("secure") or options.get("max_epsilon")
        if parameters is None and (is_protected or is_central_dp(self._strategy)):
            raise PlanError(_OPEN_FIRST_MODEL)
        if parameters is None:
            block = self._gossip_before_run or ExitStack()
            block.enter_context(joining_first_model(caller.grid))
            object.__setattr__(self, "_gossip_before_run", block)
        return parameters

    def evaluate(self, server_round: int, parameters: Any) -> Any:
        """Return the strategy's evaluation of the model."""
        run = self._running(parameters)
        return run.flower_run.step(
            lambda: run.evaluate(server_round, run.caller.model(parameters)), None
        )

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
        """Train a round, and return client proxies that already hold their results."""
        run = self._running(parameters)
        with run.flower_run.guarded():
            return run.ask(server_round, parameters, client_manager, evaluating=False)

    def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
        """Return the next model and the strategy's metrics."""
        run = self._running(None)
        return run.flower_run.step(
            lambda: run.aggregate_fit(server_round, _as_sent(results), _in_order(failures)),
            (None, {}),
        )

    def configure_evaluate(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
        """Evaluate at the nodes, and return client proxies that already hold their results."""
        run = self._running(parameters)
        with run.flower_run.guarded():
            clients = run.ask(server_round, parameters, client_manager, evaluating=True)
            if not clients:
                run.flower_run.end_round(server_round)
        return clients

    def aggregate_evaluate(self, server_round: int, results: Any, failures: Any) -> Any:
        """Return the strategy's loss and metrics."""
        run = self._running(None)
        return run.flower_run.step(
            lambda: run.aggregate_evaluate(server_round, _as_sent(results), _in_order(failures)),
            (None, {}),
        )

    def _running(self, parameters: Any) -> _Run:
        """Return the calling loop's run, which its first call with a model opens."""
        caller = _caller(self._label)
        run = self._run
        if run is not None and run.caller.owner is caller.owner and not run.flower_run.has_ended:
            return run
        if self._gossip_before_run:
            self._gossip_before_run.close()
        server, config, grid = caller.server, caller.config, caller.grid
        has_own_manager = type(server.client_manager()) is not old.SimpleClientManager
        setting = Setting(
            has_own_server=has_own_manager
            or type(server) is not old.Server
            or server.strategy is not self,
            has_own_manager=has_own_manager,
            has_network=getattr(grid, "network", None) is not None,
        )
        run = _Run(
            FlowerLoopRun(self._new_run(setting)), caller, config.round_timeout or _TIMEOUT_S
        )
        object.__setattr__(self, "_run", run)
        with run.flower_run.guarded():
            run.open(parameters or server.parameters, config.num_rounds, partial(self._close, run))
        return run

    def _close(self, run: _Run) -> None:
        object.__setattr__(self, "_run", None)
        object.__setattr__(self, "gossip_result", run.close())
        if self._planner:  # a project without a strategy object has only the planner
            self._planner.gossip_result = self.gossip_result


def facade_of(
    strategy: Any, topology: str | Topology, options: Options, planner: Decentralized | None = None
) -> OldApiStrategy:
    """Return a facade whose class is named like the strategy's, which a ``Server`` may check."""
    kind = type(strategy)
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    subclass: type[OldApiStrategy] = type(kind.__name__, (OldApiStrategy,), names)
    return subclass(strategy, topology, options, planner)


def take_place_of(planner: Decentralized) -> OldApiStrategy:
    """Replace ``planner`` in the calling loop with a facade around FedAvg, and return the facade.

    The two APIs have methods of the same name, so one object cannot serve both.
    """
    name = type(planner).__name__
    caller = _caller(name)
    if caller.owner.strategy is not planner:
        raise PlanError(
            f"the strategy is a {type(caller.owner.strategy).__name__} around {name}. Write it "
            f"the other way round: {name}(strategy=...) takes the outermost strategy."
        )
    options = planner._written_options()
    fraction = options.pop("fraction_evaluate", 1.0)
    for option in options.keys() & OF_THE_STRATEGY:
        raise PlanError(
            f"{option} is for Flower's Message API. With its old one, leave it out, and write "
            f"{name}(strategy=FedAvg(...)) with the functions that aggregate your metrics."
        )
    minimums = {f"min_{kind}_clients": 1 for kind in ("fit", "evaluate", "available")}
    facade = facade_of(old.FedAvg(fraction_evaluate=fraction, **minimums), "auto", options, planner)
    caller.owner.strategy = facade
    return facade


def _caller(label: str) -> OldCaller:
    caller = old_caller()
    if caller is None:
        raise PlanError(
            f"{label}(...) needs a ServerApp with server_fn or DefaultWorkflow(); start_server, "
            "start_simulation and other loops cannot run it. `flwr-gossip convert FOLDER` writes "
            "such an app. In place of Flower's SecAgg+, write serverless(strategy, secure=True)."
        )
    return caller


def _check_workflow(caller: WorkflowCaller, facade: OldApiStrategy) -> None:
    """Raise ``PlanError`` unless the workflow does nothing but call this strategy."""
    label = facade._label
    for name, step in caller.custom_steps().items():
        if is_flowers(step, "SecAggPlusWorkflow"):
            raise PlanError(f"{name} is a {type(step).__name__}. {SECAGG_WORKFLOW}")
        raise PlanError(
            f"{name} is {getattr(step, '__name__', type(step).__name__)}, whose messages would go "
            f"through the server. With {label}(...), leave {name} out of DefaultWorkflow(...). "
            "If that step does secure aggregation, write serverless(strategy, secure=True)."
        )
    if caller.config.num_rounds < 1:  # only a step of the workflow can end the run
        raise PlanError(f"num_rounds must be at least 1, got {caller.config.num_rounds}.")
    if caller.server.strategy is not facade:
        raise PlanError(
            f"the strategy of the LegacyContext is a {type(caller.server.strategy).__name__} "
            f"around {label}(...). Put {label}(...) around the outermost strategy."
        )


@dataclass(frozen=True)
class _AnsweredProxy:
    """Wraps the ``proxy`` of a client that has replied; ``place`` is its index in node order."""

    proxy: Any
    place: int
    result: Any  # or the reason for the failure, as a string

    def __getattr__(self, name: str) -> Any:
        return getattr(self.proxy, name)

    def fit(self, *args: Any, **kwargs: Any) -> Any:
        """Return the result, or raise the client's error."""
        if isinstance(self.result, str):
            raise _Failure(self.result, self.place)
        return self.result

    evaluate = fit


class _Failure(GossipError):
    """A client's failure; ``place`` is the client's index in node order."""

    def __init__(self, reason: str, index: int = 0) -> None:
        super().__init__(reason)
        self.place = index


class _SentInstructions:
    """A placeholder for instructions that were already sent. Using it raises ``PlanError``."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        raise PlanError(
            f"a Server or a wrapper uses {name} of an instruction that the client has got already. "
            "Move that code to your strategy's configure_fit or configure_evaluate. If it is in a "
            "wrapper, give that wrapper to serverless, Gossip or Teleportation as the strategy."
        )

    def __setattr__(self, name: str, value: object) -> None:
        getattr(self, name)


def _shapes(arrays: ArrayRecord) -> list[tuple[int, ...]]:
    return [tuple(array.shape) for array in arrays.values()]


def _as_sent(results: list[tuple[_AnsweredProxy, Any]]) -> list[tuple[Any, Any]]:
    """Return the results with the strategy's proxies, in the order of the nodes."""
    return [
        (client.proxy, result) for client, result in sorted(results, key=lambda pair: pair[0].place)
    ]


def _in_order(failures: list[Any]) -> list[Any]:
    """Return the failures in node order, as the ``ValueError`` that Flower's proxies raise."""
    failures = sorted(failures, key=lambda failure: getattr(failure, "place", 0))
    return [ValueError(*f.args) if isinstance(f, _Failure) else f for f in failures]


@dataclass
class _Run:
    """Translates the calls of Flower's old loop into calls of a :class:`.FlowerLoopRun`."""

    flower_run: FlowerLoopRun
    caller: OldCaller
    timeout_s: float

    @property
    def server(self) -> Any:
        """The ``Server`` that keeps the loop's model."""
        return self.caller.server

    @property
    def strategy(self) -> Any:
        """The project's strategy."""
        return self.flower_run.strategy.strategy_info.strategy

    @property
    def _checkpointer(self) -> Checkpointer:
        return self.flower_run.run.checkpointer

    def open(self, parameters: Any, num_rounds: int, close: Callable[[], None]) -> None:
        """Begin the run, and have the loop ``close`` it at its end."""
        flower_run, strategy = self.flower_run, self.strategy
        overridden = flower_run.strategy.strategy_info.overridden
        evaluates = getattr(strategy, "evaluate_fn", None) or "evaluate" in overridden
        methods: dict[tuple[type, str], Method] = {
            (old.FedAvg, "configure_fit"): partial(self._configure_drawn, False),
            (old.FedAvg, "configure_evaluate"): partial(self._configure_drawn, True),
        }
        searches = flower_run.strategy.searches
        try:
            initial = ArrayRecord(old.parameters_to_ndarrays(parameters))
        except (ValueError, TypeError, EOFError):  # numpy would advise loading them as a pickle
            raise PlanError(f"the first model's Parameters have {OWN_BYTES}") from None
        flower_run.open(
            self.caller.grid,
            parameters.tensors,
            methods,
            partial(self._config, "on_fit_config_fn") if searches else None,
            initial_arrays=initial,
            num_rounds=num_rounds,
            timeout=self.timeout_s,
            train_config=self._config("on_fit_config_fn", 1),
            evaluate_config=self._config("on_evaluate_config_fn", num_rounds if searches else 1),
            evaluate_fn=self._evaluate_record if evaluates else None,
        )
        if not flower_run.is_open and flower_run.result.arrays:  # the run to resume was complete
            self.server.parameters = _parameters(flower_run.result.arrays)
        if flower_run.is_open and flower_run.arguments.num_rounds > num_rounds:
            self.caller.extend(flower_run.arguments.num_rounds)  # it has asked for the rest only
        if flower_run.first_model is not None:
            self._begin_with(flower_run.first_model, parameters)
        flower_run.arguments.resuming.restore_history(self.caller.history)
        flower_run.skip_earlier_log()
        flower_run.enter(wrapped(old.SimpleClientManager.wait_for, _wait_for_clients))
        flower_run.enter(self.caller.running(parameters, close))
        flower_run.end_with(self.caller.grid, partial(is_serving, get_ident()))

    def _begin_with(self, tensors: list[bytes], parameters: Any) -> None:
        """Put this model into the loop's first ``parameters``, and into the server optimizers."""
        parameters.tensors = tensors
        if self.flower_run.strategy.optimizer:  # the nodes take the steps, and have that model
            return
        for info in self.flower_run.strategy.strategy_info.optimizers:
            optimizer: Any = info.strategy
            if isinstance(optimizer, old.FedAvgM):
                optimizer.initial_parameters = old.Parameters(list(tensors), _NUMPY)
            else:
                optimizer.current_weights = old.parameters_to_ndarrays(parameters)

    def close(self) -> GossipResult:
        """End the run, and leave its final model in the server."""
        is_trained = self.flower_run.is_open and self.flower_run.run.state.last
        has_own_server = (
            self.flower_run.strategy.strategy_info.setting.has_own_server and is_trained
        )
        result = self.flower_run.close(
            self.server.parameters.tensors or None if has_own_server else None,
            summarizes=isinstance(self.caller, WorkflowCaller),
        )
        if is_trained and not has_own_server:
            self.server.parameters = _parameters(result.arrays)
        return result

    def evaluate(self, round: int, parameters: Any) -> Any:
        """Return the strategy's evaluation of the model, and record it."""
        if not self.flower_run.is_due(round, evaluating=True):
            return None
        model = self._for_project(parameters)
        evaluation = self.strategy.evaluate(round, parameters=model)
        if model is not parameters:
            # Check for a change, which would be lost.
            self.flower_run.rounds.for_loop(model.tensors)
        elif round == self.flower_run.round and parameters is self.server.parameters:
            # The tensors of ``parameters`` may have been replaced.
            self.flower_run.rounds.aggregated(parameters.tensors)
        if evaluation is not None:
            self.flower_run.add_server_metrics(round, MetricRecord(old_evaluation(*evaluation)))
            self._checkpointer.remember_history(round, "loss_centralized", evaluation[0])
            self._checkpointer.remember_history(round, "metrics_centralized", evaluation[1])
        return evaluation

    def ask(self, round: int, parameters: Any, manager: Any, evaluating: bool) -> list[Any]:
        """Train or evaluate as the strategy configures it; return the clients that were asked."""
        flower_run = self.flower_run
        flower_run.reach(round)
        if not flower_run.is_due(round, evaluating):
            return []
        configure = partial(self._configure, round, parameters, manager, evaluating)
        configured = flower_run.unless_interrupted(configure, None)
        if configured is None:
            return []
        proxies, sent = configured
        if evaluating:
            replies = flower_run.evaluate(sent, self.timeout_s) if sent else []
        else:
            replies = flower_run.train(round, sent, self.timeout_s)
        # Flower returns results in thread order. Number them in node order, which is reproducible.
        nodes = [flower_run.run.roster.node_of(message.node_id) for message in sent]
        by_node = sorted(zip(nodes, proxies, replies, strict=True), key=lambda row: row[0])
        clients = [
            _AnsweredProxy(proxy, index, _result(reply))
            for index, (_, proxy, reply) in enumerate(by_node)
            if reply
        ]
        if not (clients or evaluating):  # the server does not aggregate such a round
            self.server.parameters = self._next_model(None) or self.server.parameters
        return [(client, _SentInstructions()) for client in clients]

    def aggregate_fit(self, round: int, results: list[Any], failures: list[Any]) -> Any:
        """Return the next model for Flower's server, and the strategy's metrics."""
        parameters, metrics = self.strategy.aggregate_fit(round, results, failures)
        self.flower_run.rounds.check_metrics(metrics, evaluating=False)
        self._checkpointer.remember_history(round, "metrics_distributed_fit", metrics)
        model = self._next_model(parameters)
        means = self.flower_run.result.train_metrics_clientapp
        self.flower_run.run.remember(
            MetricChange(train_metrics=_merge_metrics(means, round, None, metrics))
        )
        return model, metrics

    def aggregate_evaluate(self, round: int, results: list[Any], failures: list[Any]) -> Any:
        """Return the strategy's loss and metrics, and end the round."""
        evaluation = self.strategy.aggregate_evaluate(round, results, failures)
        self.flower_run.rounds.check_metrics(evaluation, evaluating=True)
        if evaluation and evaluation[0] is not None:  # else Flower's server drops the metrics too
            self._checkpointer.remember_history(round, "loss_distributed", evaluation[0])
            self._checkpointer.remember_history(round, "metrics_distributed", evaluation[1])
            means = self.flower_run.result.evaluate_metrics_clientapp
            self.flower_run.run.remember(
                MetricChange(evaluate_metrics=_merge_metrics(means, round, *evaluation))
            )
        self.flower_run.end_round(round)
        return evaluation

    def _next_model(self, parameters: Any) -> Any:
        rounds = self.flower_run.rounds
        tensors = rounds.aggregated(parameters.tensors if parameters else None)
        if tensors is None:
            return None
        if parameters and tensors is parameters.tensors:
            return parameters
        # A custom Server may keep the model, so it counts as the project's code.
        is_custom = self.flower_run.strategy.strategy_info.setting.has_own_server
        return old.Parameters(rounds.for_project(tensors) if is_custom else tensors, _NUMPY)

    def _for_project(self, parameters: Any) -> Any:
        tensors = self.flower_run.rounds.for_project(parameters.tensors)
        return parameters if tensors is parameters.tensors else old.Parameters(tensors, _NUMPY)

    def _configure(
        self, round: int, parameters: Any, manager: Any, evaluating: bool
    ) -> tuple[list[Any], list[Sent]]:
        """Return the clients that the strategy chooses, and what it sends to each."""
        flower_run = self.flower_run
        method = self.strategy.configure_evaluate if evaluating else self.strategy.configure_fit
        # The client manager queries the grid whenever it is asked for clients.
        with (
            intercepting(self.caller.grid, Hooks(node_ids=flower_run.node_ids)),
            flower_run.run.runtime.time.waiting_in(self.server.client_manager()),
            nullcontext() if evaluating else self._sampling(round),
        ):
            model = self._for_project(parameters)
            pairs = list(method(server_round=round, parameters=model, client_manager=manager) or [])
            if not evaluating and self._checkpointer.replay:
                proxies = {
                    proxy.node_id: proxy for proxy in self.server.client_manager().all().values()
                }
                recipients = flower_run.readdressed([proxy.node_id for proxy, _ in pairs])
                pairs = [(proxies[id], pairs[index][1]) for index, id in recipients]
        header = Header(MessageType.EVALUATE if evaluating else MessageType.TRAIN, str(round))
        contents = {id(ins.parameters.tensors): ins.parameters.tensors for _, ins in pairs}
        models = {key: flower_run.rounds.for_loop(tensors) for key, tensors in contents.items()}
        sent = [
            Sent(
                node_id=proxy.node_id,
                model=models[id(ins.parameters.tensors)],
                records=RecordDict({_KEYS[1]: ConfigRecord(dict(ins.config))}),
                header=header,
                keys=_KEYS,
            )
            for proxy, ins in pairs
        ]
        return [proxy for proxy, _ in pairs], sent

    def _sampling(self, round: int) -> AbstractContextManager[object]:
        """Patch the client manager to sample a round's active nodes, if a plan imposes them."""
        strategy, manager = self.flower_run.strategy, self.server.client_manager()
        if not strategy.imposes_nodes or strategy.strategy_info.setting.has_own_manager:
            return nullcontext()

        def sample(num_clients: int, min_num_clients: Any = None, criterion: Any = None) -> Any:
            run, min_nodes = self.flower_run.run, max(num_clients, min_num_clients or 0)
            if run.spec.absent_sites and min_nodes > manager.num_available():
                raise RosterError(
                    f"{strategy.strategy_info.name} asks for {min_nodes} nodes, but the run began "
                    f"without {format_list(run.spec.absent_sites)}. Start all sites, or ask for "
                    "fewer."
                )
            return self._proxies(round, num_clients, evaluating=False, criterion=criterion) or []

        return patch.object(manager, "sample", sample)

    def _proxies(
        self, round: int, count: int, evaluating: bool, criterion: Any = None
    ) -> list[Any] | None:
        """Return the clients that replace a sample of ``count``; None keeps the sample."""
        proxies = {proxy.node_id: proxy for proxy in self.server.client_manager().all().values()}
        if criterion is not None:
            proxies = {id: proxy for id, proxy in proxies.items() if criterion.select(proxy)}
        node_ids = self.flower_run.drawn(round, count, evaluating, allowed=proxies)
        return None if node_ids is None else [proxies[id] for id in node_ids if id in proxies]

    def _configure_drawn(
        self,
        evaluating: bool,
        original: Method,
        strategy: Any,
        server_round: int,
        parameters: Any,
        client_manager: Any,
    ) -> Any:
        """Return FedAvg's instructions, readdressed if a plan or a seed draws from all clients."""
        pairs = original(strategy, server_round, parameters, client_manager)
        is_from_all = client_manager is self.server.client_manager()
        info = self.flower_run.strategy.strategy_info
        if not (pairs and is_from_all) or info.setting.has_own_manager:
            return pairs
        count_method = "num_evaluation_clients" if evaluating else "num_fit_clients"
        if self.flower_run.strategy.settings.secure and count_method in info.overridden:
            return pairs  # batches have a fixed size, and would silently ignore that method
        proxies = self._proxies(server_round, len(pairs), evaluating)
        return pairs if proxies is None else [(proxy, pairs[0][1]) for proxy in proxies]

    def _config(self, name: str, round: int) -> ConfigRecord:
        """Return a config for trainings that bypass the strategy's methods, as in a search."""
        strategy = self.strategy
        if not self.flower_run.strategy.trains_by_itself:
            return ConfigRecord()
        function = getattr(strategy, name, None)
        mu = {"proximal_mu": strategy.proximal_mu} if isinstance(strategy, old.FedProx) else {}
        return ConfigRecord({**(function(round) if function else {}), **mu})

    def _evaluate_record(self, round: int, arrays: ArrayRecord) -> MetricRecord | None:
        evaluation = self.strategy.evaluate(round, _parameters(arrays))
        return None if evaluation is None else MetricRecord(old_evaluation(*evaluation))


class _WatchedEvaluateRes(old.EvaluateRes):  # type: ignore[misc, name-defined]
    """An evaluation result after a secure sum, which reports reads of its loss."""

    def __getattribute__(self, name: str) -> Any:
        if name == "loss" and isinstance(self.metrics, WatchedValues):
            return self.metrics.read(name, super().__getattribute__(name))
        return super().__getattribute__(name)


class _WatchedFitRes(old.FitRes):  # type: ignore[misc, name-defined]
    """A training result after a secure sum, which reports reads of ``num_examples``."""

    def __getattribute__(self, name: str) -> Any:
        if name == "num_examples" and isinstance(self.metrics, WatchedValues):
            return self.metrics.read(name, super().__getattribute__(name))
        return super().__getattribute__(name)


def _wait_for_clients(
    original: Method, /, manager: Any, num_clients: int, timeout: float | None = _DAY_S
) -> bool:
    """Wait for clients as Flower's manager does, but in steps, so that a stop can interrupt."""
    deadline = monotonic() + (_DAY_S if timeout is None else timeout)
    while not original(manager, num_clients, min(_WAIT_STEP_S, deadline - monotonic())):
        if monotonic() >= deadline:
            return False
        current_stop().poll()
    return True


def _result(reply: Reply) -> Any:
    """Return a reply's ``FitRes`` or ``EvaluateRes``, or a string that says why it has none."""
    if reply.records is None:
        return reply.failure
    records: Any = reply.records
    fields, metrics = (
        content_of(records.get(k, ConfigRecord())) for k in (OLD_RESULT, OLD_METRICS)
    )
    fields = dict(dict.items(fields))  # bypasses the tracking of reads
    evaluate_class, fit_class = _WatchedEvaluateRes, _WatchedFitRes
    if not isinstance(metrics, WatchedValues):
        evaluate_class, fit_class = old.EvaluateRes, old.FitRes
        metrics = dict(metrics)
    count, loss = fields.get("num_examples"), fields.get("loss", 0.0 if reply.trained else None)
    if not isinstance(count, int | float) or not isinstance(loss, int | float):
        return "its reply has no number of examples or no loss: the ClientApp needs a client_fn"
    if reply.trained is None:
        return evaluate_class(_OK, loss, count, metrics)
    return fit_class(_OK, old.Parameters(reply.trained.tensors, _NUMPY), count, metrics)


def _merge_metrics(
    means: dict[int, MetricRecord], round: int, loss: Any, metrics: Any
) -> dict[int, MetricRecord]:
    """Return ``{round: means}`` updated with the strategy's numbers, or {} if it has none.

    The nodes' other means stay, since old strategies drop all metrics without an aggregation
    function.
    """
    aggregated = old_evaluation(loss, metrics)
    return {round: MetricRecord({**means.get(round, {}), **aggregated})} if aggregated else {}


def _parameters(arrays: ArrayRecord) -> Any:
    return old.Parameters([array.data for array in arrays.values()], _NUMPY)
