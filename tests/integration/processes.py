"""Kill all processes of a program, or a ServerApp in the middle of its run."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from flwr_gossip.server_free.files import Journal
from harness.local_processes import HOME_VARIABLE, Program, wait_until


def kill_all(program: Program) -> None:
    """Kill a program and all processes that it started (their environment has its home)."""
    mark = f"{HOME_VARIABLE}={program.home}".encode()
    for environ in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # it has ended in the meantime, or belongs to another user
            if mark in environ.read_bytes().split(b"\0"):
                os.kill(int(environ.parent.name), signal.SIGKILL)
    program.process.wait(100.0)


def server_app_killer(text: str, once: Callable[[], bool] = lambda: True) -> Callable[[str], None]:
    """Return an ``on_line`` function that kills the ServerApp after ``text``, ``once`` it may."""
    process = 0

    def on_line(line: str) -> None:
        nonlocal process
        if found := re.search(r"ServerApp process (\d+)", line):
            process = int(found[1])
        if text in line:
            assert wait_until(once, 100.0)
            os.kill(process, signal.SIGKILL)

    return on_line


def killer_after(round: int, checkpoint: str) -> Callable[[str], None]:
    """Return a :func:`server_app_killer` that waits for the checkpoint of a round."""

    def is_saved() -> bool:  # the log shows a round before the checkpoint has it
        records = Journal(Path(checkpoint, "run.jsonl")).records
        return any(one.get("type") == "segment" and one["last"] >= round for one in records)

    return server_app_killer(f"[ROUND {round}/", is_saved)
