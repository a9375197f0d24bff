"""Keeps the reply of a first training whose arrays have other shapes than the initial ones.

No peer would accept such a model, so the node only reports its shapes. If all nodes report the
same, the ServerApp sends the first segment again, now with these shapes. The kept reply then takes
the place of a second call, so the user's function runs once in each round, as with FedAvg. Only a
node that had no examples, or whose training failed, has no such reply and is called again.
"""

from __future__ import annotations

from typing import Any

from flwr.app import ConfigRecord, RecordDict

from ...server_free.arrays.layouts import ArrayLayout
from ...server_free.arrays.models import Model, same_bits
from ...server_free.messages import FIRST_REPLY_RECORD, OTHER_SHAPES
from ..exchange import Exchange, Mixed
from ..noise import Noise, TrainReply
from ..outcomes import Progress
from .records import record_of

NO_START = "no model has arrived, and the initial arrays have other shapes than the trained ones."

_PREFIX = f"{FIRST_REPLY_RECORD}."


def keep_reply(state: RecordDict, reply: TrainReply) -> None:
    """Store a reply in the node's Flower context, which lasts until the next message.

    ``LocalDpMod`` refuses other shapes, so only the noise of Opacus needs to be kept.
    """
    state[FIRST_REPLY_RECORD] = ConfigRecord(
        {
            "keys": list(reply.content),
            "call_s": reply.call_s,
            "drew_seeded": reply.noise.drew_seeded,
            "is_predictable": reply.noise.is_predictable,
        }
    )
    for key, record in reply.content.items():
        state[_PREFIX + key] = record


def take_reply(state: RecordDict) -> TrainReply | None:
    """Remove the kept reply from the node's Flower context and return it, if there is one."""
    if record_of(state, FIRST_REPLY_RECORD, ConfigRecord) is None:
        return None
    kept: dict[str, Any] = dict(state.pop(FIRST_REPLY_RECORD))
    content = RecordDict({key: state.pop(_PREFIX + key) for key in kept["keys"]})
    noise = Noise(drew_seeded=kept["drew_seeded"], is_predictable=kept["is_predictable"])
    return TrainReply(content, kept["call_s"], noise)


def awaits_shapes(exchange: Exchange, mixed: Mixed, progress: Progress) -> bool:
    """Return whether the first segment is likely to begin again, so that a training would be lost.

    One node with other shapes cannot hold up the others: they have a model that was trained.
    """
    if not progress.layout.follows_shapes or progress.has_trained_model:
        return False
    is_told = any(one.reason.endswith(OTHER_SHAPES) for one in mixed.missing)
    return (is_told or progress.has_other_shapes) and _is_initial(exchange, mixed.model)


def is_stand_in(exchange: Exchange, mixed: Mixed, layout: ArrayLayout) -> bool:
    """Return whether the mixed model is the one that only stands in for the initial arrays."""
    if not layout.has_stand_ins:
        return False
    if mixed.next_round == 1:
        return True
    # Nodes without examples pass their start on, so an average of their models is no better.
    has_weight = any(notes.examples != 0 for notes in mixed.heard.by_slot.values())
    if mixed.is_average and has_weight:
        return False
    return _is_initial(exchange, mixed.model)


def _is_initial(exchange: Exchange, model: Model) -> bool:
    return all(same_bits(model[name], array) for name, array in exchange.initial().items())
