"""Kill all processes of a program, or a ServerApp in the middle of its run."""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from flwr_gossip.server_free.files import Journal
from harness.local_processes import HOME_VARIABLE, Program, wait_until
from integration.cases import Case, play
from support.local_flower import SuperLink


def kill_all(program: Program) -> None:
    """Kill a program and all processes that it started (their environment has its home)."""
    mark = f"{HOME_VARIABLE}={program.home}".encode()
    for environ in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):  # it has ended in the meantime, or belongs to another user
            if mark in environ.read_bytes().split(b"\0"):
                os.kill(int(environ.parent.name), signal.SIGKILL)
    program.process.wait(100.0)


def play_until_killed(link: SuperLink, case: Case, after: int, before: int) -> None:
    """Kill the ServerApp once the checkpoint has round ``after``, and before round ``before`` ends.

    The case needs the option "checkpoint", and "holds" in its config.
    """
    hold = Path(case.config["holds"], f"0-{before}")
    process = 0

    def is_saved() -> bool:  # the log shows a round before the checkpoint has it
        records = Journal(Path(case.options["checkpoint"], "run.jsonl")).records
        return any(one.get("type") == "segment" and one["last"] >= after for one in records)

    def on_line(line: str) -> None:
        nonlocal process
        print(line)  # pytest shows it when a test fails
        if found := re.search(r"ServerApp process (\d+)", line):
            process = int(found[1])
        if f"[ROUND {after}/" in line:
            assert process and wait_until(is_saved, 100.0)
            os.kill(process, signal.SIGKILL)
            hold.unlink()
            raise InterruptedError  # Flower would notice the death only after a minute

    hold.touch()
    with pytest.raises(InterruptedError):
        play(link, [case], timeout_s=400.0, on_line=on_line)
