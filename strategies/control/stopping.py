"""Decides what a request to stop does to a ServerApp, for all strategies and runtimes.

The requests are Ctrl-C, SIGTERM and SIGHUP if the clients run in this process, the files ``stop``
and ``abort`` that the commands write, and ``flwr stop`` (see :mod:`.flower_stop`).

**The first request** ends the run after the order in progress, with its model: the loop polls
:meth:`Stop.is_requested`. A run that is still *starting* has nothing to keep, so it raises
``RunStopped``, or is aborted if it hangs. Project code that waits for nodes is unwound by
:class:`Interrupted`. A thread reports whom the run is waiting for.

**The second request** aborts: that thread sends SIGINT, frees the sites, and ends the process by
force if it must. Nothing more is written to the checkpoint.

After ``flwr stop``, the user may have no way to abort. So if the project's code then keeps the
sites idle, the ServerApp fetches the model and frees them. Code in the middle of a round, which has
no model yet, keeps them for two minutes. Any code that has not returned by then *hangs*, and is
interrupted by a signal, so that the run ends with the fetched model. If the code ignores that, the
run is aborted.
"""

from __future__ import annotations

import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from logging import WARNING
from pathlib import Path

from flwr_gossip.server_free.errors import GossipError, RunStopped
from flwr_gossip.server_free.runs.reader import ABORT, STOP
from flwr_gossip.server_free.support.logs import log, time_text
from flwr_gossip.server_free.support.termination import on_termination

OWN_CODE = "the ServerApp's own code, such as evaluate_fn"
_REPLAY = "Flower's loop to go through the rounds that the sites have finished"

_POLL_S = 0.2
_PATIENCE_S = 4.0
"""Seconds until a stop aborts a run that is starting, or reports whom any other is waiting for."""
_REMINDER_S = 30.0
_WAITING_S, _NUM_POLLS = 2.0, 3
"""Project code waits for nodes if it asks for them this long and often within one step."""
_IDLE_S = 15.0
"""Seconds for which the project's code may keep the sites idle after ``flwr stop``."""
_HANG_S = 120.0
"""Seconds until that code is interrupted, and the sites are freed even if this loses the model."""
_IGNORED_S = 15.0
"""Seconds until a run is aborted whose code goes on hanging despite the interruption."""
_BYTES_PER_S = 20e6
"""Extends these times for a large model, since this package's own work on it looks the same."""
_WITHOUT_LEASES_S = 15.0
"""Seconds after ``flwr stop`` until a run without leases is aborted: no reply can reach it."""
_LONGEST_S = 7200.0
"""Seconds after ``flwr stop`` until any other run is aborted: two rounds of the default timeout."""
_AFTERWARDS_S = 120.0
"""Seconds after ``flwr stop`` for the app's code after ``start``, as to save the model."""
_UNWIND_S, _EXIT_S = 3.0, 7.0
"""Seconds after an abort until this module frees the sites, and then until it ends the process."""

_STOPPING = "Stopping after the rounds in progress; the global model is kept."
_HOW_TO_ABORT = "To abort, press Ctrl-C again, or repeat flwr-gossip stop."


class Interrupted(BaseException):
    """Unwinds the project's code once its run is ending, past any ``except Exception``."""


@dataclass(frozen=True, slots=True)
class Stoppable:
    """A run that can end early with a model. Other threads call these functions."""

    round: Callable[[], int]
    """Returns the newest round that was trained."""
    has_model: Callable[[], bool]
    """Returns whether the ServerApp has the model of that round."""
    has_leases: Callable[[], bool]
    """Returns whether the run can end without the SuperLink."""
    free_sites: Callable[[], None]
    model_bytes: int


