"""Two measures that let many real sites share the few cores of one machine.

- Flower gives a ClientApp 30 s to start, and then starts another beside it. A start takes about
  three CPU seconds, so 32 at once on two cores never finish. So a queue lets only a few start at
  a time, and suspends the others. It ends those that have waited too long to succeed, before they
  have got their message, and Flower starts them again.
- The coordinator has a higher priority, which needs root. As one of 70 busy processes, the
  SuperLink would hold its database's lock for so long that its other requests fail.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from harness.local_processes import processes_of
from support.commands import Operator

STARTS_AT_ONCE = 2 * (os.cpu_count() or 1)
LONGEST_WAIT_S = 18.0
"""Leaves a ClientApp the rest of Flower's 30 s for its start."""
QUEUE_S = 1.0
NICENESS = -15


class StartQueue:
    """Lets the ClientApps of the sites in ``folder`` start a few at a time."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._known: set[int] = set()
        self._waiting_since: dict[int, float] = {}
        self._starting: set[int] = set()

    def step(self) -> None:
        """Suspend new ClientApps, and continue those whose turn has come."""
        apps = set(filter(_is_client_app, processes_of(self._folder)))
        for pid in apps - self._known:
            _signal(pid, signal.SIGSTOP)
            self._waiting_since[pid] = time.monotonic()
        self._known = apps
        self._starting = {pid for pid in self._starting & apps if not _has_connected(pid)}
        for pid, since in list(self._waiting_since.items()):
            if time.monotonic() - since > LONGEST_WAIT_S:
                _signal(pid, signal.SIGKILL)
            elif len(self._starting) < STARTS_AT_ONCE:
                _signal(pid, signal.SIGCONT)
                self._starting.add(pid)
            else:
                break
            del self._waiting_since[pid]


def _is_client_app(pid: int) -> bool:
    with suppress(OSError):  # it has ended
        return Path(f"/proc/{pid}/comm").read_text() == "flwr-clientapp\n"
    return False


def _has_connected(pid: int) -> bool:
    with suppress(OSError):  # it has closed a file
        return any("socket:" in os.readlink(file) for file in Path(f"/proc/{pid}/fd").iterdir())
    return False


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, number)


@contextmanager
def repeated(action: Callable[[], None], every_s: float) -> Iterator[None]:
    """Repeat an action in another thread during the block."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(every_s):
            action()

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def prioritize(coordinator: Operator) -> None:
    """Raise the priority of the coordinator's processes, and of those that they will start."""
    for pid in coordinator.processes():
        with suppress(FileNotFoundError, ProcessLookupError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                os.setpriority(os.PRIO_PROCESS, int(thread), NICENESS)
            # A kernel that has this file shares the cores among sessions first.
            Path(f"/proc/{pid}/autogroup").write_text(str(NICENESS))
