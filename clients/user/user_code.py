"""Wraps the user's train and evaluate functions, so that a client can call them in each round.

Each call gets an ordinary Flower message with the model and the config, as if a server had sent it.
"""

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
    """Run ``job`` without setting up a client's environment; the default for ``as_client``."""
    return job()


@dataclass(frozen=True, slots=True)
class UserCode:
    """The user's functions with their mods, during one message of the ServerApp.

    Each call gets a new message with a copy of ``metadata``. ``as_client`` runs other user code,
    such as a mixer, with the modules and data of the node's client.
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
        """Return a copy with a snapshot of the private layers, unaffected by later training."""
        return replace(self, private=self.private.snapshot()) if self.private else self

    @property
    def is_simulated(self) -> bool:
        """True in a simulation. A real site has a peer, whatever the ServerApp says."""
        return bool(self.run.local) and "gossip-peer" not in self.ctxt.node_config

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
        extra_records: Mapping[str, Model],
    ) -> RecordDict:
        """Return the records for the function of this ``kind``, "train" or "evaluate"."""
        arranged = layout.arranged(self.full_model(model))
        call_config = _config_in(round, config, self.adapter.as_sent)
        return self.adapter.wrap(arranged, extra_records, call_config, kind == MessageType.EVALUATE)

    @contextmanager
    def message(self, kind: str, round: int, content: RecordDict) -> Iterator[Message]:
        """Yield the message for one call. The caller must not keep ``content``, which is freed."""
        metadata = copy(self.metadata)
        is_same_kind = metadata.message_type.partition(".")[0] == kind
        if not is_same_kind:  # else keep the type, which may name an action
            metadata.message_type = kind
        # An evaluation keeps its group id, since a server that evaluates before it trains assigns
        # the evaluation to the next round.
        if not (is_same_kind and kind == MessageType.EVALUATE and metadata.group_id):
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
        user_records: Mapping[str, Any],
    ) -> EvaluationOutcome:
        """Call the evaluate function; a failure is recorded in the outcome instead of raised."""
        kind = MessageType.EVALUATE
        with self.message(kind, round, self.content(kind, round, config, model, layout, {})) as msg:
            msg.content.update(user_records)
            started_at = time.monotonic()
            try:
                return self._call_evaluate(msg, round, started_at)
            except Exception as error:
                fault = fault_of(error, kind, msg.content, self.run)
                return EvaluationOutcome(round, time.monotonic() - started_at, fault=fault)

    def _call_evaluate(self, msg: Message, round: int, started_at: float) -> EvaluationOutcome:
        reply = checked_reply(self.evaluate(msg, self.ctxt), "evaluate")
        seconds = time.monotonic() - started_at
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
