"""A client mod that records each round's mean model for ``compare``, at no simulated cost.

The models from which round t + 1 starts are those after round t. Their mean is the server's model,
or the one that a run without a server would collect if it ended there. With overlap, the nodes
start half an update behind that model, so such a run seems up to half a round slower than it is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from threading import Lock
from typing import Any, NamedTuple

import numpy as np
from flwr.app import Context, Message, MessageType, RecordDict

from flwr_gossip.server_free.arrays.models import Model, num_bytes
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import from_record, metrics_of


@dataclass
class _Sum:
    """A weighted sum of models. Non-float arrays are taken from the first model."""

    arrays: dict[str, np.ndarray] = field(default_factory=dict)
    first: Model = field(default_factory=dict)
    weight: float = 0.0

    def add(self, model: Model, weight: float) -> None:
        if not self.first:
            self.first = model
            floats = {name: array for name, array in model.items() if array.dtype.kind == "f"}
            self.arrays = {
                name: np.zeros(array.shape, np.result_type(array, np.float32))
                for name, array in floats.items()
            }
        if _shapes(model) != _shapes(self.first):  # such a node has a model of its own
            return
        for name, total in self.arrays.items():
            total += weight * model[name].astype(total.dtype, copy=False)
        self.weight += weight

    def mean(self) -> Model:
        means = {
            name: np.asarray(total / self.weight, self.first[name].dtype)
            for name, total in self.arrays.items()
        }
        return {**self.first, **means}


class _Call(NamedTuple):
    """A call of the train function. ``round`` is None if the message does not name it."""

    node_id: int
    round: int | None
    received: dict[str, Model]
    returned: dict[str, Model]
    metrics: dict[str, Any]


class Probe:
    """A Flower mod that sees each call of the app's train function."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._new: list[_Call] = []
        self._round = 0
        self._is_open = False
        self._sum = _Sum()
        self._means: list[tuple[int, Model]] = []
        self.examples: dict[int, float] = {}  # by node id
        self.model_bytes = 0
        self.local_updates: Counter[int] = Counter()  # by round
        self._unclear: list[str] = []
        self.begin("arrays", "num-examples", is_weighted=True)

    def begin(self, arrays_key: str, examples_key: str, is_weighted: bool) -> None:
        """Set the strategy's record keys, and whether its mean is weighted by examples."""
        self._arrays_key = arrays_key
        self._examples_key = examples_key
        self._is_weighted = is_weighted

    def __call__(
        self, msg: Message, ctxt: Context, call_next: Callable[[Message, Context], Message]
    ) -> Message:
        """Pass a message on, and keep its arrays for :meth:`add_calls` if it is for a training."""
        is_training = msg.metadata.message_type.partition(".")[0] == MessageType.TRAIN
        received = _models_in(msg.content) if is_training and msg.has_content() else {}
        if not received:
            return call_next(msg, ctxt)
        round = _round_of(msg)
        reply = call_next(msg, ctxt)
        if isinstance(reply, Message) and reply.has_content():
            returned, metrics = _models_in(reply.content), metrics_of(reply.content)
            with self._lock:
                self._new.append(_Call(ctxt.node_id, round, received, returned, metrics))
        return reply

    def add_calls(self) -> None:
        """Add the models of the latest trainings to their round's sum."""
        with self._lock:
            calls, self._new = self._new, []
            for call in calls:
                self._add(call)

    def end_round(self) -> None:
        """Complete the mean of the trainings so far; raise ``PlanError`` if they had no model."""
        with self._lock:
            self._end_round()
        if self._unclear:
            raise PlanError(
                f"a train message has the ArrayRecords {self._unclear}, and none is named "
                f"{self._arrays_key!r}. Give the strategy the model's name as arrayrecord_key."
            )

    def take(self) -> list[tuple[int, Model]]:
        """Return the new means, each with the round that has led to it."""
        with self._lock:
            means, self._means = self._means, []
        return means

    def _add(self, call: _Call) -> None:
        initial = self._model_among(call.received)
        if not initial:
            self._unclear = list(call.received)
            return
        round = call.round
        if round is None:  # a custom strategy need not send it
            round = self._round + (not self._is_open)
        if round != self._round:
            self._end_round()
        self._round, self._is_open = round, True
        self.local_updates[round] += 1
        reported = call.metrics.get(self._examples_key, call.metrics.get("num_examples"))
        examples = float(reported) if isinstance(reported, int | float) and reported >= 0 else 1.0
        self._sum.add(initial, examples if self._is_weighted else 1.0)
        self.examples[call.node_id] = examples
        self.model_bytes = num_bytes(self._model_among(call.returned) or initial)

    def _model_among(self, records: dict[str, Model]) -> Model:
        if len(records) == 1:
            return next(iter(records.values()))
        return records.get(self._arrays_key, {})

    def _end_round(self) -> None:
        if self._sum.weight:
            self._means.append((self._round - 1, self._sum.mean()))
        self._sum, self._is_open = _Sum(), False


def _models_in(content: RecordDict) -> dict[str, Model]:
    """Return the arrays of each record that has any; {} if they are not numpy's."""
    try:
        return {name: from_record(r) for name, r in content.array_records.items() if r}
    except (TypeError, ValueError):
        return {}


def _shapes(model: Model) -> dict[str, tuple[int, ...]]:
    return {name: array.shape for name, array in model.items()}


def _round_of(msg: Message) -> int | None:
    for config in msg.content.config_records.values():
        if isinstance(round := config.get("server-round"), int):
            return round
    return int(msg.metadata.group_id) if msg.metadata.group_id.isdecimal() else None
