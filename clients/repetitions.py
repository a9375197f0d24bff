"""Snapshots ``Context.state``, and rolls it back if the ServerApp retries an order.

A deployment repeats an order after a split network. And if an order fails after the ServerApp has
dropped the arrays that the train function does not return, it may be retried with all arrays. Only
an order that may be retried has a snapshot, and its attempts share the id ``ArrayLayout.attempt``.
The snapshot is in the node's Flower context only between messages, when no user code runs.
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
    state: RecordDict, attempt: str, run_no: int, previous: dict[str, Any]
) -> Iterator[Callable[[], None]]:
    """Yield a function that snapshots the state, or restores this order's ``previous`` snapshot.

    Only a new ``run_no`` rolls back: the probes after an order have its ``attempt`` too. Call the
    function after a resumed run has restored the state. The privacy count is never rolled back.
    """
    marker = _PREFIX + attempt
    snapshot = dict(previous) if marker in previous else {}

    def begin() -> None:
        if snapshot and snapshot[marker]["run"] != run_no:
            snapshot[marker] = ConfigRecord({"run": run_no})
            records = {k.removeprefix(f"{marker}."): v for k, v in snapshot.items() if k != marker}
            replace_state(state, RecordDict(deepcopy(records)))
        elif attempt and not snapshot:
            snapshot[marker] = ConfigRecord({"run": run_no})
            for key, record in state.items():
                if not key.startswith(BUDGET_RECORD):
                    snapshot[f"{marker}.{key}"] = deepcopy(record)  # arrays share their bytes

    yield begin
    if state or len(snapshot) > 1:  # a node without a state needs no context
        state.update(snapshot)


def replace_state(state: RecordDict, saved: RecordDict) -> None:
    """Replace the records in Flower's ``state`` with the ``saved`` records.

    The privacy count stays, and so do the initial private layers if none were saved.
    """
    for key in list(state):
        if key in saved or not key.startswith((BUDGET_RECORD, PRIVATE_RECORD)):
            del state[key]
    state.update(saved)
