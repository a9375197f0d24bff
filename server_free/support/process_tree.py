"""Lists a process and its descendants, from Linux's /proc.

psutil would read every process of the machine at each call, and fail if it may not read one.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

_STATUS = re.compile(
    r"Name:\t(.*?)\n.*?State:\t(.).*?PPid:\t(\d+).*\nvoluntary_ctxt_switches:\t(\d+)", re.DOTALL
)


@dataclass(frozen=True, slots=True)
class ProcessStatus:
    """A process, with the ``state`` of its main thread as in ps(1), and how often that woke up."""

    pid: int
    parent: int
    name: str
    state: str
    wakeups: int


def process_tree(root: int) -> list[ProcessStatus]:
    """Return a process and its descendants; none without Linux's /proc."""
    children = defaultdict(list)
    with suppress(OSError), os.scandir("/proc") as folders:
        for folder in folders:
            if folder.name.isdigit():
                with suppress(OSError):  # it has ended
                    children[_parent(folder.name, folder.inode())].append(int(folder.name))
    tree = []
    pids = [root]
    for pid in pids:  # the loop also reaches what it adds
        with suppress(OSError):
            process = _status(pid)
            if pid == root or process.parent in pids:  # an orphan has another parent by now
                tree.append(process)
                pids.extend(children.pop(pid, []))
    return tree


@lru_cache(maxsize=8192)
def _parent(pid: str, inode: int) -> int:
    """Read a parent only once: a machine may have thousands of processes, and many watchdogs.

    The inode of its folder tells a process from an earlier one with the same number.
    """
    return _status(int(pid)).parent


def _status(pid: int) -> ProcessStatus:
    match = _STATUS.match(Path(f"/proc/{pid}/status").read_text(errors="replace"))
    if not match:
        raise ProcessLookupError(pid)
    name, state, parent, wakeups = match.groups()
    return ProcessStatus(pid, int(parent), name, state, int(wakeups))
