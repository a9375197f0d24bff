"""Receiving many large models with little memory: a window, and reused buffers."""

from __future__ import annotations

import asyncio
import mmap
import threading
import weakref
from collections import deque
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from ...support.platforms import keep_free_memory

WINDOW_BYTES = 64 << 20
"""The limit for all admitted models of one call together."""


class ReceiveWindow:
    """Backpressure: limits the bytes of models that were requested but not yet consumed.

    A model holds its place from the start of its transfer until the reader asks for the next one.
    The model that the reader needs next is always admitted. Otherwise later models could fill the
    window while the reader waits for an earlier one, and nothing would ever move again. So memory
    is bounded by ``WINDOW_BYTES`` plus one model, and larger models come one at a time.
    """

    def __init__(self) -> None:
        self._admitted: dict[int, int] = {}  # position -> bytes
        self._next = 0  # the position that the reader needs next
        self._changed = asyncio.Event()
        self._lock = threading.Lock()
        self._waiting = 0

    def room(self, position: int) -> int:
        """Return the most bytes worth a request before their admission; 0 stands for any number.

        A larger model hardly fits beside the next one, and its first chunks would be sent in vain.
        """
        with self._lock:
            return 0 if position == self._next or position in self._admitted else WINDOW_BYTES // 2

    def try_acquire(self, position: int, nbytes: int) -> bool:
        """Admit the model at ``position`` in request order if there is room; return whether."""
        with self._lock:
            others = sum(size for other, size in self._admitted.items() if other != position)
            if position != self._next and others + nbytes > WINDOW_BYTES:
                return False
            self._admitted[position] = nbytes
            return True

    async def acquire(self, position: int, nbytes: int) -> None:
        """Wait until the model at ``position`` is admitted."""
        # Counted before the first attempt: a release() in another thread either happens before the
        # attempt, which then succeeds, or sees this waiter and asks for notify().
        self._waiting += 1
        try:
            while not self.try_acquire(position, nbytes):
                self._changed.clear()  # notify() runs in this loop, so it cannot have come already
                await self._changed.wait()
        finally:
            self._waiting -= 1

    def release(self, position: int) -> bool:
        """Free the place of the model at ``position``: the reader goes on to the next one.

        May be called from any thread. Returns whether somebody waits; then :meth:`notify` must be
        called in the event loop.
        """
        with self._lock:
            self._admitted.pop(position, None)
            self._next = position + 1
        return self._waiting > 0

    def notify(self) -> None:
        """Wake all waiters, in the event loop."""
        self._changed.set()


LARGE_BYTES = 1 << 20
"""Smaller arrays come from malloc, which is as fast for them."""


class ReceiveBuffers:
    """Allocates memory for received models and reuses that of the previous ones.

    New memory is slow: the kernel clears every page on first use. Buffers of one size are therefore
    kept: as many as fit into ``WINDOW_BYTES``, and at least one.

    A buffer is free when the array that :meth:`allocate` returned is gone. Every view, of whatever
    kind, keeps that array alive, so a tensor that somebody still uses is never overwritten. The
    garbage collector does not break this: it only clears references of containers, and an array of
    numbers is none. All methods may be called from any thread.
    """

    def __init__(self) -> None:
        self._free: deque[mmap.mmap] = deque()
        self._closed = False

    def allocate(self, nbytes: int) -> NDArray[np.uint8]:
        """Return ``nbytes`` of unshared memory, (nbytes,) uint8, with arbitrary content."""
        if nbytes < LARGE_BYTES:
            return np.empty(nbytes, np.uint8)
        size = nbytes + -nbytes % LARGE_BYTES  # the parts of a model differ by a few bytes
        memory = self._reused(size) or _new_memory(size)
        array = np.frombuffer(memory, np.uint8, nbytes)
        weakref.finalize(array, self._give_back, memory).atexit = False
        return array

    def clear(self) -> None:
        """Free the kept buffers."""
        self._free.clear()

    def close(self) -> None:
        """Free the kept buffers, and keep none from now on."""
        self._closed = True
        self._free.clear()

    def _reused(self, nbytes: int) -> mmap.mmap | None:
        """Return a kept buffer of the right size; those of other sizes are freed on the way."""
        with suppress(IndexError):
            while len(memory := self._free.pop()) != nbytes:
                pass
            return memory
        return None

    def _give_back(self, memory: mmap.mmap) -> None:
        """Keep ``memory`` in place of the oldest buffer if there are too many.

        Runs as a finalizer, which may interrupt any code, also the other methods. With a lock it
        could deadlock; the operations of a deque are atomic without one.
        """
        _advise(memory, "MADV_FREE")  # the kernel may take the pages if memory gets short
        self._free.append(memory)
        with suppress(IndexError):
            while len(self._free) > max(1, WINDOW_BYTES // len(memory)):
                self._free.popleft()
        if self._closed:  # checked after the append: close() may have come in between
            self._free.clear()


def _new_memory(nbytes: int) -> mmap.mmap:
    keep_free_memory()
    memory = mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    _advise(memory, "MADV_HUGEPAGE")
    return memory


def _advise(memory: mmap.mmap, name: str) -> None:
    """Call ``madvise`` if this system knows the advice; it only affects speed and memory use."""
    if (advice := getattr(mmap, name, None)) is not None:
        with suppress(OSError):
            memory.madvise(advice)
