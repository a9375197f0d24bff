"""Detects whether other runs may be waiting for the SuperNodes, by inspecting the process tree.

The ServerApp extends its leases only if it is the only run. Flower gives it no information about
other runs, and runs of plain Flower or of earlier releases do not announce themselves. But a
SuperLink starts one SuperExec, whose child processes are all its ServerApps.
"""

import os
import re
from pathlib import Path


def is_only_run() -> bool:
    """Return True only if this process is known to be the only ServerApp of its SuperLink."""
    parent = os.getppid()
    try:
        # A SuperExec without this flag was started by hand, perhaps as one of several.
        if not re.search(b"flower-superexec.*--parent-pid", _command(parent)):
            return False
        children = Path(f"/proc/{parent}/task/{parent}/children").read_text().split()
        # A run that has ended stays there as a zombie, which has no command.
        return [pid for pid in map(int, children) if _command(pid)] == [os.getpid()]
    except OSError:  # only Linux has these files
        return False


def _command(pid: int) -> bytes:
    return Path(f"/proc/{pid}/cmdline").read_bytes()
