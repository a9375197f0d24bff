"""Temporary monkey-patching of other packages, such as Flower, in ``with`` blocks.

Several blocks may be open at once, in any threads, and end in any order. So patches are
reference-counted: the first block for a target applies the patch, and the last one undoes it.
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
    """Call ``apply`` for a target's first block, and the undo that it returns after the last."""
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
            del entries[[id(other) for other in entries].index(id(entry))]


def wrapped(function: FunctionType, wrapper: Wrapper) -> AbstractContextManager[None]:
    """Pass each call of ``function`` in the block to ``wrapper``.

    Replacing an attribute would come too late: in ``FedAvg().start(InProcessGrid(...))``, Python
    looks up ``start`` before the grid exists. So the function object stays, and only its
    ``__code__`` is replaced.
    """
    return shared(function, partial(_wrap, function, wrapper))


def _wrap(function: FunctionType, wrapper: Wrapper) -> Undo:
    original = FunctionType(
        function.__code__, function.__globals__, None, function.__defaults__, function.__closure__
    )
    original.__kwdefaults__ = function.__kwdefaults__
    update_wrapper(original, function)
    original.__dict__ = dict(vars(function))  # drops the __wrapped__ that update_wrapper added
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
    """Return code that calls the wrapper. It needs as many free variables as the old code."""
    free = ", ".join(f"free_{number}" for number in range(num_free))
    code = compile(_FORWARDER.format(free=free), "<flwr-gossip>", "exec")
    while code.co_name != "wrapped":
        code = next(const for const in code.co_consts if isinstance(const, CodeType))
    return code
