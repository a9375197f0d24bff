"""Runs the background asyncio loop that a process's peers and peer clients share for gRPC.

The loop has its own thread. A fork copies only the forking thread, so neither the loop's thread nor
gRPC's threads exist in the child, and gRPC may crash if it is active during a fork. Training code
does fork, for example in a PyTorch ``DataLoader`` with workers. Peer clients and both ends of a
lease therefore use a :class:`ForkSafeLoop`, which disconnects before a fork and reconnects
afterwards.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, ClassVar, TypeVar

import grpc

from flwr_gossip.server_free.errors import PeerError

from .tunnel.connection import cancel

T = TypeVar("T")
STOP_S = 10.0


class LoopThread:
    """A reference-counted event loop; call :meth:`release` once for each :meth:`acquire`."""

    _shared: ClassVar[LoopThread | None] = None
    _lock: ClassVar[threading.Lock] = threading.Lock()

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._refcount = 0
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._serve, name="flwr-gossip", daemon=True)
        self._thread.start()

    @classmethod
    def acquire(cls) -> LoopThread:
        """Return the loop thread of this process; the first call starts it."""
        with cls._lock:
            shared = cls._shared
            if shared is None or shared._pid != os.getpid():  # threads do not survive a fork
                shared = cls._shared = cls()
            shared._refcount += 1
            return shared

    def release(self) -> None:
        """Release the loop; the last call stops it."""
        with self._lock:
            self._refcount -= 1
            if self._refcount > 0:
                return
            if LoopThread._shared is self:
                LoopThread._shared = None
        if self._pid == os.getpid():  # in a forked child there is no thread to wait for
            self.loop.call_soon_threadsafe(self.loop.stop)
            self._thread.join(STOP_S)

    @property
    def is_alive(self) -> bool:
        """True while the thread is running."""
        return self._thread.is_alive()

    def run(self, call: Coroutine[Any, Any, T], timeout_s: float | None = None) -> T:
        """Run ``call`` in the loop and block until it returns; cancel it on a timeout.

        Raises
        ------
        TimeoutError
            After ``timeout_s`` seconds.
        """
        future = asyncio.run_coroutine_threadsafe(call, self.loop)
        try:
            return future.result(timeout_s)
        except BaseException:  # also KeyboardInterrupt: the call must not outlive its caller
            future.cancel()
            raise

    def _serve(self) -> None:
        asyncio.set_event_loop(self.loop)
        try:
            self.loop.run_forever()
        finally:
            self.loop.run_until_complete(_end_tasks())
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
            self.loop.close()


class ForkSafeLoop:
    """A gRPC client's handle on the shared loop. It releases the loop during a fork.

    Pass it to :func:`suspend_during_forks`. Any thread may call its methods.

    Parameters
    ----------
    disconnect : Callable[[], Coroutine]
        Drops all gRPC objects. The thread of ``grpc.aio`` must not run during a fork, and ends only
        when its last object is gone.
    reconnect : Callable[[], None]
        Called in the loop after a fork, in the parent process.
    disconnect_s : float
        How long disconnecting may take.
    """

    def __init__(
        self,
        disconnect: Callable[[], Coroutine[Any, Any, None]],
        reconnect: Callable[[], None],
        disconnect_s: float,
    ) -> None:
        self._disconnect = disconnect
        self._reconnect = reconnect
        self._disconnect_s = disconnect_s
        # Guards the fields below: a fork must not suspend the client during another thread's call.
        self._lock = threading.Lock()
        self.is_closed = False
        self._thread: LoopThread | None = LoopThread.acquire()  # None while suspended
        self._num_calls = 0

    @contextmanager
    def in_use(self) -> Iterator[LoopThread]:
        """Yield the loop, and keep :meth:`suspend` from releasing it meanwhile."""
        if self.is_closed:
            raise PeerError("this peer client is closed; open another one with connect()")
        with self._lock:
            self._num_calls += 1
            if self._thread is None:
                self._thread = LoopThread.acquire()
            thread = self._thread
        try:
            yield thread
        finally:
            with self._lock:
                self._num_calls -= 1

    @property
    def is_idle(self) -> bool:
        """True if no thread is in the middle of a call."""
        return self._num_calls == 0

    def run(self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run ``call`` in the loop and return its result."""
        with self.in_use() as thread:
            return thread.run(call())

    def close(self, disconnect: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run a last ``disconnect`` and release the loop; further calls do nothing."""
        if self.is_closed:  # also in a forked child, where another thread may have held the lock
            return
        with self._lock:
            self.is_closed = True
            self._release(disconnect)

    def suspend(self) -> None:
        """Disconnect before a fork, unless another thread is in the middle of a call."""
        with self._lock:
            if not self.is_closed and self._num_calls == 0:
                self._release(self._disconnect)

    def resume(self) -> None:
        """Reconnect in the parent process, in the background: the forking thread does not wait."""
        with self._lock:
            if not self.is_closed and self._thread is None:
                self._thread = LoopThread.acquire()
                self._thread.loop.call_soon_threadsafe(self._reconnect)

    def abandon(self) -> None:
        """Mark the child's copy as closed. The peer is not notified: it still serves the parent."""
        self.is_closed = True

    def _release(self, disconnect: Callable[[], Coroutine[Any, Any, None]]) -> None:
        thread, self._thread = self._thread, None
        if thread is None:
            return
        try:
            with suppress(TimeoutError):
                thread.run(disconnect(), self._disconnect_s)
        finally:
            thread.release()


_suspendables: weakref.WeakSet[ForkSafeLoop] = weakref.WeakSet()
_lock = threading.Lock()
_anchor: Any = None


def suspend_during_forks(suspendable: ForkSafeLoop) -> None:
    """Suspend ``suspendable`` around every fork, as long as it exists."""
    global _anchor
    with _lock:
        _suspendables.add(suspendable)
        if _anchor is not None or not hasattr(os, "register_at_fork"):
            return
        # Keep an unused channel open. Closing the last channel makes gRPC shut down in the
        # background, and a fork during that shutdown crashes (seen in gRPC 1.70).
        _anchor = grpc.insecure_channel("unix:/nowhere")
        os.register_at_fork(
            before=lambda: _for_all(lambda loop: loop.suspend()),
            after_in_parent=lambda: _for_all(lambda loop: loop.resume()),
            after_in_child=lambda: _for_all(lambda loop: loop.abandon()),
        )


def _for_all(call: Callable[[ForkSafeLoop], None]) -> None:
    for suspendable in list(_suspendables):
        call(suspendable)


class Tasks:
    """Strong references to background tasks, which the event loop itself holds only weakly."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        """Return the number of tasks that have not ended."""
        return len(self._running)

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run ``work`` as a task, and hold a reference to the task until it ends."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def finish(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the tasks, then cancel the unfinished ones."""
        if self._running:
            _, pending = await asyncio.wait(self._running, timeout=timeout_s)
            for task in pending:
                task.cancel()

    async def cancel(self) -> None:
        """Cancel the tasks and wait for their end."""
        await cancel(self._running)


async def _end_tasks() -> None:
    """Cancel all remaining tasks and wait for them, so that their cleanup runs."""
    await asyncio.wait_for(cancel(asyncio.all_tasks() - {asyncio.current_task()}), STOP_S)


async def in_thread(call: Callable[[], T]) -> T:
    """Run a blocking ``call`` in a new thread and return its result.

    The loop's default executor would keep the thread until the loop is closed.
    """
    pool = ThreadPoolExecutor(1, thread_name_prefix="flwr-gossip-call")
    try:
        return await asyncio.get_running_loop().run_in_executor(pool, call)
    finally:
        pool.shutdown(wait=False)
