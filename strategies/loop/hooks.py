"""Calls a user's ``configure_train`` and ``configure_evaluate`` overrides, as Flower's loop does.

The ServerApp's loop gets the user's records for each order from these hooks. Each is called once
per round, and may change the config, or edit, omit or add messages. Only the records are taken from
the messages. An active node without a message skips the round; see :mod:`..planning.resting`.

``configure_train`` is called before each round, which costs a round trip on real machines, or a
Flower message if the ServerApp cannot call the peers. ``configure_evaluate`` is called for each
round, but ``super()`` returns messages only every ``evaluate_every`` rounds; each evaluation then
costs a further order. Both can add records, and the metrics of the previous round are there by
then. These things differ from FedAvg:

- They cannot change the model, name an action, or add a slot. The run stops if they try.
- ``arrays`` is not the current model. It is the initial one until the last round has been trained,
  or with ``evaluate_fn`` the model of the latest evaluation.
- They are not called for the rounds before a resumed checkpoint, or for the training of
  ``compare="alone"``; the log warns of each once. A search warns that it uses neither the
  messages of ``configure_evaluate`` nor the metrics of ``aggregate_train``.

The ``aggregate`` methods cost nothing. ``aggregate_evaluate`` is called for each evaluation, with
the records that the clients returned. ``aggregate_train`` is called once for all rounds of a
segment, and each metric in a reply is a list with one value per round. It is for metrics only:
``super().aggregate_train(...)`` usually returns None for the arrays, and always if the clients run
one after another in one process. The run stops if an override returns other arrays, since they
would reach neither the nodes nor the result.

The metrics that these methods return go into the result; those of ``aggregate_train`` count for the
segment's last round. If a method returns none, the result keeps those of ``super()``.

``train_metrics_aggr_fn`` and ``evaluate_metrics_aggr_fn`` get the records that the clients returned
in one round, without the model.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass, field

from flwr.app import ArrayRecord, ConfigRecord, MessageType, RecordDict

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import warn_once
from flwr_gossip.strategies.planning.resting import refilled
from flwr_gossip.strategies.values.order import EvaluationOrder, SegmentOrder, UserRecords

from .contract import CHANGES_ARRAYS, SegmentStrategy, overrides, reads_trainings
from .start_arguments import StartArguments
from .training_run import TrainingRun

_UNSENT = (
    "returns messages that cannot be sent as written: the plan chooses the nodes and the rounds, "
    "and a node gets one message, without an action. Edit or leave out the messages of super()."
)


@dataclass(slots=True)
class Hooks:
    """Gets the user's records for each order of a run, and warns of hooks that have no effect."""

    strategy: SegmentStrategy
    run: TrainingRun
    arguments: StartArguments
    # The last round for which configure_evaluate was called.
    _last_evaluated: int = field(init=False)
    _evaluate_records: dict[int, RecordDict] = field(default_factory=dict)  # its records, by node
    _first_configs: tuple[ConfigRecord, ConfigRecord] = field(init=False)

    def __post_init__(self) -> None:
        self._last_evaluated = self.run.state.last
        self._first_configs = deepcopy((self.arguments.train, self.arguments.evaluate))
        spec = self.run.spec
        is_unused = reads_trainings(self.strategy) or overrides(self.strategy, "configure_evaluate")
        if is_unused and self.strategy.metrics_at_end:
            self._warn(
                "%s is a search, which does not use what aggregate_train and configure_evaluate "
                "return. Use train_metrics_aggr_fn and evaluate_config."
            )
        names = [
            n for n in ("configure_train", "configure_evaluate") if overrides(self.strategy, n)
        ]
        hooks = " or ".join(names)
        if names and spec.resumed and not self.arguments.resuming.has_restored_code:
            self._warn(
                f"%s gets no call of {hooks} for the rounds before the checkpoint. If it changes "
                "the config step by step, compute the values from server_round instead."
            )
        if names and spec.settings.compare != "none":
            self._warn(
                f"%s gets no call of {hooks} while the nodes train alone for the comparison: they "
                "get the configs as they were passed to start."
            )

    def train_records(self, order: SegmentOrder) -> UserRecords:
        """Return the records for the nodes of a segment."""
        by_round = self.arguments.train_by_round
        config = by_round(order.first) if by_round else self.arguments.train
        self._catch_up(order.first - 1)
        if not overrides(self.strategy, "configure_train"):
            return UserRecords(config)
        types = dict.fromkeys(order.tasks, MessageType.TRAIN)
        return UserRecords(config, self._call("configure_train", order.first, config, types))

    def evaluate_records(self, order: EvaluationOrder) -> UserRecords:
        """Return the records for the nodes of an evaluation."""
        config = self.arguments.evaluate
        if not overrides(self.strategy, "configure_evaluate"):
            return UserRecords(config)
        self._catch_up(order.round - 1)
        if self._last_evaluated < order.round:
            types = {
                node: MessageType.EVALUATE if task.evaluate else MessageType.TRAIN
                for node, task in order.tasks.items()
            }
            self._evaluate_records = self._call("configure_evaluate", order.round, config, types)
            self._last_evaluated = order.round
        elif (template := next(iter(self._evaluate_records.values()), None)) is not None:
            # The run ends early, so the round is evaluated again, perhaps by further nodes.
            self._evaluate_records = dict.fromkeys(order.tasks, template) | self._evaluate_records
        return UserRecords(config, self._evaluate_records)

    def close(self) -> None:
        """Undo the hooks' changes to the configs if another training must start from them."""
        settings, arguments = self.strategy.settings, self.arguments
        if settings.compare != "none" or self.strategy.metrics_at_end:
            configs = (arguments.train, arguments.evaluate)
            for config, original in zip(configs, self._first_configs, strict=True):
                config.clear()
                config.update(original)

    def _catch_up(self, last: int) -> None:
        """Call ``configure_evaluate`` for rounds without an evaluation, in case it is stateful."""
        if overrides(self.strategy, "configure_evaluate"):
            for round in range(self._last_evaluated + 1, last + 1):
                self._call("configure_evaluate", round, self.arguments.evaluate, {})
                self._last_evaluated = round

    def _call(
        self, name: str, round: int, config: ConfigRecord, types: Mapping[int, str]
    ) -> dict[int, RecordDict]:
        """Call the hook ``name``, and return its records by node.

        ``types`` maps each node that ``super()`` addresses to its message type.
        """
        roster, arrays = self.run.roster, self.run.state.result.arrays
        addressees = [(roster.members[n].node_id, types[n]) for n in types if n in roster.live]
        hook = getattr(self.strategy, name)
        with self.strategy._addressing(addressees):
            messages = list(hook(round, ArrayRecord(dict(arrays)), config, roster.grid))
        for addon in self.run.addons:
            if fault := addon.check_messages(messages, round, name == "configure_evaluate"):
                raise PlanError(f"{type(self.strategy).__name__} {fault}")
        by_node = {roster.node_of(m.metadata.dst_node_id): m.content for m in messages}
        kinds = {m.metadata.message_type.removesuffix(".default") for m in messages}
        has_actions = not kinds <= {MessageType.TRAIN, MessageType.EVALUATE}
        unplanned = (by_node.keys() & roster.live) - types.keys()
        if unplanned and name == "configure_train":
            unplanned -= set(refilled(self.run.state.plan, round, by_node.keys()))
        if has_actions or unplanned or len(by_node) < len(messages):
            raise PlanError(f"{type(self.strategy).__name__}.{name} {_UNSENT}")
        key = self.strategy.settings.arrayrecord_key
        sent = {id(content[key]): content[key] for content in by_node.values() if key in content}
        if any(record != arrays for record in sent.values()):
            raise PlanError(f"{type(self.strategy).__name__}.{name} {CHANGES_ARRAYS}")
        return by_node

    def _warn(self, text: str) -> None:
        warn_once(self.strategy._warnings, text, text, type(self.strategy).__name__)
