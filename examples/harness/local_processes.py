"""Start programs in the background, and make sure that all of them end.

Flower's programs start others in sessions of their own, so it is not enough to end a process group.
Every program started here gets a private home folder in the environment variable ``FLWR_HOME``. Its
children inherit the variable, and `stop_all` ends exactly the processes that have it. (Without
``/proc`` it finds none. `Program.stop` still ends the group, and Flower's own children notice that
their parent is gone.)
"""

from __future__ import annotations

import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from flwr_gossip.server_free.files import TemporaryFolder, delete_folder

HOME_VARIABLE = "FLWR_HOME"
FOLDER_PREFIX = "flower-"  # short, because paths of sockets have at most 107 bytes
POLL_S = 0.1
TAIL_LINES = 30
COLOUR = re.compile(r"\x1b\[[0-9;]*m")


class LocalError(RuntimeError):
    """A program did not start or failed; the message shows the end of its log."""


def tail(log: Path, lines: int = TAIL_LINES) -> str:
    """Return the path of a log and its last lines, indented."""
    last = read(log).splitlines()[-lines:] or ["(empty)"]
    return "\n".join([f"The end of {log}:", *(f"    {line}" for line in last)])


def read(log: Path) -> str:
    """Return the content of a log without colours, or "" if it does not exist."""
    return COLOUR.sub("", log.read_text(errors="replace")) if log.exists() else ""


def free_port() -> int:
    """Return a free loopback port outside the usual ephemeral range.

    Another program may take it before it is used (two callers choose the same one time in twelve
    thousand). So start servers in a way that tries another port.
    """
    for _ in range(100):
        port = random.SystemRandom().randrange(20_000, 32_000)
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise LocalError("no free loopback port between 20000 and 32000 in 100 tries")


def wait_until(ready: Callable[[], bool], timeout_s: float) -> bool:
    """Poll ``ready`` until it is true; False after ``timeout_s`` seconds."""
    deadline = time.monotonic() + timeout_s
    while not ready():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True


@dataclass(frozen=True, slots=True)
class Program:
    """A program running in the background, leader of its own session."""

    name: str
    process: subprocess.Popen[bytes]
    home: Path
    log: Path

    @property
    def running(self) -> bool:
        """True until the program has ended."""
        return self.process.poll() is None

    def wait_ready(self, ready: Callable[[], bool], timeout_s: float) -> None:
        """Wait until ``ready()``; raise `LocalError` if the program ends first or is too slow."""
        ok = wait_until(lambda: not self.running or ready(), timeout_s)
        if not self.running:
            code = self.process.returncode
            raise LocalError(f"{self.name} ended with code {code} at its start.\n{tail(self.log)}")
        if not ok:
            raise LocalError(f"{self.name} is not ready after {timeout_s:g} s.\n{tail(self.log)}")

    def __enter__(self) -> Program:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self, grace_s: float = 5.0) -> None:
        """Terminate the program and all that it started; kill what runs after ``grace_s``."""
        _signal_group(self.process.pid, signal.SIGTERM)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(grace_s)
        _signal_group(self.process.pid, signal.SIGKILL)
        self.process.wait()
        stop_all(self.home, grace_s=1.0)


def start(
    name: str, command: Sequence[str], home: Path, env: Mapping[str, str], cwd: Path | None = None
) -> Program:
    """Start ``command`` with ``home`` as its Flower home and its output in ``home/NAME.log``."""
    home.mkdir(parents=True, exist_ok=True)
    log = home / f"{name}.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            env={**env, HOME_VARIABLE: str(home)},
            cwd=cwd,
            start_new_session=True,
        )
    return Program(name, process, home, log)


def program_path(name: str) -> str:
    """Return the path of a console script, from the running Python's environment or from PATH."""
    sibling = Path(sys.executable).with_name(name)
    path = str(sibling) if sibling.exists() else shutil.which(name)
    if path is None:
        raise LocalError(f"{name} is not installed beside {sys.executable} and not on PATH")
    return path


@contextmanager
def private_folder() -> Iterator[Path]:
    """Yield a new temporary folder and delete it at the end.

    Also deletes folders that killed runs have left behind, and ends the processes started there.
    """
    with closing(TemporaryFolder(prefix=FOLDER_PREFIX, delete=_stop_and_delete)) as folder:
        yield folder.path


def stop_all(home: Path, grace_s: float) -> None:
    """End every process whose Flower home is ``home`` or a folder inside it."""
    for pid in processes_of(home):
        _signal(pid, signal.SIGTERM)
    wait_until(lambda: not processes_of(home), grace_s)
    for pid in processes_of(home):
        _signal(pid, signal.SIGKILL)


def _stop_and_delete(folder: Path) -> None:
    stop_all(folder, grace_s=1.0)
    delete_folder(folder)


def processes_of(home: Path, variable: str = HOME_VARIABLE) -> list[int]:
    """Return the processes that have ``home``, or a path inside it, in an environment variable."""
    mark = f"{variable}={home}".encode()
    pids = []
    for environ in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # ended in the meantime, or another user's
            pairs = environ.read_bytes().split(b"\0")
            if any(pair == mark or pair.startswith(mark + b"/") for pair in pairs):
                pids.append(int(environ.parent.name))
    return [pid for pid in pids if pid != os.getpid()]


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def _signal_group(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, number)
