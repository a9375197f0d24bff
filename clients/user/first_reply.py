"""Caches the first segment's train calls, in case the segment restarts with other array shapes.

No peer accepts a model with other shapes than the initial arrays, so a node only reports them. If
all such nodes report the same shapes and no other model has counted, the ServerApp restarts the
segment, with placeholder zeros for the reshaped arrays. Cached results, even failures, then replace
the calls, so the user's function runs at most once per round, as with FedAvg. Wider floats than the
initial ones restart the segment too, but need no placeholders.

The cache is in the node's Flower context only between messages, when no user code runs.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from msgspec import msgpack

from flwr_gossip.clients.exchange import Exchange, Mixed
from flwr_gossip.clients.outcomes import Fault, Noise, Progress, TrainReply, Work
from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.messages import FIRST_REPLY_RECORD, OTHER_SHAPES

from .records import record_of

NO_START = "no model has arrived, and the initial arrays have other shapes than the trained ones."

Calls = dict[int, TrainReply | Fault]
"""Round -> the result of a call of the train function. Only round 1 can have a reply."""

_PREFIX = f"{FIRST_REPLY_RECORD}."

_ROUNDING = 1e-5
"""The relative rounding error of a mean of equal float32 models is below this."""


def calls_in(work: Work) -> Calls:
    """Return the calls to cache; none if a model has counted, which settles the shapes.

    A node trains after round 1 only if it has not learned of the other shapes. After the restart it
    has no model to start from, so such a round fails in any case.
    """
    calls: Calls = {}
    for outcome in work.rounds:
        if outcome.progress.has_trained_model:
            return {}
        fault = work.fault if outcome.round == work.failed_round else None
        if outcome.training.call_s is None and fault is None:
            continue
        result = outcome.training.reply or outcome.training.fault or fault
        calls[outcome.round] = result if result and outcome.round == 1 else Fault(NO_START)
    return calls


def without_arrays(reply: TrainReply) -> TrainReply:
    """Copy a reply without its arrays, which do not matter if it has no examples."""
    content = RecordDict()
    for key, record in reply.content.items():
        if not isinstance(record, ArrayRecord):
            content[key] = deepcopy(record)
    return reply._replace(content=content)


def keep_calls(state: RecordDict, calls: Calls) -> None:
    """Store calls in the node's Flower context, which lasts until the next message."""
    if not calls:
        return
    header = ConfigRecord({"rounds": list(calls)})
    first = calls.get(1)
    if isinstance(first, Fault):
        header["reason"] = _encodable(first.reason)
        header["traceback"] = _encodable(first.traceback)
        header["is_invalid"] = first.is_invalid
    elif first is not None:
        header["keys"] = list(first.content)
        header["call_s"] = first.call_s
        header["noise"] = msgpack.encode(first.noise)
        for key, record in first.content.items():
            state[_PREFIX + key] = record
    state[FIRST_REPLY_RECORD] = header


def take_calls(state: RecordDict) -> Calls:
    """Remove the kept calls from the node's Flower context, and return them."""
    if record_of(state, FIRST_REPLY_RECORD, ConfigRecord) is None:
        return {}
    header: dict[str, Any] = dict(state.pop(FIRST_REPLY_RECORD))
    calls: Calls = dict.fromkeys(header["rounds"], Fault(NO_START))
    if "reason" in header:
        calls[1] = Fault(header["reason"], header["traceback"], header["is_invalid"])
    elif "keys" in header:
        content = RecordDict({key: state.pop(_PREFIX + key) for key in header["keys"]})
        noise = msgpack.decode(header["noise"], type=Noise)
        calls[1] = TrainReply(content, header["call_s"], noise)
    return calls


def _encodable(text: str) -> str:
    """Escape lone surrogates, with which Flower could not store the context."""
    return text.encode(errors="backslashreplace").decode()


def awaits_shapes(exchange: Exchange, mixed: Mixed, progress: Progress) -> bool:
    """Return whether the first segment is likely to restart, so that training would be wasted.

    A single node with other shapes cannot hold up the others, since they have a trained model.
    """
    if not progress.layout.may_restart or progress.has_trained_model:
        return False
    is_notified = any(model.reason.endswith(OTHER_SHAPES) for model in mixed.missing)
    return (is_notified or progress.awaits_shapes) and _is_initial(exchange, mixed.model)


def is_placeholder(exchange: Exchange, mixed: Mixed, layout: ArrayLayout) -> bool:
    """Return whether the mixed model is only the placeholder for the initial arrays."""
    if not layout.has_stand_ins:
        return False
    if mixed.next_round == 1:
        return True
    # Nodes without examples republish their start, so their average may be the placeholder too.
    has_weight = any(m.examples != 0 for m in mixed.received_metadata.by_slot.values())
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