class Stop:
    """The requests to stop one ServerApp; see :func:`stopping`.

    Attributes
    ----------
    is_starting : bool
        True until a :meth:`training` block orders its first round. A search is always starting.
    is_revoked : bool
        True once the SuperLink refuses the ServerApp, as after ``flwr stop``.
    rescue : callable
        Fetches the newest model before the sites are freed, while the project's code is running.
    client_calls : callable
        Returns the clients' calls that are running in this process, and keep it from exiting.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self.is_starting = True
        self._resumed = 0
        self.is_revoked = self.is_aborted = False
        self.rescue: Callable[[], None] = lambda: None
        self.client_calls: Callable[[], set[object]] = set
        self._folders = [folder] if folder else []
        self._files = threading.RLock()  # no file is written to a folder that was given up
        self._orders = threading.RLock()  # held by the thread that is using the sites
        self._run: Stoppable | None = None
        self._is_asked = self._is_pressed = False
        self._is_freeing = self._has_freed = self._is_mid_round = False
        self._awaited, self._awaited_since = OWN_CODE, time.monotonic()
        self._num_polls, self._polled_since = 0, math.inf
        self._noticed_at = self._abort_at = self._interrupted_at = math.inf
        self._replayed_at = -math.inf
        self._report_after_s = 0.0
        self._published = ""
        self._has_ended = threading.Event()
        self._thread = threading.current_thread()
        self._pid = os.getpid()

    # ----- requests

    def request(self) -> None:
        """Ask for a stop."""
        self._is_asked = True

    def revoke(self) -> None:
        """Note that the SuperLink has ended the run, which counts as a request."""
        if self._run and not self.is_revoked:
            self._abort_at = time.monotonic() + (
                _LONGEST_S if self._run.has_leases() else _WITHOUT_LEASES_S
            )
            log(WARNING, "Flower has stopped the run. It ends after the rounds in progress.")
        self.is_revoked = True

    @contextmanager
    def watching(self, folder: Path | None) -> Iterator[None]:
        """Heed the commands' files in a run folder during the block, and then delete them."""
        folders = [folder] if folder else []
        with self._files:
            self._folders += folders
        try:
            yield
        finally:
            with self._files:
                # The run may end before the watching thread has seen the request. Without its
                # file, flwr-gossip run would take that end for a death.
                if self.is_requested() and self._is_asked:
                    self._publish("")
                for path in folders:
                    self._folders.remove(path)
                    for name in (STOP, ABORT):
                        with suppress(OSError):  # usually there is none
                            (path / name).unlink()

    @contextmanager
    def heeding_signals(self) -> Iterator[None]:
        """Take Ctrl-C, SIGTERM and SIGHUP as requests, unless the app handles or ignores them."""

        def terminate() -> None:
            self.request()
            log(WARNING, _STOPPING)

        with ExitStack() as stack:
            is_main = self._thread is threading.main_thread()
            if is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
                signal.signal(signal.SIGINT, self._on_ctrl_c)
                stack.callback(self._restore_ctrl_c)
            stack.enter_context(on_termination(terminate))
            yield

    def _on_ctrl_c(self, *_: object) -> None:
        if self._is_pressed or self.is_aborted:
            self._note_abort()
            raise KeyboardInterrupt
        self._is_pressed = self._is_asked = True
        if os.getpid() == self._pid:  # forked workers of a data loader get the signal too
            log(WARNING, "%s Press Ctrl-C again to abort at once.", _STOPPING)

    def _restore_ctrl_c(self) -> None:
        if signal.getsignal(signal.SIGINT) == self._on_ctrl_c:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    def _has_file(self, name: str) -> bool:
        return any(os.path.exists(folder / name) for folder in list(self._folders))

    # ----- for the run's thread

    def is_requested(self) -> bool:
        """Return whether the run is to end."""
        if not self._is_asked and self._has_file(STOP):
            self._is_asked = True
        return self._is_asked or self.is_revoked

    @property
    def keeps_model(self) -> bool:
        """True while a stop would end the run with a model."""
        return self._run is not None and not self.is_starting

    @property
    def has_freed_sites(self) -> bool:
        """True once the run can send no further order. Waits while its model is being rescued."""
        with self._orders:
            return self._has_freed

    @property
    def is_hanging(self) -> bool:
        """True if the project's code is to be interrupted, and the run has not got further."""
        return self._run is not None and self._awaited_since <= self._interrupted_at < math.inf

    def check(self) -> None:
        """Raise unless the run may go on waiting for its nodes."""
        if self.is_aborted:
            raise KeyboardInterrupt
        if self._has_freed:
            raise RunStopped("the run was stopped, and has freed its sites.")
        if self.is_starting and self.is_requested():
            if self._resumed:
                text = f"the run was stopped, and its checkpoint stays at round {self._resumed}."
                raise RunStopped(text)
            raise RunStopped("the run was stopped before it had trained a model.")

    @contextmanager
    def starting(self, resumed: int = 0) -> Iterator[None]:
        """Enclose a call of ``start``, which goes on after the round ``resumed``."""
        self._resumed = resumed
        self.is_starting = True
        try:
            yield
        except Interrupted:
            raise RunStopped("the run was stopped while it waited for nodes.") from None
        finally:
            self.is_starting = False
            if self.is_revoked:
                self._abort_at = time.monotonic() + _AFTERWARDS_S

    @contextmanager
    def training(self, run: Stoppable) -> Iterator[None]:
        """Enclose a loop that polls :meth:`is_requested`."""
        self._run = run
        try:
            yield
        finally:
            self._run, self.rescue = None, lambda: None

    def begin_rounds(self) -> None:
        """Note that rounds are about to be ordered; raises like :meth:`check`."""
        self.check()
        if self._run:
            self.is_starting = False

    @contextmanager
    def waiting_for(self, awaited: str) -> Iterator[None]:
        """Enclose a wait for the sites, or for ``OWN_CODE`` within such a wait."""
        previous = self._awaited
        with self._orders:
            self.check()
            self.still_waiting_for(awaited)
            try:
                yield
            finally:
                self.still_waiting_for(previous)
                self.end_step()

    def still_waiting_for(self, awaited: str) -> None:
        """Update whom the run is waiting for."""
        self._awaited_since = time.monotonic()
        self._awaited, self._replayed_at = awaited, -math.inf

    def poll(self) -> None:
        """Note that the project's code asks for nodes; interrupt it if it waits despite a stop."""
        if threading.current_thread() is not self._thread:  # Flower's old server polls too
            return
        now = time.monotonic()
        self._num_polls += 1
        self._polled_since = min(self._polled_since, now)
        is_waiting = self._num_polls >= _NUM_POLLS and now - self._polled_since >= _WAITING_S
        if (is_waiting or self.is_starting) and self.is_requested():
            self.end_step()
            raise Interrupted

    def end_step(self, is_replay: bool = False) -> None:
        """Note that the run has got further, so that earlier polls were no wait, and nothing hangs.

        ``is_replay`` is True for a step of Flower's loop in a round that the sites are past.
        """
        self._num_polls, self._polled_since = 0, math.inf
        self._awaited_since = time.monotonic()
        self._replayed_at = self._awaited_since if is_replay else -math.inf

    # ----- the watching thread

    def _watch(self) -> None:
        while not self._is_abort_due():
            if self._has_ended.wait(_POLL_S):
                if not (self.is_aborted or self.is_revoked):
                    return
                time.sleep(_POLL_S)
            elif self.is_requested():
                self._follow_stop(time.monotonic())
        self._abort()

    def _is_abort_due(self) -> bool:
        now = time.monotonic()
        if self.is_aborted or now >= self._abort_at:
            return True
        is_stuck = self.is_starting and now >= self._noticed_at + _PATIENCE_S
        return not self._has_ended.is_set() and (is_stuck or self._has_file(ABORT))

    def _follow_stop(self, now: float) -> None:
        if self._noticed_at == math.inf:
            self._noticed_at = now
            if self._is_asked:
                self._publish("")
        waited_s = now - self._noticed_at
        # A step of a replay takes long only if the project's code runs in it.
        awaited = _REPLAY if now < self._replayed_at + _PATIENCE_S else self._awaited
        # This package's own steps look like that code, but are short.
        is_brief = awaited is OWN_CODE and now < self._awaited_since + _PATIENCE_S
        if waited_s >= _PATIENCE_S and not (self.is_starting or is_brief):
            if self._is_asked and awaited != self._published:
                self._publish(awaited)
            if waited_s >= self._report_after_s:
                self._report_after_s = max(_REMINDER_S, 2 * waited_s)
                text = "After %s, the stop is still waiting for %s. %s"
                log(WARNING, text, time_text(waited_s), awaited, _HOW_TO_ABORT)
        run = self._run
        if run and self.is_revoked and self._awaited is OWN_CODE:
            self._limit_own_code(run, now)

    def _limit_own_code(self, run: Stoppable, now: float) -> None:
        """Free the sites, interrupt the project's code and abort, each when its time has come."""
        idle_s = now - max(self._noticed_at, self._awaited_since) - run.model_bytes / _BYTES_PER_S
        if self.is_hanging:
            if now >= self._interrupted_at + _IGNORED_S:
                self._abort_at = now
        elif self._has_freed and idle_s >= _HANG_S:
            self._interrupted_at = now
            log(WARNING, "The stop interrupts %s, which has not returned.", OWN_CODE)
            os.kill(self._pid, signal.SIGINT)  # see FlowerStop
        elif not self._is_freeing and idle_s >= (_HANG_S if self._is_mid_round else _IDLE_S):
            self._is_freeing = True
            _start_thread(lambda: self._free_sites(run))  # this thread must notice an abort

    def _publish(self, awaited: str) -> None:
        """Show the stop in all folders, so that all commands know of it, and whom it awaits."""
        with self._files:
            self._published = awaited
            for folder in self._folders:
                with suppress(OSError):  # a full disk must not end the run
                    (folder / STOP).write_text(awaited, encoding="utf-8")

    def _free_sites(self, run: Stoppable) -> None:
        with ExitStack() as stack:
            # The lock is taken if the project's code was called in the middle of an order.
            if self._orders.acquire(blocking=False):
                stack.callback(self._orders.release)
                with suppress(GossipError):  # the checkpoint remains
                    self.rescue()
            if not (run.has_model() or self._is_mid_round):
                self._is_mid_round, self._is_freeing = True, False
                return
            self._has_freed = True
        log(WARNING, "The sites are freed, since the run only waits for %s.", OWN_CODE)
        run.free_sites()

    def _note_abort(self) -> None:
        was_aborted, self.is_aborted = self.is_aborted, True
        run = self._run
        if not was_aborted and os.getpid() == self._pid:
            log(WARNING, "Aborting the run%s.", f" after round {run.round()}" if run else "")

    def _abort(self) -> None:
        run, calls = self._run, self.client_calls()
        if not self.is_aborted:
            self._note_abort()
            # First, or the loop would record the freed sites as failed. In another thread, the
            # signal would hit unrelated code, so that run ends at its next ``check``.
            if self._thread is threading.main_thread():
                os.kill(self._pid, signal.SIGINT)
        if not self._has_ended.wait(_UNWIND_S) and run:
            _start_thread(run.free_sites)
        time.sleep(_EXIT_S)
        is_interactive = hasattr(sys, "ps1")  # a notebook's kernel has the user's other work
        hangs = not self._has_ended.is_set() or bool(calls & self.client_calls())
        if hangs and not is_interactive:
            log(WARNING, "The run has not ended by itself, so its process exits.")
            os._exit(128 + signal.SIGINT)


_current: ContextVar[Stop | None] = ContextVar("stop", default=None)


def current_stop() -> Stop:
    """Return this thread's :class:`Stop`; outside :func:`stopping`, one that nobody can request."""
    return _current.get() or Stop()


@contextmanager
def stopping(folder: Path | None = None) -> Iterator[Stop]:
    """Watch for requests to stop this thread's ServerApp. Nested blocks share the outermost one.

    ``folder`` is that of a supervising ``flwr-gossip run``, which deletes the files itself.
    """
    if outer := _current.get():
        yield outer
        return
    stop = Stop(folder)
    token, watcher = _current.set(stop), None
    try:
        watcher = _start_thread(stop._watch)
        yield stop
    finally:
        stop._has_ended.set()
        _current.reset(token)
        # A daemon thread that frees a tensor while Python exits can abort the process.
        if watcher and not (stop.is_aborted or stop.is_revoked):  # else it has to stay
            watcher.join(1.0)


def _start_thread(work: Callable[[], None]) -> threading.Thread:
    context = copy_context()
    thread = threading.Thread(target=context.run, args=[work], name="flwr-gossip-stop", daemon=True)
    thread.start()
    return thread
