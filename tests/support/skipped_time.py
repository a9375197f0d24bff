"""Runs an async test in an event loop that skips every wait, so real deadlines cost no time."""

from __future__ import annotations

import asyncio
import selectors
import sys
import time
from collections.abc import Callable
from functools import wraps
from types import SimpleNamespace
from typing import Any

import pytest

_START = 1024.0
_MOST_STEPS = 50_000
_PEERS = tuple(f"flwr_gossip.server_free.peers.{one}." for one in ("client", "orders"))


class _Clock(selectors.SelectSelector):
    now = _START
    steps = 0

    def select(self, timeout: float | None = None) -> list[Any]:
        self.steps += 1
        assert timeout is not None and self.steps % _MOST_STEPS, "this would never end"
        self.now += timeout
        return []


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self.clock = _Clock()
        super().__init__(self.clock)
        self._clock_resolution = 1e-9  # instead of that of the system's clock

    def time(self) -> float:
        return self.clock.now

    def run_in_executor(self, executor: Any, call: Any, *arguments: Any) -> Any:
        """Call at once, since the clock would not wait for a thread."""
        future = self.create_future()
        future.set_result(call(*arguments))
        return future


def _monotonic() -> float:
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return time.monotonic()


def now() -> float:
    """Return the seconds since the test began."""
    return _monotonic() - _START


def elapsed() -> int:
    """Return the whole seconds since the test began."""
    return int(now() + 1e-6)


async def never(*_: object) -> None:
    """Stand in for a call that gets no answer."""
    await asyncio.Future()


def stand_still(seconds: float) -> None:
    """Let time pass in which nothing runs, as in a suspended process."""
    asyncio.get_running_loop().clock.now += seconds


def skipping_time(test: Callable[..., Any]) -> Callable[..., None]:
    """Decorate an async test. It cannot use sockets or threads."""

    @wraps(test)
    def run(**arguments: Any) -> None:
        with pytest.MonkeyPatch.context() as patch, asyncio.Runner(loop_factory=_Loop) as runner:
            for name in [one for one in list(sys.modules) if one.startswith(_PEERS)]:
                if hasattr(sys.modules[name], "time"):
                    patch.setattr(sys.modules[name], "time", SimpleNamespace(monotonic=_monotonic))
            runner.run(test(**arguments))

    return run
