"""``serverless`` for strategies of Flower's old API, which ``ServerApp(server_fn=...)`` runs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from ...server_free.errors import GossipError, PlanError
from ...server_free.flower_internals import after_fit, old, old_evaluation, running_server
from ...server_free.messages import OLD_METRICS, OLD_RESULT
from ...server_free.support.logs import warn_once
from ..results import GossipResult
from .driven_run import DrivenRun, Replies
from .facade import Facade

_TIMEOUT_S = 12 * 3600.0
"""Without a ``round_timeout``, Flower waits until its message expires."""

_OK = old.Status(old.Code.OK, "Success")


class OldApiStrategy(Facade, old.Strategy):  # type: ignore[misc, name-defined]
    """The result of ``serverless`` for a strategy of the old API.

    Flower's server calls its methods. After the run, ``gossip_result`` is a :class:`.GossipResult`.
    """

    _run: _Run
    gossip_result: GossipResult | None = None

    def initialize_parameters(self, client_manager: Any) -> Any:
        """Return the strategy's initial parameters; without any, Flower asks a client."""
        _running_server()
        return self._strategy.initialize_parameters(client_manager=client_manager)

    def evaluate(self, server_round: int, parameters: Any) -> Any:
        """Begin the run in round 0, and return the strategy's evaluation of the mean model."""
        if server_round == 0:
            self._open(parameters)
        with self._run.rounds.guarded():
            return self._run.evaluate(server_round, parameters)

    def configure_fit(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
        """Train a round, and return clients that have their results at hand."""
        if "_run" not in vars(self):  # a Server of the project may skip the evaluation of round 0
            self._open(parameters)
        with self._run.rounds.guarded():
            return self._run.ask(server_round, parameters, evaluating=False)

    def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
        """Return the mean model and the strategy's metrics."""
        with self._run.rounds.guarded():
            return self._run.aggregate_fit(server_round, _in_order(results), failures)

    def configure_evaluate(self, server_round: int, parameters: Any, client_manager: Any) -> Any:
        """Evaluate at the nodes, and return clients that have their results at hand."""
        with self._run.rounds.guarded():
            asked = self._run.ask(server_round, parameters, evaluating=True)
            if not asked:
                self._run.rounds.end_round(server_round)
        return asked

    def aggregate_evaluate(self, server_round: int, results: Any, failures: Any) -> Any:
        """Return the strategy's loss and metrics."""
        with self._run.rounds.guarded():
            found = self._strategy.aggregate_evaluate(server_round, _in_order(results), failures)
            self._run.rounds.end_round(server_round)
        return found

    def _open(self, parameters: Any) -> None:
        object.__setattr__(self, "_run", _Run(DrivenRun(self._next_run())))
        with self._run.rounds.guarded():
            self._run.open(parameters, self._close)

    def _close(self) -> None:
        object.__setattr__(self, "gossip_result", self._run.rounds.close())


def _running_server() -> tuple[Any, Any, Any]:
    found = running_server()
    if found is None:
        raise PlanError(
            "serverless(...) needs a ServerApp with server_fn; start_server, start_simulation and "
            "workflows cannot run it. `flwr-gossip convert FOLDER` writes such an app."
        )
    return found


class _Answered(old.GridClientProxy):  # type: ignore[misc, name-defined]
    """A client whose reply has arrived already."""

    place: int
    reply: Any  # its result, or the reason why it has none

    def fit(self, *args: Any, **kwargs: Any) -> Any:
        """Return the result, or raise the client's error."""
        if isinstance(self.reply, str):
            raise GossipError(self.reply)
        return self.reply

    evaluate = fit


def _in_order(results: list[tuple[_Answered, Any]]) -> list[tuple[_Answered, Any]]:
    """Return the results in the order of the nodes, and not in that of Flower's threads."""
    return sorted(results, key=lambda pair: pair[0].place)


@dataclass
class _Run:
    """Translates between the calls of Flower's server and the ``rounds``."""

    rounds: DrivenRun
    server: Any = None
    grid: Any = None
    # Round and whether it is an evaluation -> the configs, which are asked for only once.
    _configs: dict[tuple[int, bool], dict[int, RecordDict]] = field(default_factory=dict)
    _warned: set[str] = field(default_factory=set)

    @property
    def strategy(self) -> Any:
        """The project's strategy."""
        return self.rounds.strategy.traits.strategy

    def open(self, parameters: Any, close: Callable[[], None]) -> None:
        """Begin the run of the server that has called, and have it ``close`` the run at its end."""
        self.server, config, self.grid = _running_server()
        rounds, serverless = self.rounds, self.rounds.strategy
        serverless.selects |= self._has_own_manager
        own = "" if type(self.server) is old.Server else f"{type(self.server).__name__} is a Server"
        evaluates = self.strategy.evaluate_fn or "evaluate" in serverless.traits.overridden
        rounds.open(
            self.grid,
            _stand_in(self),
            own or ("it has its own ClientManager" if self._has_own_manager else ""),
            self._config_of,
            initial_arrays=ArrayRecord(old.parameters_to_ndarrays(parameters)),
            num_rounds=config.num_rounds,
            timeout=config.round_timeout or _TIMEOUT_S,
            train_config=self._first_config(self.strategy.on_fit_config_fn),
            evaluate_config=self._first_config(self.strategy.on_evaluate_config_fn),
            evaluate_fn=self._evaluate_record if evaluates else None,
        )
        if not rounds.is_open and rounds.result.arrays:  # the run to resume was complete
            self.server.parameters = _parameters(rounds.result.arrays)
        after_fit(self.server, close)  # not after the last round: a Server may stop earlier

    def evaluate(self, round: int, parameters: Any) -> Any:
        """Return the strategy's evaluation of the mean model, and record it."""
        if not self.rounds.has(round, evaluating=True):
            return None
        self.rounds.check_mean(parameters.tensors)
        given = self.mean()
        found = self.strategy.evaluate(round, parameters=given)
        self.rounds.check_mean(given.tensors)
        if found is not None:
            self.rounds.add_server_metrics(round, MetricRecord(old_evaluation(*found)))
        return found

    def ask(self, round: int, parameters: Any, evaluating: bool) -> list[tuple[_Answered, Any]]:
        """Train or evaluate as the strategy configures it; return the clients that were asked."""
        rounds = self.rounds
        rounds.check_count(round)
        if not rounds.has(round, evaluating):
            return []
        rounds.check_mean(parameters.tensors)
        written = self._written(round, evaluating)
        replies = (rounds.evaluate if evaluating else rounds.train)(round, written)
        del self._configs[round, evaluating]
        if not (replies or evaluating):  # the server would keep the mean of an earlier round
            self.server.parameters = self.mean(for_flower=type(self.server) is old.Server)
        return [(client, None) for client in self._clients(replies, evaluating)]

    def aggregate_fit(self, round: int, results: list[Any], failures: list[Any]) -> Any:
        """Return the mean model for Flower's server, and the strategy's metrics."""
        has_trained = bool(results)
        parameters, metrics = self.strategy.aggregate_fit(round, results, failures)
        if has_trained or parameters:
            self.rounds.models.check_mean(getattr(parameters, "tensors", None))
        return self.mean(for_flower=type(self.server) is old.Server), metrics

    def mean(self, for_flower: bool = False) -> Any:
        """Return the mean model as ``Parameters``."""
        return old.Parameters(self.rounds.models.mean(for_flower), "numpy.ndarray")

    def warn_of_failures(self, round: int) -> None:
        """Say once that a round counts although the strategy would have discarded it."""
        text = (
            "%s would discard round %d because of its failures, but the other nodes have averaged "
            "their models already. Such rounds count, as with accept_failures=True."
        )
        warn_once(self._warned, "failures", text, self.rounds.strategy.traits.name, round)

    @property
    def _has_own_manager(self) -> bool:
        return type(self.server.client_manager()) is not old.SimpleClientManager

    def _written(self, round: int, evaluating: bool) -> dict[int, RecordDict]:
        """Return the config for each node that the strategy chooses."""
        if (round, evaluating) not in self._configs:
            manager = self.server.client_manager()
            if not self._has_own_manager:  # Flower's would wait a day for an absent node
                manager = old.SimpleClientManager()
                for node_id in self.rounds.node_ids():
                    manager.register(self.proxy(node_id))
            method = self.strategy.configure_evaluate if evaluating else self.strategy.configure_fit
            pairs = method(server_round=round, parameters=self.mean(), client_manager=manager) or []
            for tensors in {
                id(i.parameters.tensors): i.parameters.tensors for _, i in pairs
            }.values():
                self.rounds.check_mean(tensors)
            self._configs[round, evaluating] = {
                client.node_id: RecordDict({"config": ConfigRecord(dict(ins.config))})
                for client, ins in pairs
            }
        return self._configs[round, evaluating]

    def proxy(self, node_id: int, kind: Any = old.GridClientProxy) -> Any:
        """Return Flower's representative of a node."""
        return kind(node_id, self.grid, self.grid.run.run_id)

    def _config_of(self, round: int, evaluating: bool) -> dict[str, Any]:
        """Return the config of a later round. Without a subclass, all nodes get the same."""
        contents = self._written(round, evaluating).values()
        return next((dict(content["config"].items()) for content in contents), {})

    def _first_config(self, function: Any) -> ConfigRecord:
        """Return the config for a rehearsal and for training alone, which have only one."""
        settings = self.rounds.strategy.settings
        if not settings.rehearsal and settings.compare == "none":
            return ConfigRecord()
        mu = (
            {"proximal_mu": self.strategy.proximal_mu}
            if isinstance(self.strategy, old.FedProx)
            else {}
        )
        return ConfigRecord({**(function(1) if function else {}), **mu})

    def _evaluate_record(self, round: int, arrays: ArrayRecord) -> MetricRecord | None:
        found = self.strategy.evaluate(round, _parameters(arrays))
        return None if found is None else MetricRecord(old_evaluation(*found))

    def _clients(self, replies: Replies, evaluating: bool) -> list[_Answered]:
        clients = []
        for node_id, reply in replies.items():
            client = self.proxy(node_id, _Answered)
            client.place = self.rounds.run.roster.node_of(node_id)
            client.reply = reply if isinstance(reply, str) else self._result(reply, evaluating)
            clients.append(client)
        return clients

    def _result(self, reply: RecordDict, evaluating: bool) -> Any:
        """Return the result in a reply, or what is wrong with it."""
        fields, metrics = (dict(reply.get(key, {}).items()) for key in (OLD_RESULT, OLD_METRICS))
        count, loss = fields.get("num_examples"), fields.get("loss", None if evaluating else 0.0)
        if not isinstance(count, int | float) or not isinstance(loss, int | float):
            return "its reply has no number of examples or no loss: the ClientApp needs a client_fn"
        if evaluating:
            return old.EvaluateRes(_OK, loss, count, metrics)
        sealed = old.Parameters(self.rounds.models.sealed(count), "numpy.ndarray")
        return old.FitRes(_OK, sealed, count, metrics)


def _parameters(arrays: ArrayRecord) -> Any:
    return old.ndarrays_to_parameters(arrays.to_numpy_ndarrays())


def _stand_in(run: _Run) -> type[Any]:
    """Return the class that ``super()`` finds in place of Flower's during the run."""
    rounds, traits = run.rounds, run.rounds.strategy.traits

    def configure_fit(self: Any, server_round: int, parameters: Any, client_manager: Any) -> Any:
        drawn = traits.averaging.configure_fit(self, server_round, parameters, client_manager)
        node_ids = rounds.sampled(server_round, [client.node_id for client, _ in drawn])
        if not rounds.run.state.plan.has_idle_nodes:
            return drawn
        return [(run.proxy(node_id), drawn[0][1]) for node_id in node_ids]

    def aggregate_fit(self: Any, server_round: int, results: Any, failures: Any) -> Any:
        rounds.models.check_replies((r.parameters.tensors, r.num_examples) for _, r in results)
        if not results:
            return None, {}
        empty = old.Parameters([], "numpy.ndarray")
        bare = [(client, replace(result, parameters=empty)) for client, result in results]
        parameters, metrics = traits.averaging.aggregate_fit(self, server_round, bare, failures)
        if parameters is None:
            run.warn_of_failures(server_round)
        return run.mean(), metrics

    methods = {one.__name__: one for one in (configure_fit, aggregate_fit)}
    return type(traits.base.__name__, (traits.base,), methods | rounds.models.optimizer_state())
