"""Decides whether the run of a busy client is gone, and then frees its SuperNode for the next run.

Flower cannot cancel a ClientApp, and a SuperNode takes no other message until it has replied. The
evidence comes only from the lease's encrypted stream and from the site's own peer, so no other
site has a say. A run is gone in two cases:

- The ServerApp has ended the lease while the client was working, as it does after an abort.
- The ServerApp has closed its connection and stays away, as when it is killed. A resumed run
  repeats the order, so its rounds are of no use. Only in the run's last order do the sites go on
  for as long as they finish rounds, since they can save the final model by themselves.

Silence is never evidence: a coordinator or a relay that cannot be reached may come back. An idle
client needs no such certainty, because ending its lease loses nothing; see :mod:`.serving`.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from logging import WARNING
from typing import TYPE_CHECKING

from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.process_role import is_under_supernode
from flwr_gossip.server_free.support.process_tree import ProcessStatus, process_tree

if TYPE_CHECKING:
    from flwr_gossip.server_free.peers.orders.inbox import OrderInbox

SPREAD_S = 2.0
"""Seconds for which a client works on after the end of its lease.

By then the other sites have that news too, and do not train on without this one.
"""

INTERRUPT_S = 3.0
"""Seconds after which the app is interrupted. A client that waits for a model ends by itself."""

KILL_S = 10.0
"""Seconds after the interruption at which the process exits without a reply."""

_POLL_S = 0.5
_RECENT_ROUNDS = 10


class RunWatch:
    """The verdict on the run of one lease. Any thread may call :meth:`why_gone`.

    A client whose ServerApp has hung up may go without finishing a round for ``patience_s``, or for
    twice as long as the slowest of its recent rounds. The first of these is ``round_s``, which the
    ServerApp has measured before the lease, since a lease may have time for only one long round.
    """

    def __init__(self, inbox: OrderInbox, patience_s: float, round_s: float = 0.0) -> None:
        self._inbox = inbox
        self._min_patience_s = patience_s
        self._patience_s = max(patience_s, 2 * round_s)
        self._rounds_s = deque([round_s], _RECENT_ROUNDS)
        self._progress_at: float | None = None  # None between two messages
        self._reason = ""

    @contextmanager
    def working(self) -> Iterator[None]:
        """Mark the block in which the client handles a message."""
        self._progress_at = time.monotonic()
        try:
            yield
        finally:
            self._progress_at = None

    def count_round(self) -> None:
        """Record that the client has finished a round of the run's last order."""
        now = time.monotonic()
        if self._progress_at is not None:
            self._rounds_s.append(now - self._progress_at)
            self._patience_s = max(self._min_patience_s, 2 * max(self._rounds_s))
            self._progress_at = now

    def why_gone(self) -> str:
        """Return why the run is gone, or "" if it may be alive. A verdict is never taken back."""
        progress_at, now = self._progress_at, time.monotonic()
        if self._reason or progress_at is None:
            return self._reason
        stalled_s = min(now - progress_at, self._inbox.deserted_s)
        if now >= self._inbox.ended_at + SPREAD_S:
            self._reason = "its ServerApp has ended the run"
        elif stalled_s >= self._patience_s:
            self._reason = f"its ServerApp is gone, and has not come back in {stalled_s:.0f} s"
        return self._reason


class RunGone(BaseException):
    """Unwinds the app's code in a run that is gone. ``except Exception`` does not catch it."""


@contextmanager
def interrupting(watch: RunWatch) -> Iterator[None]:
    """Raise ``RunGone`` in the block and kill its child processes if it outlasts the run.

    An exception, unlike the death of the process, lets Flower reply and save ``Context.state``, so
    the SuperNode is free at once. The models and the privacy count are at the peer in either case.
    This does nothing unless the process exists only for this ClientApp.
    """
    if not (is_under_supernode() and threading.current_thread() is threading.main_thread()):
        yield
        return
    is_done = threading.Event()

    def on_signal(*_: object) -> None:
        if not is_done.is_set() and (reason := watch.why_gone()):
            raise RunGone(reason)

    # Only a signal ends a blocking call. Apps leave this one alone, and it is ignored by default.
    previous = signal.signal(signal.SIGURG, on_signal)
    thread = threading.Thread(target=_end_app, args=[watch, is_done], daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join(KILL_S)  # it may still be killing the children
        signal.signal(signal.SIGURG, previous or signal.SIG_DFL)


def _end_app(watch: RunWatch, is_done: threading.Event) -> None:
    while not watch.why_gone():
        if is_done.wait(_POLL_S):
            return
    if is_done.wait(INTERRUPT_S):
        return
    text = "gossip_mod: the app is still busy in a run that is gone. Ending it and its processes."
    log(WARNING, text)
    # Find the children first, since the unwinding may orphan some. Kill them last, or the app might
    # take their end for a result.
    children = process_tree(os.getpid())[1:]
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)
    _kill(children)
    if is_done.wait(KILL_S):
        return
    text = "gossip_mod: the app ignores the interruption. Exiting; Flower notices that in a minute."
    log(WARNING, text)
    _kill(process_tree(os.getpid())[1:])
    os._exit(1)


def _kill(processes: Iterable[ProcessStatus]) -> None:
    for process in processes:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process.pid, signal.SIGKILL)
