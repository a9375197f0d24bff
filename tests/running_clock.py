"""A clock that stands still while this process gets no processor time.

On a busy machine a process may get none for seconds. By the usual clock all time limits have then
passed, and healthy nodes count as silent, since they live in the same process and stood still too.
By this clock no time has passed, so a test can keep its limits short.

With ``overlap``, a client fetches its models in a child process. That follows the same clock, or it
would give up on peers in this process for which no time has passed.
"""

from __future__ import annotations

import gc
import mmap
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

TICK_S = 0.05
LONGEST_S = 0.2
"""The most that may pass between two ticks; the rest of a longer pause does not count."""
BUSY_S = 40.0
"""For how long busy threads may stop the clock in all. They may only be polling it."""

Tick = tuple[float, ...]
"""The time by the usual clock, by this one, and the most that may pass until the next tick."""
_TICK = struct.Struct("3d")


class RunningClock:
    """Call it in place of ``time.monotonic``. A thread of its own ticks until :meth:`close`.

    It does not affect time limits in C code, such as the ``timeout`` of a gRPC call. Other
    processes can :func:`follow` it through the ``file``.
    """

    def __init__(self, file: Path) -> None:
        self._real = time.monotonic
        self._tick: Tick = (self._real(), self._real(), LONGEST_S)
        file.write_bytes(_TICK.pack(*self._tick))
        self._shared = _mapped(file)
        self._loop_thread: int | None = None
        self._busy: set[str] = set()  # the threads that were busy at the latest tick
        self._busy_s = 0.0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="running-clock", daemon=True)
        self._thread.start()

    def __call__(self) -> float:
        """Return the seconds in which the process has run, from an arbitrary start."""
        if self._closed.is_set():  # a test's own patch of the clock may put this one back later
            return self._real()
        return _at(self._real(), self._tick)

    def _run(self) -> None:
        while not self._closed.wait(TICK_S):
            longest_s = self._longest_s()
            real = self._real()
            self._tick = (real, _at(real, self._tick), longest_s)
            self._shared[:] = _TICK.pack(*self._tick)

    def _longest_s(self) -> float:
        if self._loop_thread is None:
            return LONGEST_S
        if self._is_loop_at_work():
            return 0.0
        # A thread that is busy at only one tick may just have woken up to poll.
        before = self._busy
        self._busy = _busy_threads()
        if before.isdisjoint(self._busy) or self._busy_s > BUSY_S:
            return LONGEST_S
        self._busy_s += min(self._real() - self._tick[0], LONGEST_S)
        return 0.0

    def _is_loop_at_work(self) -> bool:
        # A collection inside this call can deadlock CPython 3.11 (python/cpython#106883).
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            frame = sys._current_frames().get(self._loop_thread)
        finally:
            if was_enabled:
                gc.enable()
        return frame is not None and frame.f_code.co_name != "select"

    def stand_still_for(self, loop_thread: int) -> None:
        """Let time pass only while the event loop of the thread with this id waits for events.

        The clock's own thread mostly sleeps, so even a busy machine runs it at once. It would not
        notice that a thread with much to do gets only a small share of a processor. On Linux,
        time also stops while any other thread is busy: a client, a proxy, or one of gRPC.
        """
        self._loop_thread = loop_thread

    def sleep(self, seconds: float) -> None:
        """Sleep until ``seconds`` have passed by this clock."""
        ends = self() + seconds
        while (left := ends - self()) > 0:
            time.sleep(left)

    def close(self) -> None:
        """Stop the thread."""
        self._closed.set()
        self._thread.join()
        self._shared.close()


def follow(file: Path) -> Callable[[], float]:
    """Return a replacement for ``time.monotonic`` that shows the clock of another process."""
    shared, real = _mapped(file), time.monotonic
    return lambda: _at(real(), _TICK.unpack(shared[:]))


def _busy_threads() -> set[str]:
    """Return the other threads that run, or wait for a processor or a disk; needs ``/proc``."""
    busy = set()
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(OSError), open(f"{thread}/stat", "rb", buffering=0) as stat:  # it may end
            if stat.read(64).rpartition(b") ")[2].startswith((b"R", b"D")):
                busy.add(thread.name)
    return busy - {str(threading.get_native_id())}


def _at(real: float, tick: Tick) -> float:
    ticked, now, longest_s = tick
    # Less than 0 if this thread stood still between reading the usual clock and the tick.
    return now + min(max(real - ticked, 0.0), longest_s)


def _mapped(file: Path) -> mmap.mmap:
    with file.open("r+b") as opened:
        return mmap.mmap(opened.fileno(), _TICK.size)
