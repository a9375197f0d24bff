"""Inspects the stack frames of Flower's server loops for state that they do not pass to a grid.

A simulation uses this to recognize evaluations and polling loops, and to recover the result of a
loop that was interrupted at the time limit.
"""

from __future__ import annotations

import sys
from itertools import islice
from threading import Event
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp.strategy import Result

_EVALUATION_DEPTH = 20
_POLLER_DEPTH = 6


def is_configuring_evaluation() -> bool:
    """Return True if a strategy is choosing the nodes for an evaluation."""
    frames = islice(walk_stack(sys._getframe(2)), _EVALUATION_DEPTH)
    return any(frame.f_code.co_name == "configure_evaluate" for frame, _ in frames)


def close_callers() -> list[FrameType]:
    """Return the nearest callers of the grid, one of which may sleep between two polls."""
    return [frame for frame, _ in islice(walk_stack(sys._getframe(2)), _POLLER_DEPTH)]


def recover_result(stop: BaseException, kind: type) -> Any:
    """Return the result, of type ``kind``, of the outermost loop that ``stop`` has interrupted.

    The loop was left in a round that changed nothing yet, so its variables have the result. Returns
    None if no loop has one.
    """
    # The first frame is that of the handler.
    for frame, _ in islice(walk_tb(stop.__traceback__), 1, None):
        variables = frame.f_locals
        result = next((value for value in variables.values() if isinstance(value, kind)), None)
        if result is None:
            continue
        arrays = variables.get("arrays")  # the model with which the last round began
        if isinstance(result, Result) and isinstance(arrays, ArrayRecord):
            result.arrays = result.arrays or arrays
        stop_polling = variables.get("f_stop")  # of the thread in which a workflow polls for nodes
        if isinstance(stop_polling, Event):
            stop_polling.set()
        return result
    return None
