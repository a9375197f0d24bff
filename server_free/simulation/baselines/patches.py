"""All that a simulation replaces in Flower and in the standard library, and its undoing.

- Each ``Strategy.start`` and the loops of the old API, while a grid needs them.
- ``time.sleep``, while a server is about to sleep between two polls.
- ``evaluate`` in the class of an old strategy, while its run is recorded.
- ``wait_for`` of an old client manager, while its run is timed.

Each patch is a context manager. Several grids may be open at once, in any threads, and close in
any order. So a target is patched once, until the last block that needs it ends.
"""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, partial, update_wrapper, wraps
from inspect import getattr_static, isfunction, unwrap
from threading import RLock
from types import CodeType, FrameType, FunctionType
from typing import Any, TypeVar
from unittest.mock import patch

from flwr.serverapp.strategy import Strategy

from ...flower_internals import old_loops

T = TypeVar("T")
Undo = Callable[[], object]
Wrapper = Callable[..., Any]
"""Is called as ``wrapper(original, *args, **kwargs)``."""

_FORWARDER = """
def outer({free}):
    def wrapped(*args, _flwr_gossip_wrapper, **kwargs):
        return _flwr_gossip_wrapper(*args, **kwargs)
        [{free}]
"""

# Reentrant: the garbage collector may finalize a grid, and so end a block, in a thread that holds
# the lock.
_lock = RLock()
_num_blocks: Counter[Hashable] = Counter()
_undo: dict[Hashable, Undo] = {}

# A frame is known by its id and its code: the frame itself would keep the grid alive.
_sleepers: list[tuple[tuple[int, CodeType], Callable[[float], None]]] = []
_observers: list[tuple[object, Callable[[int, Any], None]]] = []


@contextmanager
def _shared(target: Hashable, apply: Callable[[], Undo]) -> Iterator[None]:
    """Call ``apply`` for the first block of this target, and its result after the last one."""
    with _lock:
        _num_blocks[target] += 1
    try:
        with _lock:
            if target not in _undo:
                _undo[target] = apply()
        yield
    finally:
        with _lock:
            _num_blocks[target] -= 1
            if not _num_blocks[target]:
                del _num_blocks[target]
                if target in _undo:  # else apply has raised
                    _undo.pop(target)()


@contextmanager
def _listed(entries: list[T], entry: T) -> Iterator[None]:
    entries.append(entry)
    try:
        yield
    finally:
        with _lock:
            # By identity, since a user's strategy may define equality.
            del entries[[id(one) for one in entries].index(id(entry))]


# ----- the loops


@contextmanager
def replaced_loops(
    start: Wrapper, old_wrappers: Mapping[str, Wrapper], is_exempt: Callable[[type], bool]
) -> Iterator[None]:
    """Wrap ``start`` of each strategy class that exists by now, and the old API's loops by name."""
    with ExitStack() as stack:
        classes: list[type[Any]] = [Strategy]
        for one in classes:  # grows meanwhile
            classes += [sub for sub in one.__subclasses__() if sub not in classes]
            function = vars(one).get("start")
            if isfunction(function) and not is_exempt(one):
                stack.enter_context(wrapped(function, start))
        for name, function in old_loops().items():
            stack.enter_context(wrapped(function, old_wrappers[name]))
        yield


def wrapped(function: FunctionType, wrapper: Wrapper) -> AbstractContextManager[None]:
    """Pass each call of ``function`` in the block to ``wrapper``.

    Replacing an attribute would come too late: in ``FedAvg().start(InProcessGrid(...))``, Python
    looks up ``start`` before the grid exists. So the function stays, and only its code is replaced.
    """
    return _shared(function, partial(_wrap, function, wrapper))


def _wrap(function: FunctionType, wrapper: Wrapper) -> Undo:
    original = FunctionType(
        function.__code__, function.__globals__, None, function.__defaults__, function.__closure__
    )
    original.__kwdefaults__ = function.__kwdefaults__
    update_wrapper(original, function)
    original.__dict__ = dict(vars(function))  # without the __wrapped__ that this has added
    # Another thread may call the function at any moment, so the code changes last.
    forwarded = {"_flwr_gossip_wrapper": partial(wrapper, original)}
    function.__kwdefaults__ = (original.__kwdefaults__ or {}) | forwarded
    vars(function)["__wrapped__"] = original  # for its signature and its source
    function.__code__ = _forwarder(len(original.__code__.co_freevars))
    return partial(_restore, function, original)


def _restore(function: FunctionType, original: FunctionType) -> None:
    function.__code__ = original.__code__
    function.__kwdefaults__ = original.__kwdefaults__
    del vars(function)["__wrapped__"]
    vars(function).update(vars(original))


@cache
def _forwarder(num_free: int) -> CodeType:
    """Return code that calls the wrapper. Python wants as many free variables as it replaces."""
    free = ", ".join(f"free_{number}" for number in range(num_free))
    code = compile(_FORWARDER.format(free=free), "<flwr-gossip>", "exec")
    while code.co_name != "wrapped":
        code = next(one for one in code.co_consts if isinstance(one, CodeType))
    return code


# ----- sleep


def replaced_sleep(frame: FrameType, instead: Callable[[float], None]) -> ExitStack:
    """Call ``instead`` if this frame calls ``sleep``, until the returned block ends.

    All other callers do sleep. This is no generator, which would keep the frame alive.
    """
    modules = [vars(time)]
    imported: Any = frame.f_globals.get("sleep")
    if unwrap(imported) is unwrap(time.sleep):  # either may be patched already, for another grid
        modules.append(frame.f_globals)
    block = ExitStack()
    block.enter_context(_listed(_sleepers, ((id(frame), frame.f_code), instead)))
    for names in modules:
        block.enter_context(_shared(id(names), partial(_patch_sleep, names)))
    return block


def _patch_sleep(names: dict[str, Any]) -> Undo:
    real_sleep: Callable[[float], None] = names["sleep"]

    @wraps(real_sleep)
    def sleep(seconds: float) -> None:
        frame = sys._getframe(1)
        caller = id(frame), frame.f_code
        found = [instead for one, instead in list(_sleepers) if one == caller]
        if found:
            found[-1](seconds)
        else:
            real_sleep(seconds)

    names["sleep"] = sleep
    return partial(names.update, sleep=real_sleep)


# ----- the old API


@contextmanager
def observed_evaluate(strategy: object, observe: Callable[[int, Any], None]) -> Iterator[None]:
    """Show ``observe`` the round and the result of each call of the strategy's ``evaluate``."""
    kind: Any = type(strategy)  # the class is patched, since a strategy may copy or pickle itself
    with _listed(_observers, (strategy, observe)), _shared(kind, partial(_patch_evaluate, kind)):
        yield


def _patch_evaluate(kind: type) -> Undo:
    original = getattr_static(kind, "evaluate")

    def evaluate(self: Any, server_round: int, *args: Any, **kwargs: Any) -> Any:
        found = original.__get__(self)(server_round, *args, **kwargs)
        if type(self) is kind:  # the class of any other instance has a patch of its own
            for strategy, observe in list(_observers):
                if strategy is self:  # and not one that it wraps
                    observe(server_round, found)
        return found

    undo = ExitStack()
    undo.enter_context(patch.object(kind, "evaluate", evaluate))
    return undo.close


def replaced_wait_for(manager: Any, wait_for: Callable[..., bool]) -> AbstractContextManager[Any]:
    """Replace the method with which a client manager waits for nodes. It serves only one run."""
    return patch.object(manager, "wait_for", wait_for)
