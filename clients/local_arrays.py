"""Keeps ``State.local`` of an algorithm between a node's turns.

The arrays are in the state that Flower keeps for the node, so a checkpoint has them too.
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
    """Return the state with what this node has kept in its last turn before ``round``."""
    record = record_of(code.ctxt.state, _key(code), ArrayRecord) if state.local else None
    if record is None:
        return state
    main, kept = split(from_record(record), state.local)
    local = {name: Tensors({**first, **kept.get(name, {})}) for name, first in state.local.items()}
    return replace(state, local=local, gap=max(1, round - int(main[_ROUND])))


def keep_local(h: HalfStep, code: UserCode, round: int) -> None:
    """Store the local arrays of a turn. Those of frozen weights would only fill the memory."""
    if not h.local:
        return
    moving = {
        key: {name: array for name, array in arrays.items() if name not in h.frozen}
        for key, arrays in h.local.items()
    }
    code.ctxt.state[_key(code)] = to_record(join({_ROUND: np.array(round)}, moving))


def _key(code: UserCode) -> str:
    return state_key(code.ctxt.state, f"{RECORD}.local", code.run.training)
