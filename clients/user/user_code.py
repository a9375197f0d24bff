"""The user's ClientApp as a round sees it: the messages for its functions, and their calls."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, replace
from typing import Any

from flwr.app import ConfigRecord, Context, Message, MessageType, Metadata, RecordDict

from flwr_gossip.clients.outcomes import EvaluationOutcome, Fault
from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.flower_internals import ClientAppCallable, filled, message_with
from flwr_gossip.server_free.messages.requests import RunSetup
from flwr_gossip.server_free.support.garbage import collector

from .adapters import Adapter, checked_reply
from .private_layers import PrivateLayers
from .records import free_content
from .user_errors import fault_of


def directly(context: Context, job: Callable[[], Any]) -> Any:
    """Return the result of a job, for a client that needs no surroundings of its own."""
    return job()


@dataclass(frozen=True, slots=True)
class UserCode:
    """The user's functions with their mods, during one message of the ServerApp.

    Each call gets a message of its own, with a copy of that one's ``metadata``. ``as_client``
    runs other code of the user, such as a mixer, with the modules and data of the node's client.
    """

    train: ClientAppCallable
    evaluate: ClientAppCallable
    adapter: Adapter
    private: PrivateLayers | None
    metadata: Metadata
    ctxt: Context
    run: RunSetup
    as_client: Callable[[Context, Callable[[], Any]], Any]

    def with_current_layers(self) -> UserCode:
        """Return the same code, which later trainings give no other private layers."""
        return replace(self, private=self.private.snapshot()) if self.private else self

    def full_model(self, model: Model) -> Model:
        """Return a model that nodes have exchanged, with this node's private layers."""
        return self.private.complete(model) if self.private else model

    def content(
        self,
        kind: str,
        round: int,
        config: Mapping[str, Any],
        model: Model,
        layout: ArrayLayout,
        beside: Mapping[str, Model],
    ) -> RecordDict:
        """Return the records for the function of this ``kind``, "train" or "evaluate"."""
        arranged = layout.arranged(self.full_model(model))
        own_config = _config_in(round, config, self.adapter.as_sent)
        return self.adapter.wrap(arranged, beside, own_config, kind == MessageType.EVALUATE)

    @contextmanager
    def message(self, kind: str, round: int, content: RecordDict) -> Iterator[Message]:
        """Yield the message for one call. The caller must not keep ``content``, which is freed."""
        metadata = copy(self.metadata)
        is_asked = metadata.message_type.partition(".")[0] == kind
        if not is_asked:  # else it may name an action
            metadata.message_type = kind
        # A server that evaluates before it trains counts that to the next round.
        if not (is_asked and kind == MessageType.EVALUATE and metadata.group_id):
            metadata.group_id = self.adapter.group_id(round, metadata.group_id)
        msg = message_with(content, metadata)
        del content
        with collector.after_call():
            try:
                yield msg
            finally:
                free_content(msg)

    def evaluation(
        self,
        round: int,
        config: Mapping[str, Any],
        model: Model,
        layout: ArrayLayout,
        added: Mapping[str, Any],
    ) -> EvaluationOutcome:
        """Run the evaluate function, with further records ``added``; its failure is an outcome."""
        kind = MessageType.EVALUATE
        with self.message(kind, round, self.content(kind, round, config, model, layout, {})) as msg:
            msg.content.update(added)
            began = time.monotonic()
            try:
                return self._evaluated(msg, round, began)
            except Exception as error:
                fault = fault_of(error, kind, msg.content, self.run)
                return EvaluationOutcome(round, time.monotonic() - began, fault=fault)

    def _evaluated(self, msg: Message, round: int, began: float) -> EvaluationOutcome:
        reply = checked_reply(self.evaluate(msg, self.ctxt), "evaluate")
        seconds = time.monotonic() - began
        if reply.has_error():
            fault = Fault(reply.error.reason or f"error code {reply.error.code}")
            return EvaluationOutcome(round, seconds, fault=fault, error=reply.error)
        metrics = self.adapter.metrics(reply.content)
        if not self.run.wishes.evaluate_records:
            return EvaluationOutcome(round, seconds, metrics)
        records = self.adapter.records(reply.content, without=[self.run.arrays_key])
        return EvaluationOutcome(round, seconds, metrics, records)


def _config_in(round: int, config: Mapping[str, Any], as_sent: bool) -> ConfigRecord:
    """Return a copy of the user's config with the round; the user's function may modify it."""
    copied = config.copy() if isinstance(config, ConfigRecord) else ConfigRecord(dict(config))
    for key, value in config.items():
        if isinstance(value, list):
            copied[key] = value.copy()
    return copied if as_sent else filled(copied, {"server-round": round})
