"""Wrap functions in place for a while, and restore them exactly.

Replacing an attribute would come too late: in ``FedAvg().start(InProcessGrid(...))``, Python looks
up ``start`` before the grid exists. So the function object stays, and only its code is replaced.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial, update_wrapper
from threading import RLock
from types import CodeType, FunctionType
from typing import Any

_FORWARDER = """
def outer({free}):
    def wrapped(*args, _flwr_gossip_wrapper, **kwargs):
        return _flwr_gossip_wrapper(*args, **kwargs)
        [{free}]
"""

# Reentrant: the garbage collector may finalize a grid, and so end a block, in a thread that holds
# the lock.
_lock = RLock()
_num_blocks: Counter[FunctionType] = Counter()
_originals: dict[FunctionType, FunctionType] = {}


@contextmanager
def wrapped(function: FunctionType, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Turn each call of ``function`` in the block into ``wrapper(original, *args, **kwargs)``.

    Blocks may overlap and end in any order. The function is wrapped once, until the last one ends.
    """
    with _lock:
        _num_blocks[function] += 1
        if function not in _originals:
            _originals[function] = _wrap(function, wrapper)
    try:
        yield
    finally:
        with _lock:
            _num_blocks[function] -= 1
            if not _num_blocks[function]:
                del _num_blocks[function]
                _restore(function, _originals.pop(function))


def _wrap(function: FunctionType, wrapper: Callable[..., Any]) -> FunctionType:
    """Wrap the function, and return a copy of it as it was."""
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
    return original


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
