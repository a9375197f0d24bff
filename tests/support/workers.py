"""Worker processes for the benchmarks, which run one call at a time and report its cost."""

from __future__ import annotations

import multiprocessing
import os
import re
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Self

__all__ = [
    "Process",
    "Took",
    "Worker",
    "anonymous_bytes",
    "cpu_s",
    "family",
    "file_bytes",
    "peak_bytes",
    "processes",
    "reset_peak",
    "rss_bytes",
    "shared_bytes",
]

ANSWER_S = 1800.0
STOP_S = 20.0
TICKS = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class Took:
    """The cost of a call: wall and CPU seconds, and the growth of the peak resident memory."""

    wall_s: float
    cpu_s: float
    extra_bytes: int
    result: Any = None


class Worker:
    """A process that keeps one object and calls its methods on request.

    Parameters
    ----------
    make : callable
        Creates the object in the process; a function or class of a module.
    args
        Its arguments.
    """

    def __init__(self, make: Callable[..., Any], *args: Any) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, make, args))
        self._process.start()
        theirs.close()
        self.pid = self._process.pid or 0
        self._answer()

    def start(self, method: str, *args: Any) -> None:
        """Start a call; :meth:`wait` waits for its end."""
        self._pipe.send((method, args))

    def wait(self) -> Took:
        """Wait for the end of the call, and return its cost."""
        took = self._answer()
        if not isinstance(took, Took):
            raise RuntimeError(f"a worker failed: {took}")
        return took

    def ask(self, method: str, *args: Any) -> Took:
        """Start a call and wait for its end."""
        self.start(method, *args)
        return self.wait()

    def _answer(self) -> Any:
        if not self._pipe.poll(ANSWER_S):
            raise TimeoutError(f"worker {self.pid} gave no answer for {ANSWER_S:g} s")
        return self._pipe.recv()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._pipe.close()
        self._process.join(STOP_S)
        if self._process.is_alive():
            self._process.kill()
            self._process.join()


def _serve(pipe: Any, make: Callable[..., Any], args: tuple[Any, ...]) -> None:
    made = make(*args)
    pipe.send("ready")
    while True:
        try:
            method, given = pipe.recv()
        except (EOFError, OSError):
            break
        try:
            pipe.send(_took(getattr(made, method), given))
        except Exception as error:
            pipe.send(f"{type(error).__name__}: {error}")
    if hasattr(made, "close"):
        made.close()


def _took(call: Callable[..., Any], args: tuple[Any, ...]) -> Took:
    pid = os.getpid()
    reset_peak(pid)
    before, cpu, wall = rss_bytes(pid), time.process_time(), time.perf_counter()
    result = call(*args)
    wall, cpu = time.perf_counter() - wall, time.process_time() - cpu
    return Took(wall, cpu, max(0, peak_bytes(pid) - before), result)


@dataclass(frozen=True, slots=True)
class Process:
    """A process, or a zombie. Once it is reaped, its CPU time is in its parent's children's."""

    pid: int
    name: str  # the first 15 characters
    parent: int
    is_alive: bool
    cpu_s: float
    children_cpu_s: float


def processes() -> dict[int, Process]:
    """Return all processes of the machine, by their ids."""
    found = {}
    for entry in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError):  # it has been reaped
            found[int(entry)] = _process(int(entry))
    return found


def family(roots: Sequence[int], table: Mapping[int, Process]) -> list[Process]:
    """Return these processes and all that descend from them, each once."""
    found = [table[pid] for pid in roots if pid in table]
    for parent in found:  # it grows meanwhile
        found += [one for one in table.values() if one.parent == parent.pid and one not in found]
    return found


def _process(pid: int) -> Process:
    head, _, rest = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")
    fields = rest.split()
    return Process(
        pid,
        name=head.partition("(")[2],
        parent=int(fields[1]),
        is_alive=fields[0] != "Z",
        cpu_s=(int(fields[11]) + int(fields[12])) / TICKS,
        children_cpu_s=(int(fields[13]) + int(fields[14])) / TICKS,
    )


def cpu_s(pid: int) -> float:
    """Return the CPU seconds that process ``pid`` has used."""
    return _process(pid).cpu_s


def rss_bytes(pid: int) -> int:
    """Return the resident bytes of process ``pid``, without unmapped files on tmpfs."""
    return _status(pid, "VmRSS")


def anonymous_bytes(pid: int) -> int:
    """Return the resident bytes of process ``pid`` that belong to no file."""
    return _status(pid, "RssAnon")


def shared_bytes(pid: int) -> int:
    """Return the resident bytes of the files on tmpfs that process ``pid`` has mapped."""
    return _status(pid, "RssShmem")


def peak_bytes(pid: int) -> int:
    """Return the peak resident bytes of process ``pid`` since :func:`reset_peak`."""
    return _status(pid, "VmHWM")


def reset_peak(pid: int) -> None:
    """Reset the peak."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def file_bytes(*pids: int) -> int:
    """Return the memory of the tmpfs files that these processes hold open, in bytes."""
    sizes: dict[int, int] = {}  # by inode, since a file may be open several times
    for pid in pids:
        with suppress(OSError):  # the process has ended
            for entry in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError):  # it has closed the file
                    if str(entry.readlink()).startswith("/dev/shm/"):
                        found = entry.stat()
                        sizes[found.st_ino] = found.st_blocks * 512
    return sum(sizes.values())


def _status(pid: int, field: str) -> int:
    found = re.search(rf"{field}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) * 1024 if found else 0
