"""Temporary monkey patches with which a simulation skips real waits and records evaluations.

- ``time.sleep``, while a server may sleep between two polls.
- ``evaluate`` in the class of an old strategy, while its run is recorded.
- ``wait_for`` of an old client manager, while its run is timed.

Each patch is a context manager; see :mod:`...support.patching`.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial, wraps
from inspect import getattr_static, unwrap
from math import inf
from types import CodeType, FrameType
from typing import Any
from unittest.mock import patch

from flwr_gossip.server_free.support.patching import Undo, entered, shared

# A frame is known by its id and its code: the frame itself would keep the grid alive.
_sleepers: list[tuple[tuple[int, CodeType], Callable[[float], None]]] = []
_observers: list[tuple[object, Callable[[int, Any], None]]] = []


# ----- sleep


def replaced_sleep(frame: FrameType, replacement: Callable[[float], None]) -> ExitStack:
    """Redirect this frame's ``sleep`` calls to ``replacement`` until the returned block ends.

    All other callers do sleep. This is not a generator, which would keep the frame alive.
    """
    modules = [vars(time)]
    imported: Any = frame.f_globals.get("sleep")
    if unwrap(imported) is unwrap(time.sleep):  # either may be patched already, for another grid
        modules.append(frame.f_globals)
    block = ExitStack()
    block.enter_context(entered(_sleepers, ((id(frame), frame.f_code), replacement)))
    for names in modules:
        block.enter_context(shared(id(names), partial(_patch_sleep, names)))
    return block


def _patch_sleep(names: dict[str, Any]) -> Undo:
    real_sleep: Callable[[float], None] = names["sleep"]

    @wraps(real_sleep)
    def sleep(seconds: float) -> None:
        frame = sys._getframe(1)
        caller = id(frame), frame.f_code
        replacements = [replacement for key, replacement in list(_sleepers) if key == caller]
        if replacements:
            replacements[-1](seconds)
        else:
            real_sleep(seconds)

    names["sleep"] = sleep
    return partial(names.update, sleep=real_sleep)


# ----- the old API


@contextmanager
def observed_evaluate(strategy: object, observe: Callable[[int, Any], None]) -> Iterator[None]:
    """Call ``observe`` with the round and the result of each ``strategy.evaluate`` call."""
    kind: Any = type(strategy)  # the class is patched, since a strategy may copy or pickle itself
    with entered(_observers, (strategy, observe)), shared(kind, partial(_patch_evaluate, kind)):
        yield


def _patch_evaluate(kind: type) -> Undo:
    original = getattr_static(kind, "evaluate")

    def evaluate(self: Any, server_round: int, *args: Any, **kwargs: Any) -> Any:
        evaluation = original.__get__(self)(server_round, *args, **kwargs)
        if type(self) is kind:  # the class of any other instance has a patch of its own
            for strategy, observe in list(_observers):
                if strategy is self:  # and not one that it wraps
                    observe(server_round, evaluation)
        return evaluation

    undo = ExitStack()
    undo.enter_context(patch.object(kind, "evaluate", evaluate))
    return undo.close


def replaced_wait_for(
    manager: Any, await_nodes: Callable[[int], None]
) -> AbstractContextManager[Any]:
    """Make the client manager of one run wait for nodes by calling ``await_nodes``."""

    def wait_for(num_clients: int, timeout: float = inf) -> bool:
        if len(manager.all()) < num_clients:
            await_nodes(num_clients)
        return len(manager.all()) >= num_clients  # all() also registers the nodes that have come

    return patch.object(manager, "wait_for", wait_for)
