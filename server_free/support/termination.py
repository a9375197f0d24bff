"""Lets a simulation end in order at SIGTERM and SIGHUP, which would otherwise kill it at once.

A job scheduler sends the first at its time limit, and a closed terminal the second.
"""

from __future__ import annotations

import os
import select
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

_HANGUP = getattr(signal, "SIGHUP", None)  # Windows has none
_READER_MS = 200
"""The time in which the reader of a pipe, such as ``tee``, dies of the same signal."""


@dataclass(slots=True)
class _Handler:
    stop: Callable[[], None]
    pid: int = field(default_factory=os.getpid)
    has_fired: bool = False

    def __call__(self, number: int, _frame: object) -> None:
        if os.getpid() != self.pid:
            # A forked worker outlives the terminal, but its pool must be able to terminate it.
            if number == signal.SIGTERM:
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
            return
        is_first, self.has_fired = not self.has_fired, True
        if _HANGUP:
            _discard_lost_output(is_hangup=number == _HANGUP)
        if is_first:  # a shell and the command `timeout` send their signal twice
            self.stop()


@contextmanager
def on_termination(stop: Callable[[], None]) -> Iterator[None]:
    """Call ``stop`` at the first SIGTERM or SIGHUP in the block, and ignore further ones.

    A signal is left alone if it is ignored, as under ``nohup``, or if the app handles it. Outside
    the main thread, this does nothing. Blocks may be nested; the innermost one applies.
    """
    handler, previous = _Handler(stop), {}
    if threading.current_thread() is threading.main_thread():
        for number in filter(None, (signal.SIGTERM, _HANGUP)):
            if _is_replaceable(signal.getsignal(number)):
                previous[number] = signal.signal(number, handler)
    try:
        yield
    finally:
        for number, old_handler in previous.items():
            if signal.getsignal(number) is handler:
                signal.signal(number, old_handler)


def interrupt() -> None:
    """Do what Ctrl-C does by default."""
    raise KeyboardInterrupt


def _is_replaceable(handler: object) -> bool:
    is_rays = str(getattr(handler, "__module__", "")).startswith("ray.")  # it only exits
    return handler is signal.SIG_DFL or isinstance(handler, _Handler) or is_rays


def _discard_lost_output(is_hangup: bool) -> None:
    """Redirect output that nobody reads any more, since each ``print`` would raise an error."""
    for descriptor in (1, 2):
        errors = select.poll()
        errors.register(descriptor, 0)  # errors and hangups are always reported
        if (is_hangup and os.isatty(descriptor)) or errors.poll(_READER_MS):
            with open(os.devnull, "wb") as nowhere:
                os.dup2(nowhere.fileno(), descriptor)
