"""Stores an algorithm's node-local arrays (``State.local``) between the rounds that a node trains.

They are never sent to other nodes. They live in Flower's ``Context.state``, so checkpoints include
them.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from flwr.app import ArrayRecord

from flwr_gossip.server_free.algorithms import State, Tensors
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import RECORD

from .exchange import HalfStep
from .user.records import join, record_of, split, state_key
from .user.user_code import UserCode

_ROUND = "round"


def with_local(state: State, code: UserCode, round: int) -> State:
    """Return ``state`` with this node's stored arrays, and their age in rounds as ``gap``."""
    record = record_of(code.ctxt.state, _key(code), ArrayRecord) if state.local else None
    if record is None:
        return state
    header, stored = split(from_record(record), state.local)
    local = {
        name: Tensors({**initial, **stored.get(name, {})}) for name, initial in state.local.items()
    }
    return replace(state, local=local, gap=max(1, round - int(header[_ROUND])))


def keep_local(h: HalfStep, code: UserCode, round: int) -> None:
    """Store ``h.local``, omitting the arrays of frozen weights to save memory."""
    if not h.local:
        return
    unfrozen = {
        key: {name: array for name, array in arrays.items() if name not in h.frozen}
        for key, arrays in h.local.items()
    }
    code.ctxt.state[_key(code)] = to_record(join({_ROUND: np.array(round)}, unfrozen))


def _key(code: UserCode) -> str:
    return state_key(code.ctxt.state, f"{RECORD}.local", code.run.training)
