"""Inspects a project's Flower strategy: its base class, overridden methods and callbacks.

From these facts the ServerApp infers, before any training, where the project's code can influence a
round, and so whether rounds can be planned in advance.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from flwr.serverapp.strategy import FedAvg, FedProx, Strategy

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import old
from flwr_gossip.server_free.options.needs_server import FIXED_CLIPPING, base_advice

_HARMLESS = {"summary", "initialize_parameters"}
"""Methods of Flower's strategies that a class may override without influencing any round."""

_AVERAGING = {"FedAvg", "FedProx", "FaultTolerantFedAvg"}
_OPTIMIZERS = {"FedAvgM", "FedAdam", "FedYogi", "FedAdagrad"}

_AGGREGATING = {"aggregate_train", "aggregate_fit"}
_SAMPLING = {"configure_train", "_construct_messages", "configure_fit", "num_fit_clients"}

_TRAIN_METRICS = ("train_metrics_aggr_fn", "fit_metrics_aggregation_fn")
_TRAIN_CALLBACKS = (*_TRAIN_METRICS, "on_fit_config_fn")
_EVALUATE_METRICS = ("evaluate_metrics_aggr_fn", "evaluate_metrics_aggregation_fn")
_EVALUATE_CALLBACKS = (*_EVALUATE_METRICS, "on_evaluate_config_fn", "evaluate_fn")


@dataclass(frozen=True, slots=True)
class Setting:
    """The context in which a strategy is started."""

    has_callbacks: bool = False
    """True if ``start`` was passed ``evaluate_fn`` or ``should_stop``."""
    has_on_round: bool = False
    has_own_server: bool = False
    """True if the ``Server`` or the ``ClientManager`` is a class of the project."""
    has_own_manager: bool = False
    has_network: bool = False
    """True on a simulated network."""


