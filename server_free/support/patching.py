"""Replaces functions of other packages for the length of a block.

Several blocks may be open at once, in any threads, and end in any order. So a target is patched
once, until the last block that needs it ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache, partial, update_wrapper
from threading import RLock
from types import CodeType, FunctionType
from typing import Any, TypeVar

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


@contextmanager
def shared(target: Hashable, apply: Callable[[], Undo]) -> Iterator[None]:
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
def entered(entries: list[T], entry: T) -> Iterator[None]:
    """Keep ``entry`` in a list during the block."""
    entries.append(entry)
    try:
        yield
    finally:
        with _lock:
            # By identity, since a user's strategy may define equality.
            del entries[[id(one) for one in entries].index(id(entry))]


def wrapped(function: FunctionType, wrapper: Wrapper) -> AbstractContextManager[None]:
    """Pass each call of ``function`` in the block to ``wrapper``.

    Replacing an attribute would come too late: in ``FedAvg().start(InProcessGrid(...))``, Python
    looks up ``start`` before the grid exists. So the function stays, and only its code is replaced.
    """
    return shared(function, partial(_wrap, function, wrapper))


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
