"""Keeps a call of the train function, in case its round is repeated with a model of another form.

No peer accepts a model with other shapes or dtypes than the run's. So a node only reports other
shapes, and publishes wider floats rounded to the run's dtypes. If no model of the round has counted
as it was returned, the ServerApp repeats the round with the new form; see
:mod:`flwr_gossip.strategies.nodes.model_form`. The kept result, even a failure, then replaces the
call. So the user's function runs at most once per round, as with FedAvg.

After round 1, the models that were mixed for the round are gone by then. So the node also keeps the
mixed model, which is the base of a compressed or masked update, and has an optimizer's state.

The call is in the node's Flower context only between messages, when no user code runs.
"""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from msgspec import msgpack

from flwr_gossip.clients.exchange import Exchange, Mixed
from flwr_gossip.clients.outcomes import Fault, Noise, Progress, TrainReply
from flwr_gossip.server_free.arrays.layouts import ArrayLayout, conformed
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import KEPT_CALL_RECORD, OTHER_FORM

from .records import bare_name, record_of

NO_START = "no model has arrived, and the initial arrays have other shapes than the trained ones."

_PREFIX = f"{KEPT_CALL_RECORD}."
_START = f"{KEPT_CALL_RECORD}-start"

_ROUNDING = 1e-5
"""The relative rounding error of a mean of equal float32 models is below this."""


class Call(NamedTuple):
    """The result of a call of the train function, and the mixed model if a repetition needs it."""

    round: int
    result: TrainReply | Fault
    start: Model
    is_charged: bool = False  # the node's privacy count includes this reply


@dataclass(slots=True)
class Calls:
    """A node's calls since the last model that has counted as it was returned."""

    kept: Call | None = None
    wasted: list[int] = field(default_factory=list)
    """The later rounds that it has trained on a sparse graph, unaware of the other shapes."""

    def clear(self) -> None:
        """Forget the calls, since their rounds will not be repeated."""
        self.kept = None
        self.wasted = []

    def take(self, round: int) -> Call | None:
        """Remove and return the call of a round. A wasted one fails, since it had no model."""
        call = self.kept
        if call and call.round == round:
            self.kept = None
            return call
        return Call(round, Fault(NO_START), {}) if round in self.wasted else None

    def start_in(self, signature: Signature, initial: Model) -> Model:
        """Return the kept mixed model with this signature, completed by the ``initial`` arrays."""
        specs = {spec.name: spec for spec in signature}
        model = dict(initial)
        for name, array in self.kept.start.items() if self.kept else ():
            if spec := specs.get(bare_name(name)):
                model[name] = conformed(array, spec)
        return model


def without_arrays(reply: TrainReply) -> TrainReply:
    """Copy a reply without its arrays, which do not matter if it has no examples."""
    content = RecordDict()
    for key, record in reply.content.items():
        if not isinstance(record, ArrayRecord):
            content[key] = deepcopy(record)
    return reply._replace(content=content)


def keep_calls(state: RecordDict, calls: Calls) -> None:
    """Store calls in the node's Flower context, which lasts until the next message."""
    if not (calls.kept or calls.wasted):
        return
    header = ConfigRecord({"wasted": calls.wasted})
    if calls.kept:
        header["round"], result, start, header["is_charged"] = calls.kept
        state[_START] = to_record(start)
        if isinstance(result, Fault):
            header["reason"] = _encodable(result.reason)
            header["traceback"] = _encodable(result.traceback)
            header["is_invalid"] = result.is_invalid
        else:
            header["keys"] = list(result.content)
            header["call_s"] = result.call_s
            header["noise"] = msgpack.encode(result.noise)
            for key, record in result.content.items():
                state[_PREFIX + key] = record
    state[KEPT_CALL_RECORD] = header


def take_calls(state: RecordDict) -> Calls:
    """Remove the kept calls from the node's Flower context, and return them."""
    if record_of(state, KEPT_CALL_RECORD, ConfigRecord) is None:
        return Calls()
    header: dict[str, Any] = dict(state.pop(KEPT_CALL_RECORD))
    if "round" not in header:
        return Calls(wasted=header["wasted"])
    result: TrainReply | Fault
    if "reason" in header:
        result = Fault(header["reason"], header["traceback"], header["is_invalid"])
    else:
        content = RecordDict({key: state.pop(_PREFIX + key) for key in header["keys"]})
        result = TrainReply(content, header["call_s"], msgpack.decode(header["noise"], type=Noise))
    start = from_record(state.array_records.pop(_START))
    return Calls(Call(header["round"], result, start, header["is_charged"]), header["wasted"])


def _encodable(text: str) -> str:
    """Escape lone surrogates, with which Flower could not store the context."""
    return text.encode(errors="backslashreplace").decode()


def awaits_form(mixed: Mixed, progress: Progress) -> bool:
    """Return whether an earlier round of the segment is to be repeated, so that training is wasted.

    A single node with another form cannot hold up the others, since they have a model that fits.
    """
    layout, previous = progress.layout, mixed.next_round - 1
    if not layout.may_restart_in(previous if progress.fitted else 1):
        return False
    if progress.fitted == previous or (mixed.is_average and mixed.received_metadata.has_fit):
        return False
    is_notified = any(model.reason.endswith(OTHER_FORM) for model in mixed.missing)
    return is_notified or mixed.received_metadata.has_rounded or progress.unfit == previous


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
