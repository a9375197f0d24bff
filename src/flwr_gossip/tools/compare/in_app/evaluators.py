"""Evaluates models with the app's own code, in the same way for all strategies of ``compare``.

The server's evaluation is used if the app has one. Otherwise a fixed panel of nodes evaluates,
weighted by examples. The app's own evaluations at the nodes would not do: each strategy samples
other nodes for them, and in Gossip each node would evaluate the model that it has helped to train.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, Message, RecordDict

from flwr_gossip.addons.bridge.message_api import takes_flowers_arguments
from flwr_gossip.addons.bridge.strategy_info import unwrapped
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import (
    is_old,
    metrics_of,
    old,
    old_evaluation,
    old_metrics_of,
    to_record,
)
from flwr_gossip.server_free.support.aggregation import aggregate

PANEL_SIZE = 24

Metrics = dict[str, float]
Ask = Callable[[int, RecordDict], Message]
"""Asks the node with this index to evaluate, and returns its reply."""


@dataclass(frozen=True)
class Evaluator:
    """A way to evaluate ``(round, model)``. It gives no metrics for a round that the app skips."""

    description: str
    evaluate: Callable[[int, Model], Metrics]


@dataclass(frozen=True)
class Evaluators:
    """The evaluations that an app has. ``arguments`` come from the message API's ``start``."""

    strategy: Any
    is_old: bool
    arguments: Mapping[str, Any]
    num_nodes: int
    ask: Ask

    def choose(self, initial: Model) -> tuple[Evaluator, Metrics]:
        """Return an evaluator and the initial model's metrics; raise ``PlanError`` if none."""
        if metrics := self._at_server(0, initial):
            return Evaluator("the app's evaluation at the server", self._at_server), metrics
        count = min(PANEL_SIZE, self.num_nodes)
        which = f"all {count}" if count == self.num_nodes else f"the same {count}"
        evaluator = Evaluator(f"the app's evaluation at {which} nodes", self._at_nodes)
        return evaluator, self._at_nodes(0, initial)

    def _at_server(self, round: int, model: Model) -> Metrics:
        if self.is_old:
            evaluation = self.strategy.evaluate(
                round, old.ndarrays_to_parameters([*model.values()])
            )
            return {} if evaluation is None else _numbers(old_evaluation(*evaluation))
        function = self.arguments.get("evaluate_fn")
        if function is None or not takes_flowers_arguments(function):
            return {}
        return _numbers(function(round, to_record(model)) or {})

    def _at_nodes(self, round: int, model: Model) -> Metrics:
        panel = np.linspace(0, self.num_nodes - 1, min(PANEL_SIZE, self.num_nodes)).round()
        # Code at the nodes may count on rounds from 1.
        replies = [self.ask(int(node), self._request(max(1, round), model)) for node in panel]
        outcomes = [_metrics_in(reply) for reply in replies]
        measured = [outcome for outcome in outcomes if not isinstance(outcome, str)]
        if not measured:
            raise PlanError(
                "the app has no evaluation to compare models by: the server has none, and at the "
                f"nodes it fails with: {outcomes[0]} Give the strategy an evaluate_fn."
            )
        key = getattr(unwrapped(self.strategy), "weighted_by_key", "num-examples")
        means = aggregate(measured, key)
        names = dict.fromkeys(name for metrics in measured for name in metrics if name != key)
        return _numbers({name: means.get(name) for name in names})

    def _request(self, round: int, model: Model) -> RecordDict:
        strategy = unwrapped(self.strategy)
        if self.is_old:
            function = getattr(strategy, "on_evaluate_config_fn", None)
            keys = "evaluateins.parameters", "evaluateins.config"
            config = dict(function(round)) if function else {}
        else:
            keys = (
                getattr(strategy, "arrayrecord_key", "arrays"),
                getattr(strategy, "configrecord_key", "config"),
            )
            config = {**(self.arguments.get("evaluate_config") or {}), "server-round": round}
        return RecordDict({keys[0]: to_record(model), keys[1]: ConfigRecord(config)})


def _metrics_in(reply: Message) -> dict[str, Any] | str:
    """Return the metrics in a reply, or the reason why it has none."""
    if reply.has_error():
        return f"{(reply.error.reason or 'an error').rstrip('.')}."
    return old_metrics_of(reply.content) if is_old(reply) else metrics_of(reply.content)


def _numbers(metrics: Mapping[str, Any]) -> Metrics:
    """Return the metrics that are single finite numbers."""
    return {
        name: float(value)
        for name, value in metrics.items()
        if isinstance(value, int | float) and isfinite(value)
    }