@dataclass(frozen=True, slots=True)
class StrategyInfo:
    """Facts about a strategy object of either of Flower's APIs.

    Attributes
    ----------
    base : type
        The class of Flower that the strategy is or extends.
    overridden : frozenset of str
        The methods of that class that the project has replaced.
    """

    strategy: Any
    base: type[Any]
    overridden: frozenset[str]
    setting: Setting

    @staticmethod
    def of(strategy: Any, setting: Setting) -> StrategyInfo:
        """Inspect ``strategy``; raise ``PlanError`` for Flower's classes that need a server."""
        kind = type(strategy)
        for parent in filter(_is_flowers, kind.__mro__):
            if advice := base_advice(parent.__name__, is_extended=kind is not parent):
                prefix = "" if kind is parent else f"{kind.__name__} extends {parent.__name__}. "
                raise PlanError(prefix + advice)
        base = next(filter(_is_flowers, kind.__mro__), None) or old.Strategy
        methods = {n for n in dir(base) if not n.startswith("__") and callable(getattr(base, n))}
        replaced = {
            n for n in methods if n in vars(strategy) or getattr(kind, n, None) != getattr(base, n)
        }
        return StrategyInfo(strategy, base, frozenset(replaced - _HARMLESS), setting)

    @property
    def name(self) -> str:
        """The name of the strategy's class."""
        return type(self.strategy).__name__

    @property
    def is_old(self) -> bool:
        """True for a strategy of Flower's old API."""
        return not isinstance(self.strategy, Strategy)

    @property
    def extends_fedavg(self) -> bool:
        """True for Flower's classes that average, and for their subclasses."""
        return self.base.__name__ in _AVERAGING | _OPTIMIZERS

    @property
    def has_optimizer(self) -> bool:
        """True if Flower's class takes a step of a server optimizer after each mean."""
        name = self.base.__name__
        return name in _OPTIMIZERS and (name != "FedAvgM" or bool(self.strategy.server_opt))

    @property
    def optimizers(self) -> list[StrategyInfo]:
        """This strategy and the strategies it wraps, if they have one of Flower's optimizers."""
        strategies = [self.strategy]
        for strategy in strategies:  # grows during the loop
            for value in getattr(strategy, "__dict__", {}).values():
                # An attribute may be any object, so inspect only its class.
                has_step = any(hasattr(type(value), name) for name in _AGGREGATING)
                if has_step and all(value is not seen for seen in strategies):
                    strategies.append(value)
        extended = (
            StrategyInfo(strategy, base, frozenset(), self.setting)
            for strategy in strategies
            for base in [*filter(_is_flowers, type(strategy).__mro__)][:1]
        )
        return [info for info in extended if info.has_optimizer]

    @property
    def averaging(self) -> Any:
        """The Flower class that does this strategy's work, minus the server optimizer."""
        kinds: list[Any] = [FedProx, FedAvg]
        if self.is_old:
            kinds = [old.FedProx, old.FaultTolerantFedAvg, old.FedAvg]
        return next(kind for kind in kinds if isinstance(self.strategy, kind))

    @property
    def evaluates(self) -> bool:
        """True if the strategy may ask nodes to evaluate."""
        if not self.extends_fedavg or "configure_evaluate" in self.overridden:
            return True
        return bool(self.strategy.fraction_evaluate > 0)

    @property
    def selects(self) -> bool:
        """True if code of the project has a say in which nodes train."""
        is_custom = bool(self.overridden & _SAMPLING) or self.setting.has_own_manager
        return is_custom or not self.extends_fedavg

    @property
    def samples(self) -> bool:
        """True if Flower's code lets only a part of the nodes train."""
        name = "fraction_fit" if self.is_old else "fraction_train"
        return self.extends_fedavg and getattr(self.strategy, name) < 1

    @property
    def samples_evaluators(self) -> bool:
        """True if Flower's code lets only a part of the nodes evaluate."""
        return self.extends_fedavg and 0 < self.strategy.fraction_evaluate < 1

    @property
    def has_own_loop(self) -> bool:
        """True if code of the project may decide on the number of rounds, and on the result."""
        return "start" in self.overridden or self.setting.has_own_server

    @property
    def steers_training(self) -> bool:
        """True if code of the project runs in each round."""
        return self.may_average or self._has_any(_TRAIN_CALLBACKS)

    @property
    def steers_evaluation(self) -> bool:
        """True if code of the project runs in each evaluation, or the evaluators are sampled."""
        if self.setting.has_callbacks or self._has_any(_EVALUATE_CALLBACKS):
            return True
        return self.samples_evaluators

    @property
    def reads_results(self) -> bool:
        """True if code of the project is handed the mean or the evaluations after a round."""
        if self.overridden - _SAMPLING or self.setting.has_own_server:
            return True
        return self.setting.has_callbacks or self._has_any((*_EVALUATE_METRICS, "evaluate_fn"))

    @property
    def has_evaluation_code(self) -> bool:
        """True if methods or callbacks of the project expect an evaluation in each round."""
        methods, callbacks = {"start", "evaluate"}, ["evaluate_fn"]
        if self.evaluates:
            methods |= {"configure_evaluate", "aggregate_evaluate"}
            callbacks += _EVALUATE_CALLBACKS
        has_loop = self.setting.has_callbacks or self.setting.has_own_server
        return has_loop or bool(self.overridden & methods) or self._has_any(callbacks)

    @property
    def may_average(self) -> bool:
        """True if code of the project may choose the replies' weights."""
        # A subclass without a method of its own may still have a property.
        is_flowers = type(self.strategy) is self.base and self.extends_fedavg
        return bool(self.overridden) or self.setting.has_own_server or not is_flowers

    @property
    def weighs_by_examples(self) -> bool:
        """True if Flower's own code averages the replies, so that their weights are known."""
        is_replaced = self.overridden & _AGGREGATING or self.has_own_loop
        return self.extends_fedavg and not is_replaced

    @property
    def aggregates_train_metrics(self) -> bool:
        """True if the project has given the strategy a function for the train metrics."""
        return self._has_any(_TRAIN_METRICS)

    @property
    def aggregates_evaluations(self) -> bool:
        """True if the project has a function or a method for the metrics of evaluations."""
        return "aggregate_evaluate" in self.overridden or self._has_any(_EVALUATE_METRICS)

    @property
    def may_change_mean(self) -> bool:
        """True if the strategy's next model may differ from the mean of the replies."""
        overrides = self.overridden & _AGGREGATING
        return bool(overrides) or self.base.__name__ not in _AVERAGING

    @property
    def may_discard(self) -> bool:
        """True if Flower's own code discards rounds with failures."""
        is_strict = not getattr(self.strategy, "accept_failures", True)
        return is_strict or self.base.__name__ == "FaultTolerantFedAvg"

    @property
    def min_nodes(self) -> int:
        """The number of nodes without which Flower's code would wait; 0 if that is unknown."""
        return max(self.min_train_nodes, self._minimum("evaluate") if self.evaluates else 0)

    @property
    def min_train_nodes(self) -> int:
        """The number of nodes that Flower's code waits for before a training; 0 if unknown."""
        return max(self._minimum("available"), self._minimum("fit" if self.is_old else "train"))

    def num_trained(self, num_nodes: int) -> int:
        """Return how many of the nodes Flower's code samples for a round; all if it is unknown."""
        strategy = self.strategy
        if not self.extends_fedavg:
            return num_nodes
        if self.is_old:
            return int(self.base.num_fit_clients(strategy, num_nodes)[0])
        return max(int(num_nodes * strategy.fraction_train), int(strategy.min_train_nodes))

    def num_evaluating(self, num_nodes: int) -> int:
        """Return how many of the nodes a subclass of FedAvg samples for an evaluation."""
        strategy = self.strategy
        if self.is_old:
            return int(self.base.num_evaluation_clients(strategy, num_nodes)[0])
        return max(int(num_nodes * strategy.fraction_evaluate), int(strategy.min_evaluate_nodes))

    def _minimum(self, kind: str) -> int:
        unit = "clients" if self.is_old else "nodes"
        return int(getattr(self.strategy, f"min_{kind}_{unit}", 0)) if self.extends_fedavg else 0

    def _has_any(self, callbacks: Iterable[str]) -> bool:
        functions = (getattr(self.strategy, name, None) for name in callbacks)
        return any(function is not None and not _is_flowers(function) for function in functions)


def _is_flowers(definition: Any) -> bool:
    return str(getattr(definition, "__module__", "")).startswith("flwr.")


def is_central_dp(strategy: Any) -> bool:
    """Return True for Flower's four fixed-clipping DP wrappers, but not for their subclasses."""
    kind = type(strategy)
    return kind.__module__.startswith("flwr.") and bool(re.fullmatch(FIXED_CLIPPING, kind.__name__))


def unwrapped(strategy: Any) -> Any:
    """Return the strategy inside a central DP wrapper, else ``strategy`` itself."""
    return strategy.strategy if is_central_dp(strategy) else strategy
