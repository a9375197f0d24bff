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
from typing import Any, NamedTuple

from flwr.app import ArrayRecord

_EVALUATION_DEPTH = 20
_POLLER_DEPTH = 6


def is_configuring_evaluation() -> bool:
    """Return True if a strategy is choosing the nodes for an evaluation."""
    frames = islice(walk_stack(sys._getframe(2)), _EVALUATION_DEPTH)
    return any(frame.f_code.co_name == "configure_evaluate" for frame, _ in frames)


def close_callers() -> list[FrameType]:
    """Return the nearest callers of the grid, one of which may sleep between two polls."""
    return [frame for frame, _ in islice(walk_stack(sys._getframe(2)), _POLLER_DEPTH)]


class LeftLoop(NamedTuple):
    """The local variables of a server's loop that an exception has interrupted."""

    result: Any
    arrays: ArrayRecord | None
    """The model with which the last round began."""
    stop_polling: Event | None
    """Set this event to stop the thread in which a workflow polls for nodes."""


def find_left_loop(stop: BaseException, kind: type) -> LeftLoop | None:
    """Return the outermost loop that ``stop`` interrupted and whose result has type ``kind``."""
    # The first frame is that of the handler.
    for frame, _ in islice(walk_tb(stop.__traceback__), 1, None):
        variables = frame.f_locals
        for value in variables.values():
            if isinstance(value, kind):
                arrays = variables.get("arrays")
                event = variables.get("f_stop")
                return LeftLoop(
                    value,
                    arrays if isinstance(arrays, ArrayRecord) else None,
                    event if isinstance(event, Event) else None,
                )
    return None
