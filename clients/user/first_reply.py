"""Keeps the calls of the first segment, in case it begins again with other shapes.

No peer would accept a model with other shapes than the initial ones, so a node only reports them.
If all such nodes report the same and no other model has counted, the ServerApp sends the first
segment again. Each kept call then takes the place of a second one, whatever it has given. So the
user's function runs at most once in each round, as with FedAvg.

The calls are in the node's Flower context only between two messages, when no code of the user runs.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, RecordDict

from flwr_gossip.clients.exchange import Exchange, Mixed
from flwr_gossip.clients.outcomes import Fault, Noise, Progress, TrainReply, Work
from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.messages import FIRST_REPLY_RECORD, OTHER_SHAPES

from .records import record_of

NO_START = "no model has arrived, and the initial arrays have other shapes than the trained ones."

Calls = dict[int, TrainReply | Fault]
"""Round -> the result of a call of the train function. Only that of round 1 can be a reply."""

_PREFIX = f"{FIRST_REPLY_RECORD}."

_ROUNDING = 1e-5
"""A mean of equal models in float32 differs from them by less than this share."""


def calls_in(work: Work) -> Calls:
    """Return the calls of a first segment; none if a model has counted, which settles the shapes.

    A node trains after round 1 only if it has not heard of the other shapes. It then has no model
    to start from when the segment begins again, so such a round fails in any case.
    """
    calls: Calls = {}
    for one in work.rounds:
        if one.progress.has_trained_model:
            return {}
        fault = work.fault if one.round == work.failed_round else None
        if one.training.call_s is None and fault is None:
            continue
        result = one.training.reply or one.training.fault or fault
        calls[one.round] = result if result and one.round == 1 else Fault(NO_START)
    return calls


def without_arrays(reply: TrainReply) -> TrainReply:
    """Return a copy of a reply that has no examples, so that its arrays do not matter."""
    content = RecordDict()
    for key, record in reply.content.items():
        if not isinstance(record, ArrayRecord):
            content[key] = deepcopy(record)
    return reply._replace(content=content)


def keep_calls(state: RecordDict, calls: Calls) -> None:
    """Store calls in the node's Flower context, which lasts until the next message.

    ``LocalDpMod`` refuses other shapes, so only the noise of Opacus needs to be kept.
    """
    if not calls:
        return
    kept = ConfigRecord({"rounds": list(calls)})
    first = calls.get(1)
    if isinstance(first, Fault):
        kept["reason"] = _encodable(first.reason)
        kept["traceback"] = _encodable(first.traceback)
        kept["is_invalid"] = first.is_invalid
    elif first is not None:
        kept["keys"] = list(first.content)
        kept["call_s"] = first.call_s
        kept["drew_seeded"] = first.noise.drew_seeded
        kept["is_predictable"] = first.noise.is_predictable
        for key, record in first.content.items():
            state[_PREFIX + key] = record
    state[FIRST_REPLY_RECORD] = kept


def take_calls(state: RecordDict) -> Calls:
    """Remove the kept calls from the node's Flower context, and return them."""
    if record_of(state, FIRST_REPLY_RECORD, ConfigRecord) is None:
        return {}
    kept: dict[str, Any] = dict(state.pop(FIRST_REPLY_RECORD))
    calls: Calls = dict.fromkeys(kept["rounds"], Fault(NO_START))
    if "reason" in kept:
        calls[1] = Fault(kept["reason"], kept["traceback"], kept["is_invalid"])
    elif "keys" in kept:
        content = RecordDict({key: state.pop(_PREFIX + key) for key in kept["keys"]})
        noise = Noise(drew_seeded=kept["drew_seeded"], is_predictable=kept["is_predictable"])
        calls[1] = TrainReply(content, kept["call_s"], noise)
    return calls


def _encodable(text: str) -> str:
    """Return a text without half surrogate pairs, with which Flower could not store the context."""
    return text.encode(errors="backslashreplace").decode()


def awaits_shapes(exchange: Exchange, mixed: Mixed, progress: Progress) -> bool:
    """Return whether the first segment is likely to begin again, so that a training would be lost.

    One node with other shapes cannot hold up the others: they have a model that was trained.
    """
    if not progress.layout.follows_shapes or progress.has_trained_model:
        return False
    is_told = any(one.reason.endswith(OTHER_SHAPES) for one in mixed.missing)
    return (is_told or progress.awaits_shapes) and _is_initial(exchange, mixed.model)


def is_placeholder(exchange: Exchange, mixed: Mixed, layout: ArrayLayout) -> bool:
    """Return whether the mixed model is the one that only stands in for the initial arrays."""
    if not layout.has_stand_ins:
        return False
    if mixed.next_round == 1:
        return True
    # Nodes without examples pass their start on, so an average of their models is no better.
    has_weight = any(notes.examples != 0 for notes in mixed.received_metadata.by_slot.values())
    if mixed.is_average and has_weight:
        return False
    return _is_initial(exchange, mixed.model)


def _is_initial(exchange: Exchange, model: Model) -> bool:
    """Return whether a model is the initial one, or a mean of copies that nodes have passed on."""
    return all(
        model[name].shape == array.shape
        and np.allclose(model[name], array, rtol=_ROUNDING, atol=0, equal_nan=True)
        for name, array in exchange.initial().items()
    )
