"""Gives each attempt at an order the same ``Context.state``; see ``ArrayLayout.attempt``.

The copy is in the node's Flower context only between two messages, when no code of the user runs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

from flwr.app import ConfigRecord, RecordDict

from flwr_gossip.server_free.messages import BUDGET_RECORD, PRIVATE_RECORD, RECORD

_PREFIX = f"{RECORD}.attempt."


def take_copy(state: RecordDict) -> dict[str, Any]:
    """Remove the copy that the previous message has left in the state, and return it."""
    keys = [key for key in state if key.startswith(_PREFIX)]
    return {key: state.pop(key) for key in keys}


@contextmanager
def repeatable(
    state: RecordDict, attempt: str, earlier: dict[str, Any]
) -> Iterator[Callable[[], None]]:
    """Yield a function that copies the state, or goes back to the ``earlier`` copy of this order.

    Call it once a resumed run has given the state back. The privacy count never goes back.
    """
    mark = _PREFIX + attempt
    copy = dict(earlier) if mark in earlier else {}

    def begin() -> None:
        if copy:
            records = {k.removeprefix(f"{mark}."): one for k, one in copy.items() if k != mark}
            replace_state(state, RecordDict(deepcopy(records)))
        elif attempt:
            copy[mark] = ConfigRecord()  # the state may be empty
            for key, record in state.items():
                if not key.startswith(BUDGET_RECORD):
                    copy[f"{mark}.{key}"] = deepcopy(record)  # arrays share their bytes

    yield begin
    state.update(copy)


def replace_state(state: RecordDict, saved: RecordDict) -> None:
    """Put the ``saved`` records into Flower's ``state``, in place of the present ones.

    The privacy count stays, and so do the initial private layers if none were saved.
    """
    for key in list(state):
        if key in saved or not key.startswith((BUDGET_RECORD, PRIVATE_RECORD)):
            del state[key]
    state.update(saved)
