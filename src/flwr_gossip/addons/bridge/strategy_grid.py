"""A proxy for Flower's ``Grid`` that turns a strategy's messages into decentralized rounds.

A project's strategy of the Message API gets it at the ServerApp. Its train and evaluate messages go
to the :class:`.FlowerLoopRun`, and train replies return with placeholders for the arrays.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from math import inf
from time import monotonic
from typing import Any, NoReturn
from uuid import uuid4

from flwr.app import ArrayRecord, ConfigRecord, Error, Message, MessageType, RecordDict
from flwr.serverapp import Grid

from flwr_gossip.server_free.flower_internals import (
    ErrorCode,
    content_of,
    find_function,
    set_message_id,
    unavailable,
)
from flwr_gossip.server_free.flower_internals.polling import OWN_POLLING
from flwr_gossip.server_free.support.logs import warn_once
from flwr_gossip.server_free.support.patching import wrapped
from flwr_gossip.strategies.values.order import Header

from .arrays.deferred import Deferred
from .arrays.patches import Method
from .arrays.sealed import SealedRecord
from .flower_loop_run import FlowerLoopRun
from .rounds import Reply, Sent


class StrategyGrid:
    """Turns train and evaluate messages into rounds, and passes all others on to ``grid``.

    ``poll_limit_s`` is the longest wait that a polling loop of the strategy is known to accept.
    """

    records_itself = True

    def __init__(self, run: FlowerLoopRun, grid: Grid, poll_limit_s: float) -> None:
        self._flower_run = run
        self._poll_limit_s = poll_limit_s
        self._grid = grid
        self._expected = 0  # the round whose train messages Flower's loop is about to send
        self.latest_round = 0  # the last requested round, even if it was skipped
        self._has_flowers_loop = False
        self._round_offset = 0  # rounds that Flower's current loop does not count
        self._sampling = 0  # the round for whose training the strategy is choosing nodes
        self._pending_replies: dict[str, Message] = {}  # replies that wait for pull_messages

    def __getattr__(self, name: str) -> Any:
        return getattr(self._grid, name)

    def begin_loop(self) -> None:
        """Note that Flower's own loop runs the rounds."""
        self._has_flowers_loop = True
        flower_run = self._flower_run
        self._round_offset = flower_run.round - flower_run.run.spec.resumed
        if self._round_offset and not flower_run.run.spec.orders_models:
            remedy = f"With {flower_run.strategy.planned_by}, a run has only one."
            remedy += f" {flower_run.strategy.without_plan}"
            flower_run.refusals.refuse("begins a second loop", flower_run.round + 1, remedy)

    def round_of(self, server_round: int) -> int:
        """Return the run's round for a ``server_round``, which each loop counts from 1."""
        return self._round_offset + server_round

    def expect(self, round: int) -> None:
        """Treat the next batch of messages as the training of ``round``, even if it is empty."""
        self._expected = round

    @contextmanager
    def sampling(self, round: int) -> Iterator[None]:
        """Patch ``sample_nodes`` to return a round's active nodes, if a plan imposes them."""
        function = find_function("sample_nodes", ["grid", "min_available_nodes", "sample_size"])
        is_imposed = self._flower_run.strategy.imposes_nodes
        self._sampling = round
        try:
            with wrapped(function, _sample_nodes) if function and is_imposed else nullcontext():
                yield
        finally:
            self._sampling = 0

    def get_node_ids(self) -> list[int]:
        """Return the nodes that the strategy can choose from."""
        return self._flower_run.node_ids(list(self._grid.get_node_ids()))

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> list[Message]:
        """Return the replies that have come in time."""
        messages = list(messages)
        forwarded = [message for message in messages if not _kind(message)]
        replies = [reply for _, reply in self._execute(messages, timeout) if reply]
        if forwarded:
            replies += self._check_forwarded(
                self._grid.send_and_receive(forwarded, timeout=timeout)
            )
        return replies

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Run a round synchronously. Each message gets a reply, so that no loop polls in vain."""
        messages = list(messages)
        forwarded = [message for message in messages if not _kind(message)]
        ids = list(self._grid.push_messages(forwarded)) if forwarded else []
        started_at = self._now()
        for message, reply in self._execute(messages, None):
            ids.append(message.metadata.message_id)
            self._pending_replies[ids[-1]] = reply or unavailable(message)
        if (waited_s := self._now() - started_at) > self._poll_limit_s:
            warn_once(self._flower_run.arguments.warned, "polling", OWN_POLLING, round(waited_s, 1))
        return ids

    def _now(self) -> float:
        if self._flower_run.strategy.strategy_info.setting.has_network:
            return self._flower_run.result.simulated_seconds or 0.0
        return monotonic()

    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> list[Message]:
        """Return the replies to these messages, by default to all; each only once."""
        requested = message_ids if reply_to_message_ids is None else reply_to_message_ids
        ids = list(self._pending_replies if requested is None else requested)
        forwarded = [id for id in ids if id not in self._pending_replies]
        replies = [self._pending_replies.pop(id) for id in ids if id in self._pending_replies]
        if requested is None and not replies:
            return self._check_forwarded(self._grid.pull_messages())
        return replies + self._check_forwarded(
            self._grid.pull_messages(forwarded) if forwarded else ()
        )

    def _check_forwarded(self, replies: Iterable[Message]) -> list[Message]:
        """Return the replies to forwarded messages, but refuse train replies with arrays."""
        replies = list(replies)
        for reply in replies:
            is_train = reply.metadata.message_type.partition(".")[0] == MessageType.TRAIN
            if is_train and reply.has_content() and reply.content.array_records:
                self._refuse_without_model()
        return replies

    def _refuse_without_model(self) -> NoReturn:
        remedy = "The nodes train a model that is sent to them: add an ArrayRecord."
        self._flower_run.refusals.refuse("sends no model", self._flower_run.round + 1, remedy)

    def _execute(
        self, messages: list[Message], timeout: float | None
    ) -> list[tuple[Message, Message | None]]:
        """Run the evaluate messages, then the train messages; pair each with its reply or None."""
        flower_run = self._flower_run
        train = [message for message in messages if _kind(message) == MessageType.TRAIN]
        evaluate = [message for message in messages if _kind(message) == MessageType.EVALUATE]
        replies: list[Reply | None] = []
        # Flower's loop sends only evaluations that are due, so any other is the strategy's own.
        runs_extra = (
            self._has_flowers_loop and flower_run.is_open and flower_run.run.spec.orders_models
        )
        if evaluate and (flower_run.is_due(flower_run.round, evaluating=True) or runs_extra):
            replies += flower_run.evaluate(self._to_sent(evaluate), _deadline(evaluate, timeout))
        else:
            replies += [None] * len(evaluate)
        round = self._expected or flower_run.round + 1
        is_round = bool(train or self._expected)
        if train and self._has_flowers_loop and not self._expected:
            flower_run.insert_round()
            self._round_offset += 1
        self._expected = 0
        if is_round:
            flower_run.reach(round)
            self.latest_round = round
        if is_round and flower_run.is_due(round):
            recipients = flower_run.readdressed([m.metadata.dst_node_id for m in train])
            train = [_addressed_to(id, train[index]) for index, id in recipients]
            replies += flower_run.train(round, self._to_sent(train), _deadline(train, timeout))
        else:
            replies += [None] * len(train)
        for message in (*evaluate, *train):
            set_message_id(message, uuid4().hex)
        pairs = zip((*evaluate, *train), replies, strict=True)
        return [(message, _reply_to(message, reply)) for message, reply in pairs]

    def _to_sent(self, messages: list[Message]) -> list[Sent]:
        settings, sent = self._flower_run.strategy.settings, []
        for message in messages:
            content, metadata = message.content, message.metadata
            key = model_key(content, settings.arrayrecord_key)
            if key is None:
                self._refuse_without_model()
            records = RecordDict({name: record for name, record in content.items() if name != key})
            configs = [name for name, record in records.items() if isinstance(record, ConfigRecord)]
            uses_default = settings.configrecord_key in configs or not configs
            keys = key, settings.configrecord_key if uses_default else configs[0]
            header = Header(metadata.message_type, metadata.group_id)
            model = content_of(content[key])  # type: ignore[arg-type]
            sent.append(Sent(metadata.dst_node_id, model, records, header, keys))
        return sent


def _sample_nodes(
    original: Method, /, grid: Any, min_available_nodes: int, sample_size: int
) -> Any:
    sampled, offered = original(grid, min_available_nodes, sample_size)
    if isinstance(grid, StrategyGrid) and grid._sampling:
        sampled = grid._flower_run.drawn(grid._sampling, sample_size, evaluating=False)
    return sampled, offered


def model_key(content: RecordDict, default_key: str) -> str | None:
    """Return the key of the model among the records of a message; None if it has no arrays."""
    records = {key: record for key, record in content.items() if isinstance(record, ArrayRecord)}
    means = [key for key, record in records.items() if isinstance(content_of(record), Deferred)]
    return default_key if default_key in records else next(iter(means or records), None)


def _kind(message: Message) -> str:
    """Return "train" or "evaluate"; "" for a message that has nothing to do with the model."""
    kind, _, action = message.metadata.message_type.partition(".")
    if kind == MessageType.TRAIN and not action:
        return kind
    # Projects also use actions such as "train.statistics" that only query the nodes.
    has_model = model_key(message.content, "") is not None
    return kind if has_model and kind in (MessageType.TRAIN, MessageType.EVALUATE) else ""


def _addressed_to(node_id: int, message: Message) -> Message:
    """Return the message, or a copy of it if it is for another node."""
    metadata = message.metadata
    if metadata.dst_node_id == node_id:
        return message
    return Message(message.content, node_id, metadata.message_type, group_id=metadata.group_id)


def _deadline(messages: list[Message], timeout: float | None) -> float:
    """Return the seconds to wait. Flower drops a reply once its message has expired."""
    longest = max((message.metadata.ttl for message in messages), default=1.0)
    return min(inf if timeout is None else timeout, longest)


def _reply_to(message: Message, reply: Reply | None) -> Message | None:
    if reply is None or reply.is_late:
        return None
    if reply.records is None:
        error = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reply.failure)
        return Message(error, reply_to=message)
    if reply.trained is None:
        return Message(reply.records, reply_to=message)
    model = {reply.trained.key: SealedRecord.of(reply.trained.tensors)}
    return Message(RecordDict(model | dict(reply.records.items())), reply_to=message)
