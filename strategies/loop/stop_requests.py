"""Detects the user's request for a graceful stop: Ctrl-C, ``flwr-gossip stop`` or ``flwr stop``.

The ServerApp's loop polls the function that :func:`stop_requests` yields. To end the running
segment early, the ServerApp then calls the peers, directly or through the relay. It briefly holds
the clients, asks for their progress, and ends the segment with the first round that nobody has
begun. After ``stop``, the result equals that of a run with this many rounds. If a peer does not
answer within 30 seconds, the log says so and the segment runs to its end. A node that loses its
connection during these calls may miss the new end, and then counts as failed.

After Ctrl-C, SIGTERM or SIGHUP, ``flwr-gossip simulate`` stops within about a minute. A stopped run
can be resumed if it has a ``checkpoint``.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from logging import WARNING
from pathlib import Path

from flwr_gossip.server_free.runs.reader import STOP
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.patching import entered
from flwr_gossip.server_free.support.termination import on_termination
from flwr_gossip.strategies.control.flower_stop import FlowerStop
from flwr_gossip.strategies.runtimes.runtime import Runtime
from flwr_gossip.strategies.seams import supervisions

_STOPPING = (
    "Stopping after the rounds in progress, which may take a minute; the global model is kept."
)


@contextmanager
def stop_requests(runtime: Runtime, folders: Sequence[Path]) -> Iterator[Callable[[], bool]]:
    """Yield a function that returns True once the user has asked to end the run.

    ``flwr-gossip stop`` creates the file ``stop`` in the first of the run's ``folders``. If the
    clients run in this process, the first Ctrl-C is such a request too, and the second one aborts
    the run. SIGTERM and SIGHUP count as a first Ctrl-C. If the app handles or ignores one of these
    signals itself, that is not changed.
    """
    file = folders[0] / STOP if folders else None
    in_process = not runtime.by_flower
    pid, is_pressed = os.getpid(), False

    def on_ctrl_c(*_: object) -> None:
        nonlocal is_pressed
        is_pressed = True
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if os.getpid() == pid:  # forked workers of a data loader get the signal too
            log(WARNING, "%s Press Ctrl-C again to abort at once.", _STOPPING)

    def on_terminate() -> None:
        nonlocal is_pressed
        is_pressed = True
        log(WARNING, _STOPPING)

    is_main = threading.current_thread() is threading.main_thread()
    if in_process and is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, on_ctrl_c)
    try:
        with _external_stops(runtime) as is_requested, ExitStack() as stack:
            if in_process:
                stack.enter_context(on_termination(on_terminate))

            def is_stopped() -> bool:
                return is_pressed or (file is not None and file.exists()) or is_requested()

            if runtime.leases:  # a stop ends an outage, whatever the run is waiting for
                stack.enter_context(entered(runtime.leases.stops, is_stopped))
            yield is_stopped
    finally:
        if signal.getsignal(signal.SIGINT) is on_ctrl_c:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        if file:
            with suppress(OSError):  # usually there is none
                file.unlink()


@contextmanager
def _external_stops(runtime: Runtime) -> Iterator[Callable[[], bool]]:
    """Yield a function that is True after ``flwr stop``, or Ctrl-C at ``flwr-gossip run``."""
    handler = signal.getsignal(signal.SIGINT)
    flower_stop = handler if isinstance(handler, FlowerStop) and runtime.deployed else None
    supervision = supervisions[-1] if supervisions else None

    def is_requested() -> bool:
        if flower_stop and flower_stop.is_requested:
            return True
        return supervision is not None and supervision.is_stop_requested()

    with ExitStack() as stack:
        if flower_stop:
            stack.enter_context(flower_stop.armed(lambda: runtime.all_live))
        if supervision:
            stack.enter_context(supervision.stoppable())
        yield is_requested
    if flower_stop and flower_stop.is_requested and supervision:
        supervision.revoke()
