"""Runs a deployment's programs, such as the SuperLink, and ends them with their descendants.

A program that exits is restarted after a pause, which doubles from 3 s to 2 min and is reset after
ten minutes without a fault.

Of the values of ``FLWR_LOG_LEVEL``, only ``DEBUG`` affects ``coordinator``, ``join`` and ``run
--local``.
"""

from __future__ import annotations

import os
import secrets
import signal
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import FolderInUse, FolderLock
from flwr_gossip.server_free.support.logs import printable, without_colour
from flwr_gossip.server_free.support.platforms import own_path
from flwr_gossip.tools.cli.peer import end_process, ending_with_parent

POLL_S = 0.2
RESTART_S = 3.0
_LONGEST_PAUSE_S = 120.0  # a run waits five minutes for its sites
_STABLE_S = 600.0

_OWNER = "FLWR_GOSSIP_OWNER"
"""Marks the descendants of a program. Flower starts them in sessions of their own, so it is not
enough to end a process group."""

_GRACE_S = 25.0
_LEFTOVER_GRACE_S = 5.0


class Program:
    """A child process that passes each line of its output to ``on_line``, in another thread.

    ``owner`` is a path that no other running program has. The child ends with the thread that has
    started it, even if this process is killed.
    """

    def __init__(
        self,
        command: Sequence[str],
        owner: Path,
        variables: Mapping[str, str],
        on_line: Callable[[str], None],
        cwd: Path | None = None,
    ) -> None:
        self._owner = owner
        self._is_muted = False
        self._last: deque[str] = deque(maxlen=8)
        self._process = subprocess.Popen(
            ending_with_parent(command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, **variables, "PATH": own_path(), _OWNER: str(owner)},
            cwd=cwd,
            start_new_session=True,  # Ctrl-C is for us alone
            encoding="utf-8",
            errors="replace",
        )
        self.pid = self._process.pid
        self.started_at = time.monotonic()
        self._reader = threading.Thread(target=self._read, args=[on_line], daemon=True)
        self._reader.start()

    @property
    def has_ended(self) -> bool:
        """True once the process itself is gone."""
        return self._process.poll() is not None

    def ending(self) -> str:
        """Return the exit code and the last lines of a closed program, as the end of a sentence."""
        lines = "".join(f"\n    {line}" for line in list(self._last))
        return f"has ended with code {self._process.returncode}.{lines}"

    def end(self) -> None:
        """End the process itself, by force if needed. Any thread may call this."""
        self._process.send_signal(signal.SIGCONT)  # a frozen one would not see SIGTERM
        end_process(self._process, _GRACE_S)

    def close(self) -> None:
        """End the process and its descendants."""
        was_running = not self.has_ended
        self.end()
        # Flower's children answer the end of their parent with tracebacks, which are no fault.
        self._is_muted = was_running
        end_leftovers(self._owner)
        self._reader.join(_LEFTOVER_GRACE_S)

    def _read(self, on_line: Callable[[str], None]) -> None:
        if self._process.stdout:
            with self._process.stdout as lines:
                for line in lines:
                    text = printable(without_colour(line.rstrip()), "\t")
                    if text and not self._is_muted:
                        self._last.append(text)
                        on_line(text)


def next_pause(last_s: float, ran_s: float) -> float:
    """Return the pause before a restart. It doubles, unless the program has run for long."""
    if ran_s >= _STABLE_S:
        return RESTART_S
    return min(max(RESTART_S, 2 * last_s), _LONGEST_PAUSE_S)


def end_leftovers(owner: Path) -> None:
    """End the processes of the programs whose ``owner`` is this path, or one inside it.

    Without Linux's /proc it finds none; Flower's processes then notice that their parent is gone.
    """
    for number in (signal.SIGTERM, signal.SIGKILL):
        deadline = time.monotonic() + _LEFTOVER_GRACE_S
        signalled: set[int] = set()
        while (pids := _processes_of(owner)) and time.monotonic() < deadline:
            for pid in pids - signalled:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
            signalled |= pids
            time.sleep(POLL_S)


@contextmanager
def locked(folder: Path, wait_s: float, refusal: str) -> Iterator[None]:
    """Lock a folder, or raise ``RunError`` with the ``refusal``; its {} is the other process."""
    try:
        lock = FolderLock(folder, wait_s)
    except FolderInUse as error:
        raise RunError(refusal.format(error)) from None
    try:
        yield
    finally:
        lock.release()


def _processes_of(owner: Path) -> set[int]:
    mark = os.fsencode(f"\0{_OWNER}={owner}")
    pids = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended, or is another user's
            if (process / "comm").read_bytes() == b"nginx\n":  # it overwrites its environment
                is_ours = (process / "cwd").readlink().is_relative_to(owner)
            else:
                variables = b"\0" + (process / "environ").read_bytes()
                is_ours = mark + b"\0" in variables or mark + b"/" in variables
            if is_ours:
                pids.add(int(process.name))
    return pids - {os.getpid()}


def free_port(preferred: int = 0) -> int:
    """Return a free port of loopback: the preferred one, or one below the ephemeral ports."""
    ports = [20_000 + secrets.randbelow(12_000) for _ in range(100)]
    for port in filter(None, [preferred, *ports]):
        with suppress(OSError, OverflowError), socket.create_server(("127.0.0.1", port)):
            return port
    raise RunError("no port of 127.0.0.1 between 20000 and 32000 is free. Stop other servers.")


@contextmanager
def flower_variables(home: Path | None = None) -> Iterator[None]:
    """Set the environment of a deployment's programs for the block; ``home`` replaces Flower's."""
    exempt = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    # Flower's programs call each other over HTTP, which must not go to a site's proxy.
    no_proxy = ",".join(filter(None, [exempt, "127.0.0.1", "localhost"]))
    old_environment = dict(os.environ)
    os.environ.update(
        FLWR_TELEMETRY_ENABLED="0",
        FLWR_DISABLE_UPDATE_CHECK="1",
        FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION="1",
        PYTHONUNBUFFERED="1",
        no_proxy="*" if exempt == "*" else no_proxy,
    )
    os.environ.pop("FLWR_INTERNAL_GRPC_CONTROL_API", None)  # it would accept runs from anywhere
    if os.environ.get("FLWR_LOG_LEVEL", "").upper() != "DEBUG":
        os.environ.pop("FLWR_LOG_LEVEL", None)  # Flower tells only at INFO that a site is online
    if home:
        os.environ["FLWR_HOME"] = str(home)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(old_environment)
