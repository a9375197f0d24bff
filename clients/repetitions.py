"""Snapshots ``Context.state``, and rolls it back if the ServerApp retries an order.

If an order fails after the ServerApp has dropped the arrays that the train function does not
return, it may be retried with all arrays. Only an order that may be retried has a snapshot, and its
attempts share the id ``ArrayLayout.attempt``. The snapshot is in the node's Flower context only
between messages, when no user code runs.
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
    """Remove the snapshot that the previous message has left in the state, and return it."""
    keys = [key for key in state if key.startswith(_PREFIX)]
    return {key: state.pop(key) for key in keys}


@contextmanager
def repeatable(
    state: RecordDict, attempt: str, previous: dict[str, Any]
) -> Iterator[Callable[[], None]]:
    """Yield a function that snapshots the state, or restores this order's ``previous`` snapshot.

    Call it after a resumed run has restored the state. The privacy count is never rolled back.
    """
    marker = _PREFIX + attempt
    snapshot = dict(previous) if marker in previous else {}

    def begin() -> None:
        if snapshot:
            records = {k.removeprefix(f"{marker}."): v for k, v in snapshot.items() if k != marker}
            replace_state(state, RecordDict(deepcopy(records)))
        elif attempt:
            snapshot[marker] = ConfigRecord()  # the state may be empty
            for key, record in state.items():
                if not key.startswith(BUDGET_RECORD):
                    snapshot[f"{marker}.{key}"] = deepcopy(record)  # arrays share their bytes

    yield begin
    state.update(snapshot)


def replace_state(state: RecordDict, saved: RecordDict) -> None:
    """Replace the records in Flower's ``state`` with the ``saved`` records.

    The privacy count stays, and so do the initial private layers if none were saved.
    """
    for key in list(state):
        if key in saved or not key.startswith((BUDGET_RECORD, PRIVATE_RECORD)):
            del state[key]
    state.update(saved)
