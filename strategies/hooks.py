"""Calls the ``configure_train`` and ``configure_evaluate`` of a subclass, as Flower's loop does.

Each is called once per round, and may change the config, edit the messages, leave some out or write
its own. The plan still decides who is active: only the records are taken from the messages.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field

from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, RecordDict
from msgspec.structs import replace

from ..server_free.messages import RECORD, SegmentRequest, read_request
from ..server_free.support.logs import warn_once
from .contract import SegmentStrategy, overrides
from .run import TrainingRun
from .settings import Settings
from .startup import StartArguments

_PACKAGE = f"{__package__}."

_ONE_ROUND = (
    "%s overrides configure_train, so each round needs a Flower message of its own, whatever "
    "rounds_per_message is. On real machines that adds about 6 s to each round. To avoid it, "
    'compute the values in the train function from config["server-round"], and log with on_round.'
)
_OLD_ARRAYS = (
    "Unlike with FedAvg, the argument arrays is the initial model until the last round has been "
    "trained, or with evaluate_fn the model of the latest evaluation."
)
_NO_MODELS = (
    "%s overrides aggregate_train, but the replies do not have each node's model, and super() "
    "usually or always returns None for the arrays. Arrays that it returns do not reach the nodes. "
    "To save the model, use evaluate_fn or result.arrays; to change it, do so in the ClientApp."
)


@dataclass(slots=True)
class Hooks:
    """Writes the messages of one run, with the changes that the strategy's class makes to them."""

    strategy: SegmentStrategy
    training: TrainingRun
    arguments: StartArguments
    _evaluated: int = field(init=False)  # the last round for which configure_evaluate was called
    _evaluation: dict[int, RecordDict] = field(
        default_factory=dict
    )  # its records, by Flower node id
    _first_configs: tuple[ConfigRecord, ConfigRecord] = field(init=False)

    def __post_init__(self) -> None:
        self._evaluated = self.training.last
        self._first_configs = deepcopy((self.arguments.train, self.arguments.evaluate))
        planner = self.training.planner
        # The search has an aggregate_train of its own.
        if not getattr(self.strategy.aggregate_train, "__module__", "").startswith(_PACKAGE):
            self._warn(_NO_MODELS)
        names = [
            n for n in ("configure_train", "configure_evaluate") if overrides(self.strategy, n)
        ]
        is_slower = not planner.runtime.sequential and planner.settings.rounds_per_message != 1
        if "configure_train" in names and is_slower:
            self._warn(f"{_ONE_ROUND} {_OLD_ARRAYS}")
        elif names:
            self._warn(f"%s overrides {' and '.join(names)}. {_OLD_ARRAYS}")
        hooks = " or ".join(names)
        if names and planner.resumed:
            self._warn(
                f"%s gets no call of {hooks} for the rounds before the checkpoint. If it changes "
                "the config step by step, compute the values from server_round instead."
            )
        if names and planner.settings.compare != "none":
            self._warn(
                f"%s gets no call of {hooks} while the nodes train alone for the comparison: they "
                "get the configs as they were passed to start."
            )

    def train_messages(self, first: int) -> list[Message]:
        """Start the segment whose first round is ``first``, and return its messages."""
        training, config = self.training, self.arguments.train
        self._catch_up(first - 1)
        drafts = training.start_segment(first, config)
        if not overrides(self.strategy, "configure_train"):
            return drafts
        written = self._call("configure_train", first, config, drafts)
        return with_records(drafts, written, self.strategy.settings)

    def evaluation_messages(self) -> list[Message]:
        """Return the messages of an evaluation after the current round."""
        round, config = self.training.last, self.arguments.evaluate
        drafts = self.training.evaluation_messages(round, config, type(self.strategy).__name__)
        if not overrides(self.strategy, "configure_evaluate"):
            return drafts
        self._catch_up(round - 1)
        if self._evaluated < round:
            self._evaluation = self._call("configure_evaluate", round, config, drafts)
            self._evaluated = round
        elif (other := next(iter(self._evaluation.values()), None)) is not None:
            # The run ends early, so the round is evaluated again, perhaps by further nodes.
            self._evaluation = dict.fromkeys(_by_node(drafts), other) | self._evaluation
        return with_records(drafts, self._evaluation, self.strategy.settings)

    def close(self) -> None:
        """Restore the configs if another training follows, which must start from the same ones."""
        settings, arguments = self.strategy.settings, self.arguments
        if settings.rehearsal or settings.compare != "none" or self.strategy.metrics_at_end:
            configs = (arguments.train, arguments.evaluate)
            for config, first in zip(configs, self._first_configs, strict=True):
                config.clear()
                config.update(first)

    def _catch_up(self, last: int) -> None:
        """Call ``configure_evaluate`` for the rounds without an evaluation: it may have a state."""
        if overrides(self.strategy, "configure_evaluate"):
            for round in range(self._evaluated + 1, last + 1):
                self._call("configure_evaluate", round, self.arguments.evaluate, [])
                self._evaluated = round

    def _call(
        self, name: str, round: int, config: ConfigRecord, drafts: list[Message]
    ) -> dict[int, RecordDict]:
        """Return a hook's records by Flower node id; its ``super()`` returns the ``drafts``."""
        training, key = self.training, self.strategy.settings.arrayrecord_key
        training.drafts, arrays = drafts, ArrayRecord(dict(training.result.arrays))
        hook = getattr(self.strategy, name)
        messages = _by_node(hook(round, arrays, config, training.roster.grid))
        training.drafts = []
        sent = {id(r): r for m in messages.values() if (r := m.content.get(key)) is not None}
        if any(record != training.result.arrays for record in sent.values()):
            self._warn(
                f"%s.{name} changes the arrays, which has no effect: the nodes get their models "
                "from each other. Change them in the ClientApp."
            )
        return {node_id: message.content for node_id, message in messages.items()}

    def _warn(self, text: str) -> None:
        warn_once(self.strategy._warnings, text, text, type(self.strategy).__name__)


def with_records(
    drafts: list[Message], written: Mapping[int, RecordDict], settings: Settings
) -> list[Message]:
    """Return the ``drafts`` with the records that the user's code has ``written`` for each node.

    A node without any neither trains nor evaluates, but must still tell its readers,
    or pass on and save the final model.
    """
    for node_id, draft in _by_node(drafts).items():
        if (own := written.get(node_id)) is None:
            request = read_request(dict(draft.content[RECORD].items()))
            if isinstance(request, SegmentRequest):
                request = replace(request, sits_out=True)
            else:
                request = replace(request, evaluate=False)
            draft.content[RECORD] = ConfigRecord(request.to_values())
            draft.metadata.message_type = MessageType.TRAIN
            continue
        plugin = {k: record for k, record in draft.content.items() if k.startswith(RECORD)}
        users = {k: r for k, r in own.items() if k != settings.arrayrecord_key}
        draft.content = RecordDict({settings.configrecord_key: ConfigRecord()} | users | plugin)
    return drafts


def _by_node(messages: Iterable[Message]) -> dict[int, Message]:
    return {message.metadata.dst_node_id: message for message in messages}
